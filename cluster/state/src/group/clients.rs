//! The clients of a session group by client id, with their snapshot size and the usage per user. It has no lifecycle logic.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::sync::Arc;

use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_mqtt::cow_map::CowMap;
use flotte_proto::{Open, OutboxMessage, SnTopicId};
use prost::Message;

use super::sessions::SessionNo;
use super::sn::SnState;
use super::users::{Usage, Users};

/// Approximate size of a snapshot record without the client id and the will.
const RECORD_BYTES: usize = 32;

/// The group's record of a client.
#[derive(Debug, Clone, PartialEq)]
pub struct Client {
    /// Assigned by Open. Each Open in the group gets a higher epoch.
    pub epoch: u64,
    /// The node that has the client's connection or holds its session in memory. `None` once that node is Down.
    pub home: Option<NodeRef>,
    /// The session expiry interval. With 0, the session ends with the connection.
    pub expiry_s: u32,
    /// The will, until it fires.
    pub will: Option<Box<OutboxMessage>>,
    /// The state time at which the connection ended, or `None` while connected.
    pub offline_since_ms: Option<u64>,
    /// Set if the broker disconnected the client. The will fires after this many seconds offline; a reconnect cancels it.
    pub will_after_s: Option<u32>,
    /// The user who owns the client, if any.
    pub user: Option<Arc<str>>,
    /// The durable session, if the group stores it. Otherwise the home holds any session that outlives the connection.
    pub session: Option<SessionNo>,
    /// The node of the latest connection.
    pub opened_by: NodeId,
    /// The state time at which the latest connection began, or 0 if that is unknown.
    pub opened_ms: u64,
    /// The name of its node, while the end of the connection needs a presence event.
    pub presence_node: Option<Box<str>>,
    /// The state time until which the client's publishes may still be in flight.
    pub unsettled_until_ms: u64,
    /// Set once a client of MQTT-SN has used `session`. It ends with the session.
    pub sn: Option<Arc<SnState>>,
}

impl Client {
    /// The node that the client is connected to.
    pub fn owner(&self) -> Option<NodeRef> {
        self.home.filter(|_| self.is_connected())
    }

    /// The topic ids that the session keeps for a client of MQTT-SN.
    pub fn topic_ids(&self) -> Vec<SnTopicId> {
        self.sn
            .as_ref()
            .map_or(Vec::new(), |sn| sn.topic_ids.clone())
    }

    pub(super) fn is_connected(&self) -> bool {
        self.offline_since_ms.is_none()
    }

    /// Notes in the will the meta index and the time at which the connection ended.
    pub(super) fn hold_will(&mut self, ended_index: u64, ended_ms: u64) {
        if let Some(will) = &mut self.will {
            will.ended_index = ended_index;
            will.ended_ms = ended_ms;
        }
    }

    /// Tells whether the record remains only because the client's publishes may still be in flight.
    pub fn is_trace(&self) -> bool {
        let has_more = self.home.is_some() || self.will.is_some() || self.session.is_some();
        !has_more && self.unsettled_until_ms > 0
    }
}

/// The ids are copied, because a slice would keep the whole command in memory.
pub(super) type ClientMap = CowMap<Box<[u8]>, Arc<Client>>;

/// Maps client ids to clients.
#[derive(Debug, Default)]
pub struct Clients {
    all: ClientMap,
    /// The number of clients of each home; never 0.
    homes: BTreeMap<NodeRef, usize>,
    bytes: u64,
    users: Arc<Users>,
}

impl Clients {
    pub fn get(&self, id: &[u8]) -> Option<&Client> {
        self.all.get(id).map(Arc::as_ref)
    }

    pub fn insert(&mut self, id: &[u8], mut client: Client) {
        self.remove(id);
        self.bytes += bytes_of(id, client.will.as_deref(), client.sn.as_deref());
        let usage = usage_of(id, &client);
        client.user = self.users.add(client.user.take(), usage);
        if let Some(home) = client.home {
            *self.homes.entry(home).or_default() += 1;
        }
        self.all.insert(id.into(), Arc::new(client));
    }

    pub fn remove(&mut self, id: &[u8]) -> Option<Client> {
        let client = Arc::unwrap_or_clone(self.all.remove(id)?.1);
        if let Some(Entry::Occupied(mut count)) = client.home.map(|home| self.homes.entry(home)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        self.bytes -= bytes_of(id, client.will.as_deref(), client.sn.as_deref());
        self.users
            .remove(client.user.as_deref(), usage_of(id, &client));
        Some(client)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &Client)> {
        self.all.iter().map(|(id, client)| (&**id, &**client))
    }

    /// Iterates in order over the clients whose ids sort after `id`.
    pub fn after(&self, id: &[u8]) -> impl Iterator<Item = (&[u8], &Client)> {
        let all = self.all.iter_from(Bound::Excluded(id));
        all.map(|(id, client)| (&**id, &**client))
    }

    /// Like [`Clients::after`], but includes `id`.
    pub fn starting_at(&self, id: &[u8]) -> impl Iterator<Item = (&[u8], &Client)> {
        let all = self.all.iter_from(Bound::Included(id));
        all.map(|(id, client)| (&**id, &**client))
    }

    /// The homes, each with the number of its clients.
    pub fn homes(&self) -> impl Iterator<Item = (NodeRef, usize)> {
        self.homes.iter().map(|(home, count)| (*home, *count))
    }

    /// Returns a point-in-time copy, which shares the clients with the state.
    pub(super) fn freeze(&self) -> ClientMap {
        self.all.clone()
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Approximate size of all clients in a snapshot.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Storage usage per user.
    pub fn users(&self) -> &Arc<Users> {
        &self.users
    }
}

pub(super) fn usage_of(id: &[u8], client: &Client) -> Usage {
    match client.is_trace() || LaneId::fits(id) {
        true => Usage::default(),
        false => usage(
            id,
            client.will.as_deref(),
            client.sn.as_deref(),
            client.expiry_s,
        ),
    }
}

/// The storage usage that this CONNECT may add.
pub fn usage_of_open(open: &Open) -> Usage {
    usage(&open.client, open.will.as_ref(), None, open.expiry_s)
}

/// A client with neither a will nor a durable session counts as zero, because nothing outlives its connection.
fn usage(id: &[u8], will: Option<&OutboxMessage>, sn: Option<&SnState>, expiry_s: u32) -> Usage {
    if will.is_none() && expiry_s == 0 {
        return Usage::default();
    }
    Usage {
        sessions: u64::from(expiry_s > 0),
        bytes: bytes_of(id, will, sn),
    }
}

/// A kept will counts only while the client has no other, because the two share their bytes.
fn bytes_of(id: &[u8], will: Option<&OutboxMessage>, sn: Option<&SnState>) -> u64 {
    let will = will.or(sn.and_then(|sn| sn.will.as_deref()));
    let topic_ids = sn.map_or(0, SnState::topic_ids_bytes);
    (RECORD_BYTES + id.len() + will.map_or(0, Message::encoded_len) + topic_ids) as u64
}

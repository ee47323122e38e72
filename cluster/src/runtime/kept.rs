//! What the session groups keep of clients, page by page, for operators.

use bytes::Bytes;
use flotte_proto::{ClientsResponse, KeptClient, KeptPage};
use prost::Message;

use super::Node;
use super::node::Replica;
use crate::group::{Client, Counts, GroupMachine, GroupState, Sums, Usage};
use crate::id::GroupId;

/// Clients that are looked at under one lock: entries wait to be applied meanwhile.
const LOOK: usize = 1_000;
/// Most clients of a page.
const PAGE_MAX: usize = 1_000;
/// Bytes of a page, but for its last client: consensus shares the stream with it.
const PAGE_BYTES_MAX: usize = 128 << 10;

/// What is known of the sessions that a group keeps.
#[derive(Debug, Clone, Copy)]
pub struct LedSessions {
    /// Which one it is.
    pub group: GroupId,
    /// Copies since it began.
    pub copies: Counts,
    /// What the sessions are and hold.
    pub sums: Sums,
    /// Messages of which parts have come: how many, and their bytes.
    pub coming: (usize, u64),
    /// How many there are.
    pub sessions: usize,
    /// About what the group keeps; a message counts in each queue that holds it.
    pub bytes: u64,
    /// Entries that the slowest replica lacks.
    pub lag: u64,
}

impl Node {
    /// How much the replicas on this node keep of clients.
    pub(crate) fn usage(&self) -> Usage {
        let mut all = Usage::default();
        let machines = self.machines();
        machines
            .iter()
            .for_each(|machine| all += machine.users().all());
        all
    }

    /// The sessions of each group that this node leads. Every group has one leader, so nodes add up to the whole.
    pub(crate) fn led(&self) -> Vec<LedSessions> {
        let groups = self.groups.read().clone();
        let is_led = |replica: &Replica| replica.group.status().leader == Some(self.id);
        let led = groups
            .into_values()
            .filter(|one| is_led(one) && self.lease.held());
        led.map(|replica| {
            let lags = replica.group.lagging(0).into_iter().map(|(_, lag)| lag);
            let state = replica.machine.read();
            LedSessions {
                group: replica.machine.group(),
                copies: *state.sessions().counts(),
                sums: state.sessions().sums(),
                coming: state.assembling(),
                sessions: state.sessions().len(),
                bytes: state.bytes(),
                lag: lags.max().unwrap_or(0),
            }
        })
        .collect()
    }

    /// A page of the clients that the replicas on this node know; may take a while where few are of the user that is asked for.
    pub(crate) fn kept_page(&self, page: &KeptPage) -> ClientsResponse {
        if let Some(id) = &page.client {
            let machines = self.machines();
            let mut found = machines.iter().filter_map(|machine| {
                let state = machine.read();
                let client = state.client(id).filter(|client| !client.is_trace())?;
                Some(kept((machine, &state), id, client))
            });
            return ClientsResponse {
                kept: found.next().into_iter().collect(),
                ..ClientsResponse::default()
            };
        }
        let limit = (page.limit as usize).clamp(1, PAGE_MAX);
        let mut all: Vec<KeptClient> = Vec::new();
        let mut more = false;
        for machine in self.machines() {
            let (kept, has_more) = page_of(&machine, page, limit);
            more |= has_more;
            all.extend(kept);
        }
        all.sort_unstable_by(|a, b| a.client.cmp(&b.client));
        let mut bytes = 0;
        let fits = all.iter().take_while(|one| {
            let has_room = bytes < PAGE_BYTES_MAX;
            bytes += one.encoded_len();
            has_room
        });
        let count = fits.count().min(limit);
        more |= all.len() > count;
        all.truncate(count);
        ClientsResponse {
            kept: all,
            more,
            ..ClientsResponse::default()
        }
    }
}

/// The first of a group, and whether there are more.
fn page_of(machine: &GroupMachine, page: &KeptPage, limit: usize) -> (Vec<KeptClient>, bool) {
    // An empty name means clients without one.
    let user = page.user.as_deref().filter(|name| !name.is_empty());
    let is_wanted = |client: &Client| page.user.is_none() || client.user.as_deref() == user;
    let (mut found, mut after) = (Vec::new(), page.after.to_vec());
    let mut bytes = 0;
    loop {
        let state = machine.read();
        let (mut looked, mut last) = (0, None);
        for (id, client) in state.clients_after(&after).take(LOOK) {
            (looked, last) = (looked + 1, Some(id));
            if !is_wanted(client) || client.is_trace() {
                continue;
            }
            if found.len() == limit || bytes >= PAGE_BYTES_MAX {
                return (found, true);
            }
            let client = kept((machine, &state), id, client);
            bytes += client.encoded_len();
            found.push(client);
        }
        match last.map(<[u8]>::to_vec) {
            Some(id) if looked == LOOK => after = id,
            _ => return (found, false),
        }
    }
}

fn kept((machine, state): (&GroupMachine, &GroupState), id: &[u8], client: &Client) -> KeptClient {
    let session = client.session;
    KeptClient {
        group: machine.group().0,
        queue: session.and_then(|session| state.sessions().holds(session)),
        client: Bytes::copy_from_slice(id),
        user: client.user.as_deref().map(Into::into),
        home: client.home.map_or(0, |home| home.node.0),
        expiry_s: client.expiry_s,
        offline_since_ms: client.offline_since_ms,
        will_bytes: client.will.as_ref().map_or(0, |will| {
            (will.topic.len() + will.properties.len() + will.payload.len()) as u64
        }),
    }
}

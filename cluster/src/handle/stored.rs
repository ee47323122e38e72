//! Lets operators read the clients in the local replicas of the session groups, without a copy of what they do not need.

use std::ops::ControlFlow;

use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_state::group::{Client, GroupState};
use flotte_cluster_state::state_time::StateTime;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::{QueueLimits, QueueSummary};

use super::Cluster;

/// How many clients are read under one lock. The replica cannot apply entries meanwhile.
const BATCH: usize = 256;

/// A session group's record of a client. The replica is locked while this exists.
pub struct StoredClient<'a> {
    state: &'a GroupState,
    group: GroupId,
    id: &'a [u8],
    client: &'a Client,
    time: &'a StateTime,
}

impl Cluster {
    /// Reads the record of a client, if a local replica has one.
    pub fn read_stored<T>(&self, id: &str, read: impl FnOnce(&StoredClient<'_>) -> T) -> Option<T> {
        let id = id.as_bytes();
        for machine in self.node.machines() {
            let (group, state) = (machine.group(), &*machine.read());
            if let Some(client) = state.client(id).filter(|client| !client.is_trace()) {
                return Some(read(&StoredClient {
                    state,
                    group,
                    id,
                    client,
                    time: machine.time(),
                }));
            }
        }
        None
    }

    /// Visits the offline durable sessions from the client id `from` on. The sessions of each group come sorted by client id.
    /// `Break` ends only the visit of the current group. `visit` must be quick, and must not call the cluster.
    pub fn visit_offline(
        &self,
        from: &str,
        mut visit: impl FnMut(&StoredClient<'_>) -> ControlFlow<()>,
    ) {
        for machine in self.node.machines() {
            let (group, mut next) = (machine.group(), Some(from.as_bytes().to_vec()));
            while let Some(start) = next.take() {
                let state = &*machine.read();
                if state.sessions().sums().away == 0 {
                    break;
                }
                let mut clients = state.clients_from(&start);
                let flow = (clients.by_ref().take(BATCH))
                    .filter(|(id, one)| {
                        one.offline_since_ms.is_some() && one.session.is_some() && !LaneId::fits(id)
                    })
                    .try_for_each(|(id, client)| {
                        visit(&StoredClient {
                            state,
                            group,
                            id,
                            client,
                            time: machine.time(),
                        })
                    });
                let following = clients.next().filter(|_| flow.is_continue());
                next = following.map(|(id, _)| id.to_vec());
            }
        }
    }

    /// The ids of up to `max` offline members of `$share/NAME/FILTER`, if a local replica has its queue.
    pub fn absent_members(&self, share: &str, max: usize) -> Vec<String> {
        let mut ids = Vec::new();
        for machine in self.node.machines() {
            let state = machine.read();
            let absent = state.sessions().shares().absent_from(share).take(max);
            ids.extend(absent.map(|id| String::from_utf8_lossy(id).into_owned()));
        }
        ids
    }
}

impl StoredClient<'_> {
    pub fn id(&self) -> &str {
        std::str::from_utf8(self.id).unwrap_or_default()
    }

    /// The session group that has this record.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The user who owns the client.
    pub fn user(&self) -> Option<&str> {
        self.client.user.as_deref()
    }

    /// The node of the latest connection.
    pub fn last_node(&self) -> NodeId {
        self.client.opened_by
    }

    /// The date at which the connection ended. `None` while the client is connected.
    pub fn offline_since_ms(&self) -> Option<u64> {
        Some(self.time.date_ms(self.client.offline_since_ms?))
    }

    /// The state time of the group, as a date.
    pub fn now_ms(&self) -> u64 {
        self.time.date_ms(self.time.now_ms())
    }

    /// The queue. `None` unless the group stores the session.
    pub fn queue(&self) -> Option<QueueSummary> {
        let mut queue = self.state.sessions().holds(self.client.session?)?;
        queue.oldest_ms = self.time.date_ms(queue.oldest_ms);
        Some(queue)
    }

    pub fn limits(&self) -> Option<QueueLimits> {
        self.state.sessions().limits(self.client.session?)
    }

    /// How many messages the full queue has dropped.
    pub fn overflowed(&self) -> u64 {
        let session = self.client.session;
        session.map_or(0, |number| self.state.sessions().overflowed(number))
    }

    /// The filters in their order, each with its options as in an MQTT 5 SUBSCRIBE.
    pub fn filters(&self) -> impl Iterator<Item = (&str, u8)> {
        let session = self.client.session.into_iter();
        session.flat_map(|number| self.state.sessions().filters_of(number))
    }
}

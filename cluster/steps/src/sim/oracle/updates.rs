//! Checks that no connection misses the update about a message. The next message would hide that, so the end of a run cannot show it.

use std::collections::BTreeMap;

use flotte_cluster_state::group::{GroupState, PageSize};
use flotte_cluster_types::id::GroupId;

use super::Oracle;
use crate::sim::world::topics::client_id;

/// The log index from which on a connection may send a copy, by client, epoch and sequence.
pub type Offers = BTreeMap<(usize, u64, u64), u64>;

/// The sequences from `from` on that a connection may send.
fn sendable(state: &GroupState, client: usize, epoch: u64, from: u64) -> Vec<u64> {
    let all = PageSize::new(1_000, u64::MAX);
    let session = state.session_of(&client_id(client), epoch);
    let page = session.map_or(Vec::new(), |one| state.sessions().page(one, from, all));
    page.iter().map(|copy| copy.sequence).collect()
}

impl Oracle {
    /// Records the copies that the last entry of a group has made sendable.
    pub fn note_offers(&mut self, group: GroupId, index: u64) {
        let Some(state) = self.groups.get(&group) else {
            return;
        };
        for client in self.durable.keys() {
            let epoch = self.newest.get(client).map_or(0, |newest| newest.0);
            for sequence in sendable(state, *client, epoch, 0) {
                self.offers
                    .entry((*client, epoch, sequence))
                    .or_insert(index);
            }
        }
    }

    /// A connection waits for an update about sequence `from`, and its node has had all updates up to `index`.
    pub fn check_idle(&mut self, group: GroupId, client: usize, epoch: u64, from: u64, index: u64) {
        let sendable = sendable(&self.groups[&group], client, epoch, from);
        let since = sendable
            .first()
            .and_then(|first| self.offers.get(&(client, epoch, *first)));
        if let Some(since) = since.filter(|since| **since <= index) {
            let what = format!("c{client}, epoch {epoch}, has missed the update of entry {since}");
            self.fail("updates", what);
        }
    }
}

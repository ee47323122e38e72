//! Notifies previous homes of ended sessions. Pending kicks are replicated, so a new leader sends them too. A home that closes
//! a connection commits the close itself. For a home without a connection, the leader commits a Told.

use std::collections::BTreeSet;

use flotte_cluster_state::group::{Ended, GroupState, PendingKicks};
use flotte_cluster_types::id::NodeRef;
use flotte_proto::session_command::Command;
use flotte_proto::{HomeGone, Notified};

/// The maximum number of kicks in flight to one home.
const AT_ONCE: usize = 256;

#[derive(Debug, Default)]
pub(super) struct HomeKicks {
    /// Unanswered kicks, at most [`AT_ONCE`] per home.
    in_flight: BTreeSet<Ended>,
    /// Answered kicks.
    notified: Vec<Ended>,
}

impl HomeKicks {
    pub fn handle_notified(&mut self, ended: Ended) {
        if self.in_flight.remove(&ended) {
            self.notified.push(ended);
        }
    }

    /// Returns the kicks to send now.
    pub fn poll(&mut self, pending_kicks: &PendingKicks, now_ms: u64) -> Vec<Ended> {
        let due = pending_kicks.due(now_ms, &self.in_flight, AT_ONCE);
        self.in_flight.extend(due.iter().cloned());
        due
    }

    /// Returns Told commands for answered kicks whose homes committed nothing themselves.
    pub fn take_notified(&mut self, pending_kicks: &PendingKicks) -> Vec<Command> {
        let notified = std::mem::take(&mut self.notified).into_iter();
        let silent = notified.filter(|ended| pending_kicks.contains(ended));
        let commands = silent.map(|ended| {
            Command::Notified(Notified {
                node_id: ended.home.node.0,
                client: ended.client,
                epoch: ended.epoch,
            })
        });
        commands.collect()
    }
}

/// Returns HomeGone commands for homes that are gone and so cannot be notified.
pub(super) fn homes_gone(state: &GroupState, is_gone: &dyn Fn(NodeRef) -> bool) -> Vec<Command> {
    let gone = state.homes().into_iter().filter(|home| is_gone(*home));
    let commands = gone.map(|home| {
        Command::HomeGone(HomeGone {
            node_id: home.node.0,
            incarnation: home.incarnation,
        })
    });
    commands.collect()
}

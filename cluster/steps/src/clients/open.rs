//! The steps of a CONNECT: what its Open may displace, when it is proposed again, and which nodes must be kicked afterwards.

use std::time::{Duration, Instant};

use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::session_command::Command;
use flotte_proto::{Kick, Open, OpenReply, Owner, StorageLimit};

use super::legacy;
use crate::refused::Refused;

/// For this long after its arrival, a CONNECT may still displace a connection that its node had not seen yet.
const CONTEST: Duration = Duration::from_secs(2);
/// If an Open takes this long, its node looks for the newest epoch while that still counts.
pub const LOOK_AFTER: Duration = Duration::from_secs(1);

/// The arrival time of a CONNECT, and the highest epoch that this node had seen by then. Higher epochs are newer connections.
#[derive(Debug, Clone, Copy)]
pub struct Arrived {
    pub displaces: u64,
    /// `None` if the CONNECT must never displace a newer connection.
    pub at: Option<Instant>,
}

impl Arrived {
    /// Records that an epoch existed at `now`. Only within `CONTEST` may the CONNECT displace it.
    pub fn handle_epoch(&mut self, epoch: u64, now: Instant) {
        if self.at.is_some_and(|at| now < at + CONTEST) {
            self.displaces = self.displaces.max(epoch);
        }
    }
}

/// What the runtime must do with the reply to an Open.
#[derive(Debug, PartialEq)]
pub enum Order {
    /// Propose [`OpenAttempt::command`] again.
    Propose,
    Refuse(Refused),
    /// Start the kicks, even if the CONNECT is no longer wanted: the Open has already displaced the previous connection. Wait up
    /// to [`KICK_WAIT`](super::publisher::limits::KICK_WAIT) for the kick of the `connection`. `session` is for another node that holds only the session.
    Accept {
        connection: Option<Kick>,
        session: Option<Kick>,
    },
}

/// One CONNECT until its Open is committed. Each `is_wanted` tells whether the client still waits for it.
#[derive(Debug)]
pub struct OpenAttempt {
    pub open: Open,
    group: GroupId,
    arrived: Arrived,
}

impl OpenAttempt {
    /// Removes the fields that some member does not understand yet.
    pub fn new(
        group: GroupId,
        mut open: Open,
        arrived: Arrived,
        level: FeatureLevel,
        is_wanted: impl FnOnce() -> bool,
    ) -> Self {
        open.displaces = if is_wanted() { arrived.displaces } else { 0 };
        legacy::fit_open(&mut open, level);
        OpenAttempt {
            open,
            group,
            arrived,
        }
    }

    pub fn command(&self) -> Command {
        Command::Open(self.open.clone())
    }

    /// Records an epoch that this node has learned while the Open was in flight. So a slow commit does not lose the contest.
    pub fn handle_epoch(&mut self, epoch: u64, now: Instant) {
        self.arrived.handle_epoch(epoch, now);
    }

    pub fn handle_reply(
        &mut self,
        reply: &OpenReply,
        is_wanted: impl FnOnce() -> bool,
        now: Instant,
    ) -> Order {
        if reply.restoring {
            return Order::Refuse(Refused::NotServing);
        }
        if reply.taken {
            return Order::Refuse(Refused::Taken);
        }
        if reply.full() != StorageLimit::None {
            return Order::Refuse(Refused::Full(reply.full()));
        }
        if reply.conflict > 0 {
            self.open.displaces = reply.conflict;
            // A slow group may answer nothing within the contest.
            let opened = now.checked_sub(Duration::from_millis(reply.conflict_age_ms));
            self.arrived
                .handle_epoch(reply.conflict, opened.or(self.arrived.at).unwrap_or(now));
            return match is_wanted() && reply.conflict <= self.arrived.displaces {
                true => Order::Propose,
                false => Order::Refuse(Refused::Overtaken),
            };
        }
        let kick = |owner: Owner, session| Kick {
            group: self.group.0,
            client: self.open.client.clone(),
            epoch: owner.epoch,
            node_id: owner.node_id,
            incarnation: owner.incarnation,
            session,
        };
        let (owner, home) = (reply.former, reply.former_home);
        let home = home.filter(|home| owner.is_none_or(|owner| owner.node_id != home.node_id));
        Order::Accept {
            connection: owner.map(|owner| kick(owner, !reply.session_present)),
            session: home.map(|home| kick(home, true)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_replicas_are_not_told_of_full_disks() {
        for (level, is_told) in [
            (FeatureLevel::EXACT_QUEUES, false),
            (FeatureLevel::FULL_GROUPS, true),
        ] {
            let open = Open {
                returning_only: true,
                ..Open::default()
            };
            let arrived = Arrived {
                displaces: 0,
                at: None,
            };
            let attempt = OpenAttempt::new(GroupId(1), open, arrived, level, || true);
            assert_eq!(attempt.open.returning_only, is_told);
        }
    }

    #[test]
    fn a_slow_commit_displaces_only_an_epoch_that_was_seen_in_time() {
        let at = Instant::now();
        let order = |seen_after: Duration, conflict| {
            let arrived = Arrived {
                displaces: 0,
                at: Some(at),
            };
            let mut attempt = OpenAttempt::new(
                GroupId(1),
                Open::default(),
                arrived,
                FeatureLevel::KNOWN,
                || true,
            );
            attempt.handle_epoch(7, at + seen_after);
            let reply = OpenReply {
                conflict,
                ..OpenReply::default()
            };
            attempt.handle_reply(&reply, || true, at + 2 * CONTEST)
        };
        assert_eq!(order(LOOK_AFTER, 7), Order::Propose);
        assert_eq!(order(LOOK_AFTER, 8), Order::Refuse(Refused::Overtaken));
        assert_eq!(order(CONTEST, 7), Order::Refuse(Refused::Overtaken));
    }
}

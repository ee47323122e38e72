//! What a session group's leader decides about its shared subscriptions: which QoS 2 messages it moves into sessions and back, which
//! offline members it checks, and which routes it sets or withdraws.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotte_cluster_state::group::{Absent, GroupState, Sessions, Shares, parse_filter};
use flotte_cluster_state::meta::Routes;
use flotte_cluster_types::id::GroupId;
use flotte_proto::meta_command::Command;
use flotte_proto::{Enqueue, EnqueueReply, GroupWants, Moved, MovedCopy, Wants};

use crate::clients::commands::{group_route, set_group_route};

/// The maximum number of messages in flight to sessions, and of those that go back.
pub const MOVES_MAX: usize = 256;
/// The maximum number of offline members per check.
const ABSENT_MAX: usize = 10_000;
/// A job waits for the report of a connection for this many checks, or up to twice as many. A node that is silent so long is Down.
const UNHEARD_CHECKS: u32 = 10;

/// The leader's work in progress.
#[derive(Debug, Default)]
pub struct ShareDuties {
    /// The keys of the moves in flight. Bounded by [`MOVES_MAX`].
    moving: BTreeSet<u64>,
    /// The same for the jobs that go back.
    going_back: BTreeSet<u64>,
    /// The position among the offline members at which the next check starts.
    looked_at: usize,
    /// The highest key of the jobs that wait for a report since the same check, and the number of checks since then.
    unheard: Option<(u64, u32)>,
}

/// A QoS 2 message that goes into the session of a member, or back from a session to its queue.
#[derive(Debug)]
pub struct Move {
    /// Report it with the [`outcome`].
    pub report: MovedCopy,
    pub to: GroupId,
    pub command: Enqueue,
}

impl ShareDuties {
    /// Returns the moves to begin. Propose them in order, and report each [`outcome`] in a Moved command. A message that a previous
    /// leader already moved has the same key and is dropped. `group_of` returns the group of a client.
    pub fn poll_moves(
        &mut self,
        group: GroupId,
        sessions: &Sessions,
        now_ms: u64,
        group_of: impl Fn(&[u8]) -> GroupId,
    ) -> Vec<Move> {
        let moving = sessions
            .shares()
            .moving(group, next_key(&self.moving), now_ms);
        let moving = moving.filter_map(|(key, command)| {
            Some((key, group_of(&command.to.as_ref()?.client), command))
        });
        let going_back = sessions.going_back(group, next_key(&self.going_back), now_ms);
        let mut next = begin(&mut self.moving, moving, false);
        next.extend(begin(&mut self.going_back, going_back, true));
        next
    }

    /// The Moved command with this report is committed. The state lists a move until then, so an earlier call would begin it again.
    pub fn handle_reported(&mut self, report: MovedCopy) {
        match report.goes_back {
            true => self.going_back.remove(&report.key),
            false => self.moving.remove(&report.key),
        };
    }

    /// Call it at each check. Returns the command that drops the jobs whose connections will not report any more.
    pub fn poll_unheard(&mut self, sessions: &Sessions) -> Option<Moved> {
        let waits = || sessions.unheard_jobs().last().map(|key| (key, 0));
        let (last, checks) = self.unheard.take().or_else(waits)?;
        if checks < UNHEARD_CHECKS {
            self.unheard = Some((last, checks + 1));
            return None;
        }
        let keys = sessions.unheard_jobs().take_while(|key| *key <= last);
        let copies = Vec::from_iter(keys.map(|key| MovedCopy {
            key,
            taken: false,
            goes_back: true,
        }));
        (!copies.is_empty()).then_some(Moved { copies })
    }

    /// Returns the next offline members to check with [`has_ended`].
    pub fn poll_absent(&mut self, shares: &Shares) -> Vec<Absent> {
        let absent = shares.absent().skip(self.looked_at);
        let absent: Vec<_> = absent.take(ABSENT_MAX).collect();
        self.looked_at = match absent.len() {
            ABSENT_MAX => self.looked_at + ABSENT_MAX,
            _ => 0,
        };
        absent
    }
}

/// Moves begin in the order of their keys.
fn next_key(in_flight: &BTreeSet<u64>) -> u64 {
    in_flight.last().map_or(0, |key| key + 1)
}

fn begin(
    in_flight: &mut BTreeSet<u64>,
    due: impl Iterator<Item = (u64, GroupId, Enqueue)>,
    goes_back: bool,
) -> Vec<Move> {
    let next = due
        .take(MOVES_MAX - in_flight.len())
        .map(|(key, to, command)| {
            in_flight.insert(key);
            let report = MovedCopy {
                key,
                taken: false,
                goes_back,
            };
            Move {
                report,
                to,
                command,
            }
        });
    next.collect()
}

/// Completes the report of a move with the reply to its command.
pub fn outcome(report: MovedCopy, reply: &EnqueueReply) -> MovedCopy {
    let taken = !reply.unmatched;
    MovedCopy { taken, ..report }
}

/// Tells whether an offline member has lost its subscription, according to a replica of the member's own group.
pub fn has_ended(member: &Absent, its_group: &GroupState) -> bool {
    its_group.subscribes(&member.client, member.epoch, &member.share) == Some(false)
}

/// Sets the route of a share if it is missing. A member's node may have failed after the join, before it set the route. The lanes
/// of the share must exist first.
pub fn missing_route(
    group: GroupId,
    share: &str,
    wants: GroupWants,
    routes: &Routes,
) -> Option<Command> {
    let filter = parse_filter(Bytes::copy_from_slice(share.as_bytes())).ok()?;
    let known = group_route(routes, &filter, group, wants);
    known
        .is_none()
        .then(|| set_group_route(&filter, group, wants))
}

/// The shares that have a route to a group. A new leader checks each one for a [`withdrawal`] that the previous leader missed.
pub fn routed(group: GroupId, routes: &Routes) -> Vec<String> {
    let mut shares = Vec::new();
    routes.for_each_durable_share(|name, filter, lanes| {
        if lanes.home == group {
            shares.push(format!("$share/{}/{filter}", name.as_str()));
        }
    });
    shares
}

/// Withdraws the route of a share, unless it has a queue. A share can end and begin again in one log entry, and a withdrawal with
/// that index would remove the new route.
pub fn withdrawal(group: GroupId, share: &str, state: &GroupState) -> Option<Command> {
    if state.sessions().shares().wanted(share).is_some() {
        return None;
    }
    let filter = parse_filter(Bytes::copy_from_slice(share.as_bytes())).ok()?;
    let nothing = GroupWants {
        wants: Wants::Nothing.into(),
        version: state.index(),
        ..GroupWants::default()
    };
    Some(set_group_route(&filter, group, nothing))
}

//! Runs the decisions of a session group's leader about its shared subscriptions. The leader moves QoS 2 messages into the sessions
//! of the chosen members, removes members whose session has ended in another group, and maintains the routes. The work restarts
//! after each election.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_process::task::spawn;
use flotte_cluster_process::tick;
use flotte_cluster_state::group::{Absent, parse_filter};
use flotte_cluster_steps::clients::member::has_routed_member;
use flotte_cluster_steps::duties::shares::{self, MOVES_MAX, Move, ShareDuties};
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::session_command::Command;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{
    EnqueueReply, GroupWants, LeaveShare, Moved, MovedCopy, SessionEnd, Subscriber,
    SubscribersAsked, meta_command,
};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::member_ends::end_of;
use super::session_leader::GroupLeader;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::incarnation::enqueuer::Message;
use crate::runtime::node::Node;

/// How often offline members and routes are checked.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often a shut lane asks its home group while a member waits.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// The maximum number of members in one request to another node.
const ASKED_MAX: usize = 500;
/// The maximum number of shares whose lanes are being mended at a time.
const MENDED_MAX: usize = 512;

/// The leader's work in progress.
struct InFlight {
    duties: ShareDuties,
    /// Bounded by [`MOVES_MAX`] for each direction.
    answered: mpsc::Sender<MovedCopy>,
    /// The task that asks other nodes about members.
    asking: Option<JoinHandle<()>>,
}

impl GroupLeader {
    pub async fn run_shares(self) {
        let (mut look, mut ask) = (tick::interval(LOOK_EVERY), tick::interval(ASK_EVERY));
        let mut may_have_shut_lanes = false;
        let (answered, mut answers) = mpsc::channel(2 * MOVES_MAX);
        let mut in_flight = InFlight {
            duties: ShareDuties::default(),
            answered,
            asking: None,
        };
        let mut reports = FuturesUnordered::new();
        let (mut mending, mut mended) = (FuturesUnordered::new(), BTreeSet::new());
        let (mut led, mut ending) = (false, FuturesUnordered::new());
        loop {
            let leads = self.serves();
            if leads {
                self.move_next(&mut in_flight);
                self.withdraw_ended();
                if !led {
                    self.withdraw_unknown();
                }
            }
            led = leads;
            tokio::select! {
                () = self.replica.machine.sharing() => may_have_shut_lanes = true,
                Some(first) = answers.recv() => {
                    let mut copies = vec![first];
                    copies.extend(std::iter::from_fn(|| answers.try_recv().ok()));
                    let moved = self.incarnation.proposers.session(self.group, Command::Moved(Moved { copies: copies.clone() }));
                    reports.push(moved.map(|_| copies));
                }
                Some(copies) = reports.next() => for copy in copies {
                    in_flight.duties.handle_reported(copy);
                },
                Some(share) = mending.next() => drop(mended.remove::<Bytes>(&share)),
                Some(_) = ending.next() => {}
                _ = ask.tick(), if leads && may_have_shut_lanes => {
                    let awaited = self.awaited_lanes().into_iter().flatten();
                    let awaited = awaited.filter(|share| mended.len() < MENDED_MAX && mended.insert(share.clone()));
                    mending.extend(awaited.map(|share| self.follow_home(share)));
                }
                _ = look.tick() => if leads {
                    may_have_shut_lanes = self.awaited_lanes().is_some();
                    ending.extend(ending.is_empty().then(|| self.end_orphaned_lanes()));
                    self.end_former(&mut in_flight);
                    self.end_unused();
                    self.drop_unheard(&mut in_flight);
                    let mut begins = |share: &Bytes| mended.len() < MENDED_MAX && mended.insert(share.clone());
                    let unrouted = self.set_missing().into_iter().filter(|(share, _)| begins(share));
                    mending.extend(unrouted.map(|(share, route)| self.route_lanes(share, route)));
                    let begun = self.check_growth().into_iter().filter(&mut begins);
                    mending.extend(begun.map(|share| self.cut(share)));
                    let doubtful = self.check_lanes().into_iter().filter(begins);
                    mending.extend(doubtful.map(|share| self.follow_home(share)));
                },
            }
        }
    }

    /// Moves messages into sessions, and back.
    fn move_next(&self, in_flight: &mut InFlight) {
        let now = self.replica.machine.time().now_ms();
        let next = {
            let state = self.replica.machine.read();
            // Another group may still be loading, and would not take a job.
            if state.is_restoring() {
                return;
            }
            let group_of = |client: &[u8]| self.incarnation.group_of(client);
            in_flight
                .duties
                .poll_moves(self.group, state.sessions(), now, group_of)
        };
        for Move {
            report,
            to,
            command,
        } in next
        {
            let answered = in_flight.answered.clone();
            let done = move |reply: EnqueueReply| {
                let _ = answered.try_send(shares::outcome(report, &reply));
            };
            // No backpressure is needed: only a few messages are in flight.
            let _ = self.incarnation.enqueuing.enqueue(
                to,
                Message {
                    enqueue: command,
                    since: Instant::now(),
                    progress: None,
                    disk_space: None,
                    done: Box::new(done),
                },
            );
        }
    }

    /// Drops the jobs that wait in vain for the report of a connection.
    fn drop_unheard(&self, in_flight: &mut InFlight) {
        let duties = &mut in_flight.duties;
        let dropped = duties.poll_unheard(self.replica.machine.read().sessions());
        if let Some(dropped) = dropped {
            let proposers = &self.incarnation.proposers;
            drop(proposers.session(self.group, Command::Moved(dropped)));
        }
    }

    /// Removes offline members that no longer have the subscription, according to a replica of their session group.
    fn end_former(&self, in_flight: &mut InFlight) {
        let absent = {
            let state = self.replica.machine.read();
            in_flight.duties.poll_absent(state.sessions().shares())
        };
        self.node
            .backlogs
            .member_ends
            .write()
            .entry(self.group)
            .or_default()
            .keep(&absent);
        let mut remote: BTreeMap<GroupId, Vec<Absent>> = BTreeMap::new();
        for one in absent {
            let group = self.incarnation.group_of(&one.client);
            match self.node.current_machine(group) {
                Some(machine) => {
                    let has_ended = shares::has_ended(&one, &machine.read());
                    if has_ended {
                        end_member(&self.node, &self.incarnation, self.group, one);
                    } else if let Some(end) = end_of(&machine, &one.client, 0) {
                        note_end(&self.node, self.group, &one, end);
                    }
                }
                None => remote.entry(group).or_default().push(one),
            }
        }
        let is_asking = in_flight.asking.as_ref();
        if !remote.is_empty() && is_asking.is_none_or(JoinHandle::is_finished) {
            let (node, incarnation) = (Arc::clone(&self.node), Arc::clone(&self.incarnation));
            let asking = end_former_remotely(node, incarnation, self.group, remote);
            in_flight.asking = Some(spawn(asking));
        }
    }

    /// Ends the queues that have waited for a member that is gone.
    fn end_unused(&self) {
        if self.node.meta.read().feature_level() < FeatureLevel::TAKEN_JOBS {
            return;
        }
        let unused: Vec<Bytes> = {
            let state = self.replica.machine.read();
            state
                .sessions()
                .shares()
                .unused()
                .map(|text| text.to_owned().into())
                .collect()
        };
        for share in unused
            .into_iter()
            .filter(|share| !is_awaited(&self.node, share))
        {
            let end = LeaveShare {
                share,
                unused: true,
                ..LeaveShare::default()
            };
            drop(
                self.incarnation
                    .proposers
                    .session(self.group, Command::LeaveShare(end)),
            );
        }
    }

    /// Sets missing routes. Returns those of the shares with lanes, which need [`GroupLeader::route_lanes`].
    fn set_missing(&self) -> Vec<(Bytes, meta_command::Command)> {
        let all: Vec<(String, GroupWants)> = {
            let state = self.replica.machine.read();
            let shares = state.sessions().shares().iter();
            shares
                .map(|(text, wants)| (text.to_owned(), wants))
                .collect()
        };
        let mut with_lanes = Vec::new();
        for (text, wants) in all {
            let route =
                shares::missing_route(self.group, &text, wants, self.node.meta.read().routes());
            match wants.lanes {
                0 => self.set_route(route),
                _ => with_lanes.extend(route.map(|route| (text.into(), route))),
            }
        }
        with_lanes
    }

    fn set_route(&self, command: Option<meta_command::Command>) {
        if let Some(command) = command {
            drop(self.incarnation.proposers.meta(command));
        }
    }

    fn withdraw_ended(&self) {
        for ended in self.replica.machine.take_ended_shares() {
            self.withdraw(&ended.filter);
        }
    }

    fn withdraw_unknown(&self) {
        let routed = shares::routed(self.group, self.node.meta.read().routes());
        routed.iter().for_each(|share| self.withdraw(share));
    }

    fn withdraw(&self, share: &str) {
        let route = shares::withdrawal(self.group, share, &self.replica.machine.read());
        self.set_route(route);
    }
}

fn note_end(node: &Node, group: GroupId, member: &Absent, end: SessionEnd) {
    if let Some(now_ms) = node
        .machine_of(group)
        .map(|machine| machine.time().now_ms())
    {
        let mut all = node.backlogs.member_ends.write();
        all.entry(group).or_default().insert(member, end, now_ms);
    }
}

fn end_member(node: &Node, incarnation: &Incarnation, group: GroupId, member: Absent) {
    let leave = LeaveShare {
        keeps_queue: is_awaited(node, &member.share),
        ..member.ends()
    };
    drop(
        incarnation
            .proposers
            .session(group, Command::LeaveShare(leave)),
    );
}

/// Tells whether a queue must stay for a connected member, whose node may not have joined it yet.
fn is_awaited(node: &Node, share: &Bytes) -> bool {
    let meta = node.meta.read();
    meta.feature_level() >= FeatureLevel::TAKEN_JOBS
        && parse_filter(share.clone())
            .is_ok_and(|filter| has_routed_member(meta.routes(), &filter, None))
}

/// Works like [`GroupLeader::end_former`], for clients of groups without a local replica.
async fn end_former_remotely(
    node: Arc<Node>,
    incarnation: Arc<Incarnation>,
    group: GroupId,
    absent: BTreeMap<GroupId, Vec<Absent>>,
) {
    for (their_group, members) in absent {
        for members in members.chunks(ASKED_MAX) {
            let all = members.iter().map(|one| Subscriber {
                client: one.client.clone(),
                epoch: one.epoch,
                filter: one.share.clone(),
            });
            let ask = Ask::Subscribers(SubscribersAsked { all: all.collect() });
            let answer = node.remote.ask_replica(their_group, 0, ask);
            let answer = incarnation.tasks.end.run_until_cancelled(answer).await;
            // If there is no answer, a later check asks about these members again.
            let answer = answer.flatten().unwrap_or_default();
            for end in answer.ends {
                if let Some(one) = members.get(end.place as usize) {
                    note_end(&node, group, one, end);
                }
            }
            for place in answer.former {
                if let Some(one) = members.get(place as usize) {
                    end_member(&node, &incarnation, group, one.clone());
                }
            }
        }
    }
}

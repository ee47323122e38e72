//! Checks QoS 2 and shared subscriptions by what the clients see. An acknowledged job reaches each subscriber, or one member of a
//! share. A QoS 2 job arrives once. A repeat keeps its packet id. Jobs keep their order, a topic stays with its member, and equal
//! members get about equal parts.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotte_cluster_state::group::GOES_BACK;
use flotte_mqtt::{PacketId, QoS};
use flotte_proto::session_command::Command;
use flotte_proto::{Fate, ShareStrategy};

use super::Oracle;
use crate::sim::broker::jobs::client::Client;
use crate::sim::broker::jobs::{FILTERS, IN_TURN, Job, filter_of, job_of};
use crate::sim::world::topics::client_of;

/// Fairness is judged if the members got at least this many jobs each, on average.
const FAIR_FROM: usize = 6;

type Violation = (&'static str, String);

#[derive(Debug, Default)]
pub struct Jobs {
    pub is_on: bool,
    /// New queues have a lane in each group.
    pub has_lanes: bool,
    /// From this time on, existing queues get lanes.
    pub grows_at: Option<u64>,
    /// The connections that join again only for the added lanes, by share, client and epoch.
    pub followers: BTreeSet<(Bytes, Bytes, u64)>,
    /// All nodes have the newest feature level from the start.
    pub is_newest: bool,
    all: Vec<Job>,
    acked: BTreeSet<usize>,
    /// Each connection with each job that came on it.
    sent: BTreeSet<(usize, usize)>,
    /// By filter, and for a filter that is not shared also by client.
    sinks: BTreeMap<(usize, Option<usize>), Sink>,
    /// The QoS 2 jobs that a leader has tried to move into the current session of each client.
    moved: BTreeMap<usize, BTreeSet<usize>>,
    /// The jobs that a share may lose: a node held them for a client that unsubscribed, or they were in a session that ended
    /// before the newest level.
    excused: BTreeSet<usize>,
    /// The jobs that a session has refused or ended with. They are lost only if they were written, or if the leader gave them up.
    left: BTreeSet<usize>,
    /// The jobs that a node has written to a connection, or could write when it died.
    pub written: BTreeSet<usize>,
    /// The first job of the stretch without faults in which all members are equally fast.
    pub steady_from: Option<usize>,
    pub counts: JobCounts,
}

/// A queue that must deliver each job once: that of one subscriber, or that of a share.
#[derive(Debug, Default)]
struct Sink {
    /// The clients that got a SUBACK, and have not given up the subscription.
    subscribers: BTreeSet<usize>,
    /// The sink has had a subscriber without a break since this job was sent.
    owed_from: Option<usize>,
    /// No member has joined, left or given back a job since this job was sent.
    calm_from: usize,
    /// The delivered jobs, each with its first receiver and packet id.
    received: BTreeMap<usize, (usize, PacketId)>,
    /// The last job by receiver, topic and sender. The sender is a connection at QoS 1, and a client at QoS 2.
    last: BTreeMap<(usize, usize, QoS, usize), usize>,
    /// The receiver of each topic since `calm_from`.
    topics: BTreeMap<usize, usize>,
}

/// How often the situations occurred that the rules are about.
#[derive(Debug, Default, Clone, Copy)]
pub struct JobCounts {
    pub qos2_received: u64,
    /// A publisher missed its PUBREC, and repeated a stored job at another node.
    pub repeats_elsewhere: u64,
    /// A job was published from the outbox, by the leader or by the publisher's next node.
    pub from_outbox: u64,
    /// A subscriber got a QoS 2 job again before its PUBREL.
    pub qos2_resent: u64,
    /// The only member of a share got a QoS 1 job again.
    pub same_ids: u64,
    /// A QoS 1 job reached a second member.
    pub reassigned: u64,
    /// A session did not take a QoS 2 job, because its client had gone.
    pub moves_refused: u64,
    /// A session has given an unsent job back.
    pub went_back: u64,
    /// A connection has refused a job.
    pub refused: u64,
    /// The leader has dropped a job, because a connection did not report whether it had sent it.
    pub given_up: u64,
    /// The leader took a member offline whose node was gone.
    pub members_died: u64,
    /// The leader removed a member whose session had ended.
    pub members_removed: u64,
    /// Deliveries of a share that the rules for order and for topics have judged.
    pub ordered: u64,
    pub same_member: u64,
    /// Runs whose fairness was judged.
    pub fair: u64,
    /// A leader has created or ended a lane.
    pub lanes_set: u64,
    /// A home group has sent a job on to an added lane.
    pub detoured: u64,
}

impl JobCounts {
    pub fn named(&self) -> [(&'static str, u64); 17] {
        [
            ("qos2_received", self.qos2_received),
            ("repeats_elsewhere", self.repeats_elsewhere),
            ("from_outbox", self.from_outbox),
            ("qos2_resent", self.qos2_resent),
            ("same_ids", self.same_ids),
            ("reassigned", self.reassigned),
            ("moves_refused", self.moves_refused),
            ("went_back", self.went_back),
            ("refused", self.refused),
            ("given_up", self.given_up),
            ("members_died", self.members_died),
            ("members_removed", self.members_removed),
            ("ordered", self.ordered),
            ("same_member", self.same_member),
            ("fair", self.fair),
            ("lanes_set", self.lanes_set),
            ("detoured", self.detoured),
        ]
    }
}

impl Jobs {
    pub fn job(&self, number: usize) -> Job {
        self.all[number]
    }

    /// A client sends a new job. Returns its number.
    pub fn published(&mut self, job: Job) -> usize {
        self.all.push(job);
        self.all.len() - 1
    }

    pub fn acked(&mut self, job: usize) {
        self.acked.insert(job);
    }

    pub fn subscribed(&mut self, client: usize, filter: usize) {
        let (next, sink) = (self.all.len(), self.sink(filter, client));
        sink.subscribers.insert(client);
        sink.owed_from.get_or_insert(next);
    }

    /// A client asks for the end of a subscription. The queue may end with its last subscriber.
    pub fn unsubscribed(&mut self, client: usize, filter: usize) {
        let sink = self.sink(filter, client);
        sink.subscribers.remove(&client);
        sink.owed_from.take_if(|_| sink.subscribers.is_empty());
    }

    /// A job has left the queue of its share, and only the member's node has it.
    pub fn handed_over(&mut self, job: usize) {
        self.excused.insert(job);
    }

    /// A clean start has ended the client's previous session. No other member may get the QoS 2 jobs that it sent [MQTT-4.8.2-5].
    pub fn session_began(&mut self, client: usize) {
        let jobs = self.moved.get(&client).into_iter().flatten();
        match self.is_newest {
            true => self.left.extend(jobs),
            false => self.excused.extend(jobs),
        }
        self.moved.remove(&client);
    }

    /// Decides whether a connection refuses a job. Most written jobs are sent again, so that the rules for repeats are judged too.
    pub fn may_refuse(&mut self, job: usize) -> bool {
        let is_refused = !self.written.contains(&job) || job.is_multiple_of(3);
        self.left.extend(is_refused.then_some(job));
        self.counts.refused += u64::from(is_refused);
        is_refused
    }

    /// Notes the commands of a committed entry.
    pub fn committed(&mut self, commands: &[Command]) {
        for command in commands {
            match command {
                Command::JoinShare(join) => {
                    let member = (join.share.clone(), join.client.clone(), join.epoch);
                    if !self.followers.contains(&member) {
                        self.disturb(&join.share);
                    }
                }
                Command::Offline(offline) => {
                    let moved = client_of(&offline.client).and_then(|one| self.moved.get(&one));
                    self.written.extend(moved.into_iter().flatten());
                }
                Command::SetLane(_) => self.counts.lanes_set += 1,
                Command::LeaveShare(leave) => {
                    self.counts.members_died += u64::from(!leave.ended && leave.sent_end.is_none());
                    self.disturb(&leave.share);
                }
                Command::Settle(settle) => {
                    for one in &settle.sessions {
                        // Only here does an untaken job go to another member. The other shares must keep their order.
                        let gives_back =
                            one.intake.is_some_and(|report| report.gives_back.is_some())
                                && filter_of(&one.share) == Some(IN_TURN);
                        if gives_back || one.runs.iter().any(|run| run.fate() == Fate::Returned) {
                            self.disturb(&one.share);
                        }
                    }
                }
                Command::Moved(moved) if moved.copies.iter().any(|copy| !copy.taken) => {
                    self.counts.moves_refused += 1;
                    FILTERS
                        .iter()
                        .for_each(|one| self.disturb(one.text.as_bytes()));
                }
                Command::Enqueue(enqueue)
                    if enqueue.key.is_some_and(|key| key.group & GOES_BACK != 0) =>
                {
                    self.counts.went_back += 1;
                    self.disturb(&enqueue.share);
                }
                Command::Enqueue(enqueue) => {
                    let client = enqueue.to.as_ref().and_then(|to| client_of(&to.client));
                    let job = enqueue
                        .message
                        .as_ref()
                        .and_then(|one| job_of(&one.payload));
                    if let Some(client) = client {
                        self.moved.entry(client).or_default().extend(job);
                    }
                }
                _ => {}
            }
        }
    }

    /// The members of a share have changed. So its older jobs may reach any member, also after later jobs.
    fn disturb(&mut self, share: &[u8]) {
        if let Some(filter) = filter_of(share) {
            let sink = self.sinks.entry((filter, None)).or_default();
            sink.calm_from = self.all.len();
            sink.topics.clear();
        }
    }

    fn sink(&mut self, filter: usize, client: usize) -> &mut Sink {
        self.sinks.entry(key_of(filter, client)).or_default()
    }

    fn check_received(
        &mut self,
        client: usize,
        number: usize,
        id: PacketId,
        dup: bool,
    ) -> Result<(), Violation> {
        let job = self.all[number];
        let (filter, counts) = (&FILTERS[job.filter], &mut self.counts);
        let sink = self.sinks.entry(key_of(job.filter, client)).or_default();
        let is_owed = sink.owed_from.is_some_and(|from| number >= from);
        if let Some((first, first_id)) = sink.received.get(&number) {
            if job.qos == QoS::ExactlyOnce {
                return Err(("P2", format!("c{first} had it before")));
            }
            counts.reassigned += u64::from(*first != client);
            // With several members, another one may have held the job in between.
            if is_owed && (filter.strategy.is_none() || filter.subscribers.len() == 1) {
                counts.same_ids += u64::from(filter.strategy.is_some());
                if id != *first_id || !dup {
                    return Err((
                        "packet id",
                        format!("it had {first_id}, and has {id} with DUP {dup}"),
                    ));
                }
            }
            return Ok(());
        }
        sink.received.insert(number, (client, id));
        counts.qos2_received += u64::from(job.qos == QoS::ExactlyOnce);
        if !is_owed || number < sink.calm_from {
            return Ok(());
        }
        let sender = if job.qos == QoS::ExactlyOnce {
            job.publisher
        } else {
            job.conn
        };
        let before = sink
            .last
            .insert((client, job.topic, job.qos, sender), number);
        counts.ordered += u64::from(before.is_some() && filter.strategy.is_some());
        if let Some(later) = before.filter(|before| *before > number) {
            return Err(("P9", format!("it came after job {later}")));
        }
        if filter.strategy == Some(ShareStrategy::ByTopic)
            && let Some(member) = sink.topics.insert(job.topic, client)
        {
            counts.same_member += 1;
            if member != client {
                return Err(("hash-topic", format!("its topic belongs to c{member}")));
            }
        }
        Ok(())
    }

    fn check_delivered(&self) -> Result<(), Violation> {
        let mut given_up = 0..self.counts.given_up;
        for ((filter, client), sink) in &self.sinks {
            let owed = self.acked.range(sink.owed_from.unwrap_or(usize::MAX)..);
            let mut owed = owed.filter(|job| self.all[**job].filter == *filter);
            let is_lost = |job: &&usize| {
                let mut is_unsure = || self.written.contains(job) || given_up.next().is_some();
                !(sink.received.contains_key(job)
                    || self.excused.contains(job)
                    || self.left.contains(job) && is_unsure())
            };
            if let Some(job) = owed.find(is_lost) {
                let text = FILTERS[*filter].text;
                return Err((
                    "P1",
                    format!("job {job} never came from {text} to {client:?}"),
                ));
            }
        }
        Ok(())
    }

    /// Each member must get at least half of an equal part.
    fn check_fairness(&mut self) -> Result<(), Violation> {
        let Some(sink) = self.sinks.get(&(IN_TURN, None)) else {
            return Ok(());
        };
        let from = self.steady_from.unwrap_or(usize::MAX).max(sink.calm_from);
        let jobs = sink.received.range(from..);
        let part = |member: &usize| jobs.clone().filter(|(_, (to, _))| to == member).count();
        let parts: Vec<usize> = sink.subscribers.iter().map(part).collect();
        let total: usize = parts.iter().sum();
        if parts.len() < 2 || total < FAIR_FROM * parts.len() {
            return Ok(());
        }
        self.counts.fair += 1;
        if parts.iter().any(|part| 2 * part * parts.len() < total) {
            return Err(("fairness", format!("the members got {parts:?} jobs")));
        }
        Ok(())
    }
}

impl Oracle {
    /// A client reads a PUBLISH. Only a new connection may repeat it [MQTT-4.4.0-1].
    pub fn job_sent(&mut self, conn: usize, job: usize) {
        if !self.jobs.sent.insert((conn, job)) {
            self.fail("repeat", format!("conn {conn} got job {job} twice"));
        }
    }

    /// A client hands a job to its application.
    pub fn job_received(&mut self, client: usize, job: usize, id: PacketId, dup: bool) {
        if let Err((promise, what)) = self.jobs.check_received(client, job, id, dup) {
            self.fail(promise, format!("c{client} got job {job}, but {what}"));
        }
    }

    /// The final checks. All clients are connected, and have had time to finish.
    pub fn check_jobs(&mut self, clients: &[Client]) {
        if !self.jobs.is_on {
            return;
        }
        if let Some(what) = clients.iter().find_map(Client::unfinished) {
            self.fail("P2", what);
        }
        let checks = [
            self.jobs.check_delivered(),
            self.check_idle_members(),
            self.check_copies(),
            self.jobs.check_fairness(),
        ];
        for (promise, what) in checks.into_iter().filter_map(Result::err) {
            self.fail(promise, what);
        }
    }

    /// No group may still hold a job, a packet id, an offline member or a lane without members.
    fn check_idle_members(&self) -> Result<(), Violation> {
        for (group, state) in &self.groups {
            let sessions = state.sessions();
            let numbers = state
                .clients_from(b"")
                .filter_map(|(_, client)| client.session);
            let left = [
                ("queued copies", sessions.counts().queued() as usize),
                ("jobs in the outbox", state.outbox().iter().count()),
                (
                    "packet ids",
                    numbers.map(|one| sessions.begun(one).len()).sum(),
                ),
                ("offline members", sessions.shares().absent().count()),
                (
                    "lanes without members",
                    sessions
                        .shares()
                        .other_lanes()
                        .filter(|lane| lane.1)
                        .count(),
                ),
            ];
            if let Some((what, count)) = left.into_iter().find(|(_, count)| *count > 0) {
                return Err((
                    "liveness",
                    format!("group {group} still has {count} {what}"),
                ));
            }
        }
        Ok(())
    }

    /// The groups must have counted the copies that the clients got, and no others but those that ended with a session.
    fn check_copies(&self) -> Result<(), Violation> {
        let (mut accepted, mut ended) = (0, 0);
        for counts in self.groups.values().map(|state| state.sessions().counts()) {
            accepted += counts.accepted;
            let dropped = counts
                .dropped()
                .filter(|(why, _)| why.label() == "session_end");
            ended += dropped.map(|(_, copies)| copies).sum::<u64>();
        }
        let (jobs, mut received) = (&self.jobs, BTreeSet::new());
        let mut seen = 0;
        for ((_, client), sink) in &jobs.sinks {
            // A QoS 2 job of a share has a second copy in the member's session.
            let is_moved = |job: &usize| client.is_none() && jobs.all[*job].qos == QoS::ExactlyOnce;
            seen += sink
                .received
                .keys()
                .map(|job| 1 + u64::from(is_moved(job)))
                .sum::<u64>();
            received.extend(sink.received.keys().copied());
        }
        // A job that goes back gets both copies again.
        let again = 2 * jobs.counts.went_back;
        let unseen = ended + again + jobs.excused.difference(&received).count() as u64;
        // A refusal may add a copy that holds the packet id. A job that has left a session may end with both of its copies.
        let left = jobs.left.difference(&received).count() as u64;
        let unseen = unseen + jobs.counts.refused + 2 * left;
        if accepted < seen || accepted > seen + unseen {
            let what = format!("{accepted} copies were accepted, {seen} came and {unseen} ended");
            return Err(("P8", what));
        }
        Ok(())
    }
}

fn key_of(filter: usize, client: usize) -> (usize, Option<usize>) {
    (filter, FILTERS[filter].strategy.is_none().then_some(client))
}

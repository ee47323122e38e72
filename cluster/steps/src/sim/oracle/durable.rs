//! Checks durable sessions. An acknowledged message is committed to each matching queue, and is delivered. A sequence number
//! never refers to two messages. Each copy is counted once. The routes match the subscriptions.

use std::collections::BTreeMap;

use flotte_cluster_state::group::QueuedCopy;
use flotte_cluster_types::id::GroupId;
use flotte_proto::{Open, OpenReply, Wants};

use super::Oracle;
use crate::sim::broker::durable::has_short_queue;
use crate::sim::world::ctx::Msg;
use crate::sim::world::topics::{client_id, group_of, matches, message_of};

/// A durable session, and its client's view of it.
#[derive(Debug, Default)]
pub struct DurableSession {
    /// Epoch of its first connection.
    since: u64,
    /// The time of the SUBACK, by filter.
    subs: BTreeMap<usize, u64>,
    /// Messages that were ever in its queue, each with its sequence.
    held: BTreeMap<u64, u64>,
    /// The messages sent to the client, by sequence number.
    sent: BTreeMap<u64, u64>,
    /// For each of them, the DUP flag by the epoch of the connection.
    dups: BTreeMap<u64, BTreeMap<u64, bool>>,
    /// The sent messages that the client has not acknowledged.
    unacked: BTreeMap<u64, u64>,
    /// The number of the last message sent, by publishing connection and topic.
    last_number: BTreeMap<(usize, usize), u64>,
}

/// A subscription that must receive a message: the client, the first epoch of its session, the filter, and the SUBACK time.
pub type Owed = (usize, u64, usize, u64);

impl Oracle {
    fn group_of(&self, client: usize) -> GroupId {
        group_of(client, self.groups.len() as u32)
    }

    fn has_short_queue(&self, client: usize) -> bool {
        has_short_queue(client, self.groups.len() as u32)
    }

    /// The committed queue of a client.
    fn queue_of(&self, client: usize) -> Vec<QueuedCopy> {
        let state = &self.groups[&self.group_of(client)];
        let session = state.client(&client_id(client)).and_then(|c| c.session);
        session.map_or(Vec::new(), |number| state.sessions().copies(number))
    }

    // ---- entries ----

    /// An Open was committed.
    pub fn durable_opened(&mut self, client: usize, open: &Open, reply: &OpenReply) {
        if open.queue.is_none() || self.jobs.is_on {
            return;
        }
        let known = self.durable.contains_key(&client);
        if reply.session_present && !known || !reply.session_present && known && !open.clean {
            let what = format!("c{client} had a session: {known}, but Session Present disagrees");
            self.fail("P1", what);
        }
        if reply.durable && !reply.session_present {
            let session = DurableSession {
                since: reply.epoch,
                ..DurableSession::default()
            };
            self.durable.insert(client, session);
        }
    }

    /// Checks the queues of a group after a commit.
    pub fn check_queues(&mut self, group: GroupId) {
        let clients: Vec<usize> = self.durable.keys().copied().collect();
        for client in clients {
            if self.group_of(client) == group {
                let queue = self.queue_of(client);
                if let Err((promise, what)) = self.check_queue(client, &queue) {
                    self.fail(promise, format!("{what} of c{client}"));
                }
            }
        }
    }

    fn check_queue(
        &mut self,
        client: usize,
        queue: &[QueuedCopy],
    ) -> Result<(), (&'static str, String)> {
        let is_short = self.has_short_queue(client);
        let Some(session) = self.durable.get_mut(&client) else {
            return Ok(());
        };
        let mut waiting = BTreeMap::new();
        for copy in queue {
            let stored = copy.message.as_ref();
            let message =
                stored.and_then(|stored| message_of(&stored.publication().unwrap().payload));
            let message = message.unwrap_or(u64::MAX);
            waiting.insert(copy.sequence, message);
            let before = session.held.insert(message, copy.sequence);
            if before.is_none() {
                *self.accepted.entry(client).or_default() += 1;
            } else if before != Some(copy.sequence) && !is_short {
                return Err(("P9", format!("message {message} is twice in the queue")));
            }
        }
        for (sequence, message) in &session.unacked {
            if waiting.get(sequence) != Some(message) {
                let what = format!("message {message}, sent as {sequence}, is not in the queue");
                return Err(("sequence", what));
            }
        }
        Ok(())
    }

    // ---- subscriptions ----

    pub fn durable_subscribed(&mut self, conn: usize, client: usize, filter: usize, now: u64) {
        self.counts.subacks += 1;
        let epoch = self.alive.get(&conn).map_or(0, |alive| alive.epoch);
        let session = self.durable.get_mut(&client);
        if let Some(session) = session.filter(|session| session.since <= epoch) {
            session.subs.entry(filter).or_insert(now);
        }
    }

    pub fn filter_removed(&mut self, client: usize, filter: usize) {
        if let Some(session) = self.durable.get_mut(&client) {
            session.subs.remove(&filter);
        }
    }

    /// The durable subscriptions that match a topic.
    pub fn durable_subscribers(&self, topic: usize) -> Vec<Owed> {
        let sessions = self.durable.iter();
        let owed = sessions.flat_map(|(client, session)| {
            let subs = session.subs.iter();
            let subs = subs.filter(|(filter, _)| matches(**filter, topic));
            subs.map(|(filter, at)| (*client, session.since, *filter, *at))
        });
        owed.collect()
    }

    /// Checks that an acknowledged message was queued for all subscriptions in `owed`.
    pub fn check_queued(&mut self, message: u64, owed: Vec<Owed>) {
        for (client, since, filter, at) in owed {
            let session = self.durable.get(&client);
            let session = session.filter(|session| session.since == since);
            let Some(session) = session.filter(|one| one.subs.get(&filter) == Some(&at)) else {
                continue;
            };
            // A short queue may have dropped it in the same entry.
            if !self.has_short_queue(client) && !session.held.contains_key(&message) {
                let what = format!("message {message} is acked but not queued for c{client}");
                self.fail("P1", what);
            }
        }
    }

    // ---- clients ----

    /// Checks a copy that a client has received.
    pub fn copy_sent(
        &mut self,
        conn: usize,
        sequence: u64,
        message: u64,
        is_repeated: bool,
        msg: Msg,
    ) {
        let Some(alive) = self.alive.get_mut(&conn) else {
            return;
        };
        let (client, epoch) = (alive.client, alive.epoch);
        if !alive.received.insert(message) {
            return self.fail("P9", format!("conn {conn} got message {message} twice"));
        }
        self.counts.durable += 1;
        // The client may have started a new session on another node.
        let session = self.durable.get_mut(&client);
        let Some(session) = session.filter(|session| session.since <= epoch) else {
            return;
        };
        let before = session.sent.insert(sequence, message);
        if before.is_some_and(|before| before != message) {
            let what = format!("c{client} got {before:?} and {message} as {sequence}");
            return self.fail("sequence", what);
        }
        // A node that has not heard of a takeover may send after the next connection. So the epochs decide which copy is the repeat.
        let dups = session.dups.entry(sequence).or_default();
        dups.insert(epoch, is_repeated);
        if !dups.values().skip(1).all(|is_repeated| *is_repeated) {
            let what = format!("c{client} got message {message} again without DUP");
            return self.fail("sequence", what);
        }
        if before.is_some() {
            return;
        }
        session.unacked.insert(sequence, message);
        if msg.is_will {
            return;
        }
        let last = session.last_number.entry((msg.conn, msg.topic));
        let before = std::mem::replace(last.or_default(), msg.number);
        if before >= msg.number {
            let what = format!("c{client} got message {message} after a later one");
            self.fail("P9", what);
        }
    }

    /// A node has read a client's PUBACK.
    pub fn copy_acked(&mut self, conn: usize, sequence: u64) {
        let alive = self.alive.get(&conn);
        let Some((client, epoch)) = alive.map(|alive| (alive.client, alive.epoch)) else {
            return;
        };
        let session = self.durable.get_mut(&client);
        if let Some(session) = session.filter(|session| session.since <= epoch) {
            session.unacked.remove(&sequence);
        }
    }

    // ---- the end ----

    /// The final checks. All clients have reconnected and have had time to drain their queues.
    pub fn check_durable(&mut self) {
        let mut wrong: Vec<(&str, String)> = Vec::new();
        for (client, session) in &self.durable {
            let waiting = self.queue_of(*client).len();
            if waiting > 0 {
                wrong.push(("liveness", format!("{waiting} messages wait for c{client}")));
            }
            let received: Vec<u64> = session.sent.values().copied().collect();
            let mut lost = session.held.keys().filter(|one| !received.contains(one));
            if !self.has_short_queue(*client)
                && let Some(message) = lost.next()
            {
                wrong.push(("P1", format!("message {message} never reached c{client}")));
            }
        }
        if !self.jobs.is_on {
            wrong.extend(self.check_counts());
        }
        wrong.extend(self.check_routes());
        for (promise, what) in wrong {
            self.fail(promise, what);
        }
    }

    /// Each copy must be counted once, with exactly one outcome.
    fn check_counts(&self) -> Vec<(&'static str, String)> {
        let mut wrong = Vec::new();
        for (group, state) in &self.groups {
            let counts = state.sessions().counts();
            let clients = self.accepted.iter();
            let here = clients.filter(|(client, _)| self.group_of(**client) == *group);
            let (clients, copies): (Vec<usize>, Vec<u64>) = here.unzip();
            let is_short = clients.iter().any(|client| self.has_short_queue(*client));
            let (accepted, ended) = (copies.iter().sum::<u64>(), counts.dropped());
            let ended = ended.filter(|(reason, _)| reason.label() == "session_end");
            let gone = counts.delivered + ended.map(|(_, copies)| copies).sum::<u64>();
            // The oracle misses copies that one entry both adds and removes.
            let is_right = counts.accepted >= accepted;
            if !is_right || !is_short && gone != counts.accepted {
                let what = format!("{accepted} copies were queued in group {group}: {counts:?}");
                wrong.push(("P8", what));
            }
        }
        wrong
    }

    /// The routes in the meta group must match the subscriptions of the sessions exactly.
    fn check_routes(&self) -> Vec<(&'static str, String)> {
        let mut wrong = Vec::new();
        for (group, state) in &self.groups {
            let (mut wanted, mut routed) = (BTreeMap::new(), BTreeMap::new());
            let all = (0, usize::MAX);
            state
                .sessions()
                .for_some_wanted(all.0, all.1, |filter, one| {
                    if !self
                        .meta
                        .device_patterns()
                        .active()
                        .leads_to(filter.as_bytes(), *group)
                    {
                        wanted.insert(filter.to_owned(), one.wants);
                    }
                });
            let routes = self.meta.routes();
            routes.for_some_of_group(*group, all.0, all.1, |filter, wants: Wants| {
                routed.insert(filter.to_owned(), wants);
            });
            if wanted != routed {
                let what = format!("group {group} wants {wanted:?}, but has the routes {routed:?}");
                wrong.push(("routes", what));
            }
        }
        wrong
    }
}

//! What must hold for sessions that the cluster keeps: what is acknowledged to a publisher waits for each of them on a quorum, and arrives;
//! a sequence number never means two messages; each copy is counted once; their routes say what they want.

use std::collections::BTreeMap;

use flotte_proto::{Open, OpenReply, Wants};

use super::Oracle;
use crate::group::QueuedCopy;
use crate::id::GroupId;
use crate::sim::broker::durable::has_short_queue;
use crate::sim::world::ctx::Msg;
use crate::sim::world::topics::{client_id, group_of, matches, message_of};

/// A session, and what its client knows of it.
#[derive(Debug, Default)]
pub struct Lasting {
    /// Epoch of its first connection.
    since: u64,
    /// Subscriptions with their SUBACK, and when that was.
    subs: BTreeMap<usize, u64>,
    /// Messages that were ever in its queue, each with its sequence.
    held: BTreeMap<u64, u64>,
    /// What the client was sent, by sequence.
    sent: BTreeMap<u64, u64>,
    /// The same, where it has not acknowledged it.
    unacked: BTreeMap<u64, u64>,
    /// Of each connection that publishes, and topic.
    last_number: BTreeMap<(usize, usize), u64>,
}

/// A subscription that has to have a message: client, epoch of its session, filter, and when it was made.
pub type Owed = (usize, u64, usize, u64);

impl Oracle {
    fn group_of(&self, client: usize) -> GroupId {
        group_of(client, self.groups.len() as u32)
    }

    fn has_short_queue(&self, client: usize) -> bool {
        has_short_queue(client, self.groups.len() as u32)
    }

    /// What waits for a client, as committed.
    fn queue_of(&self, client: usize) -> Vec<QueuedCopy> {
        let state = &self.groups[&self.group_of(client)];
        let session = state.client(&client_id(client)).and_then(|c| c.session);
        session.map_or(Vec::new(), |number| state.sessions().copies(number))
    }

    // ---- entries ----

    /// An Open was committed.
    pub fn lasting_opened(&mut self, client: usize, open: &Open, reply: &OpenReply) {
        if open.queue.is_none() {
            return;
        }
        let known = self.lasting.contains_key(&client);
        if reply.session_present && !known || !reply.session_present && known && !open.clean {
            let what = format!("c{client} had a session: {known}, and hears the opposite");
            self.fail("P1", what);
        }
        if reply.kept && !reply.session_present {
            let session = Lasting {
                since: reply.epoch,
                ..Lasting::default()
            };
            self.lasting.insert(client, session);
        }
    }

    /// An entry of a group was committed: what is in its queues now?
    pub fn check_queues(&mut self, group: GroupId) {
        let clients: Vec<usize> = self.lasting.keys().copied().collect();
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
        let Some(session) = self.lasting.get_mut(&client) else {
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

    pub fn kept_subscribed(&mut self, conn: usize, client: usize, filter: usize, now: u64) {
        self.counts.subacks += 1;
        let epoch = self.alive.get(&conn).map_or(0, |alive| alive.epoch);
        let session = self.lasting.get_mut(&client);
        if let Some(session) = session.filter(|session| session.since <= epoch) {
            session.subs.entry(filter).or_insert(now);
        }
    }

    pub fn kept_unsubscribed(&mut self, client: usize, filter: usize) {
        if let Some(session) = self.lasting.get_mut(&client) {
            session.subs.remove(&filter);
        }
    }

    /// Subscriptions to a topic.
    pub fn lasting_subscribers(&self, topic: usize) -> Vec<Owed> {
        let sessions = self.lasting.iter();
        let owed = sessions.flat_map(|(client, session)| {
            let subs = session.subs.iter();
            let subs = subs.filter(|(filter, _)| matches(**filter, topic));
            subs.map(|(filter, at)| (*client, session.since, *filter, *at))
        });
        owed.collect()
    }

    /// A publisher hears that its message is kept.
    pub fn check_kept(&mut self, message: u64, owed: Vec<Owed>) {
        for (client, since, filter, at) in owed {
            let session = self.lasting.get(&client);
            let session = session.filter(|session| session.since == since);
            let Some(session) = session.filter(|one| one.subs.get(&filter) == Some(&at)) else {
                continue;
            };
            // A short queue may have dropped it in the same entry.
            if !self.has_short_queue(client) && !session.held.contains_key(&message) {
                let what = format!("message {message} is acknowledged, and not kept for c{client}");
                self.fail("P1", what);
            }
        }
    }

    // ---- clients ----

    /// A client was sent a copy, and has it.
    pub fn kept_sent(
        &mut self,
        conn: usize,
        (sequence, message): (u64, u64),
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
        self.counts.kept += 1;
        // The client may have begun anew at another node.
        let session = self.lasting.get_mut(&client);
        let Some(session) = session.filter(|session| session.since <= epoch) else {
            return;
        };
        let before = session.sent.insert(sequence, message);
        if before.is_some_and(|before| before != message) {
            let what = format!("c{client} got {before:?} and {message} as {sequence}");
            return self.fail("sequence", what);
        }
        if before.is_some() && !is_repeated {
            let what = format!("c{client} got message {message} again, and not as a repeat");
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

    /// The node of a client has its acknowledgement.
    pub fn kept_acked(&mut self, conn: usize, sequence: u64) {
        let alive = self.alive.get(&conn);
        let Some((client, epoch)) = alive.map(|alive| (alive.client, alive.epoch)) else {
            return;
        };
        let session = self.lasting.get_mut(&client);
        if let Some(session) = session.filter(|session| session.since <= epoch) {
            session.unacked.remove(&sequence);
        }
    }

    // ---- the end ----

    /// All clients are back, and have had the time to take what waited.
    pub fn check_lasting(&mut self) {
        let mut wrong: Vec<(&str, String)> = Vec::new();
        for (client, session) in &self.lasting {
            let waiting = self.queue_of(*client).len();
            if waiting > 0 {
                wrong.push(("liveness", format!("{waiting} messages wait for c{client}")));
            }
            let received: Vec<u64> = session.sent.values().copied().collect();
            let mut lost = session.held.keys().filter(|one| !received.contains(one));
            if !self.has_short_queue(*client)
                && let Some(message) = lost.next()
            {
                wrong.push(("P1", format!("message {message} never came to c{client}")));
            }
        }
        wrong.extend(self.check_counts());
        wrong.extend(self.check_routes());
        for (promise, what) in wrong {
            self.fail(promise, what);
        }
    }

    /// Each copy counts once, and became one thing.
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
            // Some came and went in one entry.
            let is_right = counts.accepted >= accepted;
            if !is_right || !is_short && gone != counts.accepted {
                let what = format!("{accepted} copies came to group {group}: {counts:?}");
                wrong.push(("P8", what));
            }
        }
        wrong
    }

    /// Meta has a route for all that the sessions want, and for nothing else.
    fn check_routes(&self) -> Vec<(&'static str, String)> {
        let mut wrong = Vec::new();
        for (group, state) in &self.groups {
            let (mut wanted, mut routed) = (BTreeMap::new(), BTreeMap::new());
            let all = (0, usize::MAX);
            state
                .sessions()
                .for_some_wanted(all.0, all.1, |filter, one| {
                    wanted.insert(filter.to_owned(), one.wants);
                });
            let routes = self.meta.routes();
            routes.for_some_of_group(*group, all, |filter, wants: Wants| {
                routed.insert(filter.to_owned(), wants);
            });
            if wanted != routed {
                let what = format!("group {group} wants {wanted:?}, and has {routed:?}");
                wrong.push(("routes", what));
            }
        }
        wrong
    }
}

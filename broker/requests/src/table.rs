//! The response topics of a node, and the requests that wait on them. Pure: `handle_*` are inputs, and `poll_change` is the output.
//!
//! ```text
//!  wanted --SUBSCRIBE--> asked --SUBACK--> subscribed --idle for a minute: UNSUBSCRIBE--> (gone)
//! ```
//!
//! One SUBSCRIBE or UNSUBSCRIBE is open at a time, and takes all topics that are due. So a topic that is wanted again gets a new
//! subscription only after the old one has ended.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_mqtt::packet::Publish;

use crate::matcher::{Candidate, Matcher};

/// A subscription stays this long after its last request, so that a busy device costs no commit.
const IDLE: Duration = Duration::from_secs(60);
/// Subscriptions that end within this time end together.
const SLACK: Duration = Duration::from_secs(1);
const IDLE_TOPICS_MAX: usize = 10_000;
/// A filter takes this much in a packet, beside its text.
const FILTER_BYTES: usize = 3;

/// `W` is the handle by which a request is told.
#[derive(Debug)]
pub(crate) struct Table<W> {
    topics: HashMap<Arc<str>, Topic<W>>,
    /// The topics whose SUBSCRIBE is not sent yet. Each has a request.
    wanted: BTreeSet<Arc<str>>,
    /// The subscribed topics without a request, oldest first.
    idle: BTreeSet<(Instant, Arc<str>)>,
    open: Option<Change>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    Subscribe(Vec<Arc<str>>),
    Unsubscribe(Vec<Arc<str>>),
}

/// A request could get the answer to another one.
#[derive(Debug)]
pub(crate) struct InUse;

#[derive(Debug)]
struct Topic<W> {
    waiters: Vec<Waiter<W>>,
    is_subscribed: bool,
    idle_since: Option<Instant>,
    /// The number of messages that have answered no request.
    strays: u64,
}

#[derive(Debug)]
struct Waiter<W> {
    number: u64,
    matcher: Matcher,
    /// No message from before the command can be its answer.
    is_sent: bool,
    handle: W,
}

impl<W> Default for Table<W> {
    fn default() -> Self {
        Self {
            topics: HashMap::new(),
            wanted: BTreeSet::new(),
            idle: BTreeSet::new(),
            open: None,
        }
    }
}

impl<W: Clone> Table<W> {
    pub fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// The number of messages on a topic that have answered no request.
    pub fn strays(&self, name: &str) -> u64 {
        self.topics.get(name).map_or(0, |topic| topic.strays)
    }

    /// Adds a request. Returns whether the topic is subscribed already.
    pub fn handle_request(
        &mut self,
        name: &Arc<str>,
        number: u64,
        matcher: Matcher,
        handle: W,
    ) -> Result<bool, InUse> {
        let topic = self.topics.entry(Arc::clone(name)).or_insert_with(|| {
            self.wanted.insert(Arc::clone(name));
            Topic {
                waiters: Vec::new(),
                is_subscribed: false,
                idle_since: None,
                strays: 0,
            }
        });
        if topic
            .waiters
            .iter()
            .any(|other| other.matcher.conflicts_with(&matcher))
        {
            return Err(InUse);
        }
        if let Some(since) = topic.idle_since.take() {
            self.idle.remove(&(since, Arc::clone(name)));
        }
        topic.waiters.push(Waiter {
            number,
            matcher,
            is_sent: false,
            handle,
        });
        Ok(topic.is_subscribed)
    }

    /// The command of a request is about to go.
    pub fn handle_command(&mut self, name: &str, number: u64) {
        let waiters = self.topics.get_mut(name).into_iter();
        let mut waiters = waiters.flat_map(|topic| topic.waiters.iter_mut().rev());
        if let Some(waiter) = waiters.find(|one| one.number == number) {
            waiter.is_sent = true;
        }
    }

    /// Removes a request, if it still waits.
    pub fn handle_end(&mut self, name: &str, number: u64, now: Instant) {
        self.remove_where(name, now, |one| one.number == number);
    }

    /// Removes and returns the requests that a message answers.
    pub fn handle_message(&mut self, message: &Publish, now: Instant) -> Vec<W> {
        let candidate = Candidate::new(message);
        let answered = self.remove_where(&message.topic, now, |one| {
            one.is_sent && one.matcher.accepts(&candidate)
        });
        if let Some(topic) = self.topics.get_mut(message.topic.as_str()) {
            topic.strays += u64::from(answered.is_empty());
        }
        answered
    }

    /// Takes the SUBACK or UNSUBACK, with whether each filter is granted. Returns the requests that may send their commands now. Those
    /// of a refused filter are dropped.
    pub fn handle_acknowledged(&mut self, grants: &[bool], now: Instant) -> Vec<W> {
        let Some(Change::Subscribe(names)) = self.open.take() else {
            return Vec::new();
        };
        let mut ready = Vec::new();
        for (place, name) in names.iter().enumerate() {
            if grants.get(place) != Some(&true) {
                self.topics.remove(name);
            } else if let Some(topic) = self.topics.get_mut(name) {
                topic.is_subscribed = true;
                ready.extend(topic.waiters.iter().map(|one| one.handle.clone()));
                self.note_if_idle(name, now);
            }
        }
        ready
    }

    /// The next packet to send. Its filters take at most `bytes_max`, unless there is only one.
    pub fn poll_change(&mut self, bytes_max: usize, now: Instant) -> Option<Change> {
        if self.open.is_some() {
            return None;
        }
        let (mut names, mut bytes) = (Vec::new(), 0);
        let mut fits = |name: &str| {
            let is_first = bytes == 0;
            bytes += name.len() + FILTER_BYTES;
            is_first || bytes <= bytes_max
        };
        if self
            .oldest_due(IDLE + SLACK, IDLE_TOPICS_MAX, now)
            .is_some()
        {
            while self
                .oldest_due(IDLE, IDLE_TOPICS_MAX / 10 * 9, now)
                .is_some_and(&mut fits)
            {
                let (_, name) = self.idle.pop_first()?;
                self.topics.remove(&name);
                names.push(name);
            }
            self.open = Some(Change::Unsubscribe(names));
        } else if !self.wanted.is_empty() {
            while self.wanted.first().is_some_and(|name| fits(name)) {
                names.extend(self.wanted.pop_first());
            }
            self.open = Some(Change::Subscribe(names));
        }
        self.open.clone()
    }

    fn oldest_due(&self, age: Duration, count_max: usize, now: Instant) -> Option<&str> {
        let (since, name) = self.idle.first()?;
        (self.idle.len() > count_max || *since + age <= now).then_some(name)
    }

    fn remove_where(
        &mut self,
        name: &str,
        now: Instant,
        is_done: impl Fn(&Waiter<W>) -> bool,
    ) -> Vec<W> {
        let waiters = self.topics.get_mut(name).into_iter();
        let done = waiters.flat_map(|topic| topic.waiters.extract_if(.., |one| is_done(one)));
        let done = Vec::from_iter(done.map(|one| one.handle));
        self.note_if_idle(name, now);
        done
    }

    fn note_if_idle(&mut self, name: &str, now: Instant) {
        let is_unused =
            |topic: &&mut Topic<W>| topic.waiters.is_empty() && topic.idle_since.is_none();
        let Some(topic) = self.topics.get_mut(name).filter(is_unused) else {
            return;
        };
        if topic.is_subscribed {
            topic.idle_since = Some(now);
            self.idle.insert((now, name.into()));
        } else if self.wanted.remove(name) {
            self.topics.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::matcher::message;

    /// A broker that answers one packet at a time, and the requests as their callers see them.
    struct Model {
        table: Table<u64>,
        now: Instant,
        subscribed: BTreeSet<Arc<str>>,
        open: Option<Change>,
        /// The topic of each request, and whether its command has gone.
        requests: BTreeMap<u64, (Arc<str>, bool)>,
    }

    fn matcher_of(number: u64) -> Matcher {
        Matcher::Pointer("/id".into(), number.into())
    }

    impl Model {
        fn new() -> Self {
            Self {
                table: Table::default(),
                now: Instant::now(),
                subscribed: BTreeSet::new(),
                open: None,
                requests: BTreeMap::new(),
            }
        }

        fn ask(&mut self, name: &str, number: u64) {
            let name = Arc::<str>::from(name);
            let is_ready = self
                .table
                .handle_request(&name, number, matcher_of(number), number);
            self.requests.insert(number, (name, false));
            if is_ready.expect("pointers share a topic") {
                self.send(number);
            }
        }

        fn send(&mut self, number: u64) {
            let (name, is_sent) = self.requests.get_mut(&number).expect("it waits");
            assert!(self.subscribed.contains(name), "its answer would be lost");
            self.table.handle_command(name, number);
            *is_sent = true;
        }

        fn end(&mut self, number: u64) {
            if let Some((name, _)) = self.requests.remove(&number) {
                self.table.handle_end(&name, number, self.now);
            }
        }

        fn answer(&mut self, name: &str, number: u64) {
            let is_awaited = self.requests.get(&number) == Some(&(name.into(), true));
            let answer = message(name, &format!("{{\"id\": {number}}}"));
            let told = self.table.handle_message(&answer, self.now);
            assert_eq!(told, Vec::from_iter(is_awaited.then_some(number)));
            told.into_iter().for_each(|number| self.end(number));
        }

        /// An UNSUBSCRIBE takes effect at once, and a SUBSCRIBE only with its answer. Returns whether a packet is open.
        fn exchange(&mut self) -> bool {
            if let Some(change) = self.open.take() {
                if let Change::Subscribe(names) = change {
                    self.subscribed.extend(names);
                }
                let ready = self.table.handle_acknowledged(&[true; 10], self.now);
                ready.into_iter().for_each(|number| self.send(number));
            }
            self.open = self.table.poll_change(10, self.now);
            if let Some(Change::Unsubscribe(names)) = &self.open {
                names
                    .iter()
                    .for_each(|name| assert!(self.subscribed.remove(name)));
            }
            let mut sent = self.requests.values().filter(|(_, is_sent)| *is_sent);
            assert!(sent.all(|(name, _)| self.subscribed.contains(name)));
            self.open.is_some()
        }
    }

    proptest! {
        #[test]
        fn each_request_gets_its_own_answer_and_no_subscription_stays(
            steps in prop::collection::vec((0..5, 0..4_u8, 0..40_u64), 0..200),
        ) {
            let (mut model, mut count) = (Model::new(), 0);
            for (kind, topic, number) in steps {
                let name = topic.to_string();
                match kind {
                    0 => {
                        model.ask(&name, count);
                        count += 1;
                    }
                    1 => model.answer(&name, number),
                    2 => model.end(number),
                    3 => _ = model.exchange(),
                    _ => model.now += Duration::from_secs(2 * number),
                }
            }
            while model.exchange() {}
            prop_assert!(model.requests.values().all(|(_, is_sent)| *is_sent));
            (0..count).for_each(|number| model.end(number));
            model.now += IDLE + SLACK;
            while model.exchange() {}
            prop_assert!(model.subscribed.is_empty() && model.table.is_empty());
        }
    }

    #[test]
    fn the_oldest_idle_topics_end_at_the_limit() {
        let mut model = Model::new();
        for number in 0..=IDLE_TOPICS_MAX as u64 {
            model.ask(&number.to_string(), number);
            while model.exchange() {}
            model.now += Duration::from_micros(1);
            model.end(number);
        }
        while model.exchange() {}
        assert!(model.subscribed.len() <= IDLE_TOPICS_MAX);
        assert!(!model.subscribed.contains("0") && model.subscribed.contains("5000"));
    }

    #[test]
    fn requests_that_one_message_could_answer_do_not_share_a_topic() {
        let (mut table, [a, b]) = (Table::default(), ["a", "b"].map(Arc::from));
        let mut is_taken = |name, matcher| table.handle_request(name, 0, matcher, ()).is_ok();
        assert!(is_taken(&a, Matcher::Any) && is_taken(&b, matcher_of(1)));
        assert!(!is_taken(&a, matcher_of(2)) && !is_taken(&b, Matcher::Any));
        assert!(!is_taken(&b, matcher_of(1)) && is_taken(&b, matcher_of(2)));
    }
}

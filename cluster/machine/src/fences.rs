//! Keeps a publisher's messages in order after it moves to another node. The previous node may still forward old messages. They
//! are rejected, because they would follow newer ones. Pure. Used in replicated state and in each node's local state.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotte_mqtt::cow_map::CowMap;
use flotte_proto::{FenceRecord, Origin, RetainedMessage};
use twox_hash::XxHash3_64;

/// How long a fence lasts after its last renewal. By then the previous node has sent everything or is known to be gone.
pub const FENCED_MS: u64 = 60_000;
/// The most fences that one message frees. After the death of a node, the fences of all its clients end at about the same time.
const FREED_MAX: usize = 100;
/// These follow the client id in the keys of its other fences. No client id contains a 0.
const EARLY: &[u8] = b"\0e";
const TOPIC: &[u8] = b"\0t";
const WILL: &[u8] = b"\0w";
const VERSION: &[u8] = b"\0v";

/// The latest connection epoch of each publisher that has moved.
#[derive(Debug, Default)]
pub struct Fences {
    /// It may hold fences that have ended. No reply and no snapshot shows them, so replicas may differ in them.
    publishers: CowMap<Arc<[u8]>, Fence>,
    /// When to check each fence for expiry. Bounded: one entry per publisher.
    ends: BTreeSet<(u64, Arc<[u8]>)>,
    /// The time of the latest message. Fences up to this time have ended.
    now_ms: u64,
}

/// A point-in-time copy of the fences. It shares them with the original.
#[derive(Debug)]
pub struct FrozenFences {
    publishers: CowMap<Arc<[u8]>, Fence>,
    now_ms: u64,
}

#[derive(Debug, Clone, Copy)]
struct Fence {
    /// Lower epochs are refused. The fence of a repeat holds a version of a retained message here.
    epoch: u64,
    until_ms: u64,
}

/// What the fences need to know about a message.
#[derive(Debug, Clone, Copy)]
pub struct Arrival<'a> {
    pub publisher: &'a [u8],
    pub origin: Origin,
    pub topic: &'a [u8],
    pub retain: bool,
    /// Its version in the retained store, or 0 if it has none yet.
    pub version: u64,
}

impl<'a> Arrival<'a> {
    /// A message that arrives at the retained store.
    pub fn to_store(message: &'a RetainedMessage, origin: Origin) -> Self {
        Self {
            publisher: &message.publisher,
            origin,
            topic: &message.topic,
            retain: true,
            version: 0,
        }
    }

    /// Nobody would repeat a message from the outbox, so no fence refuses it.
    fn is_from_outbox(&self) -> bool {
        self.origin.will || self.origin.repeat
    }

    fn early_key(&self) -> Vec<u8> {
        [self.publisher, EARLY].concat()
    }

    fn topic_key(&self, kind: &[u8]) -> Vec<u8> {
        let topic = XxHash3_64::oneshot(self.topic).to_be_bytes();
        [self.publisher, kind, &topic].concat()
    }
}

impl Fences {
    /// Returns `false` if a message arrives too late. Otherwise it raises the fences of the message.
    pub fn admit_message(&mut self, message: &Arrival<'_>, now_ms: u64) -> bool {
        self.admit_origin(message, now_ms) && self.admit_retained(message, now_ms)
    }

    /// Returns `false` if a newer connection has overtaken the message.
    pub fn admit_origin(&mut self, message: &Arrival<'_>, now_ms: u64) -> bool {
        let origin = message.origin;
        if origin.will || self.is_empty() && !origin.overtakes {
            return true;
        }
        self.advance(now_ms);
        let is_late = self.is_overtaken(message, now_ms);
        if origin.overtakes && !is_late {
            if origin.by_topic {
                self.raise(&message.topic_key(TOPIC), origin.epoch);
                // This refuses nothing. It tells that the publisher has fences for topics.
                self.raise(message.publisher, 0);
            } else {
                self.raise(message.publisher, origin.epoch);
            }
        }
        match origin.early {
            true => self.admit(
                &message.early_key(),
                origin.epoch,
                origin.overtakes_early,
                now_ms,
            ),
            false => !is_late || origin.repeat,
        }
    }

    /// Returns `false` if a retained message would follow a newer one from the outbox: the will of its connection, or a repeat.
    pub fn admit_retained(&mut self, message: &Arrival<'_>, now_ms: u64) -> bool {
        let (origin, is_from_outbox) = (message.origin, message.is_from_outbox());
        if !(message.retain || origin.will) || origin.early || self.is_empty() && !is_from_outbox {
            return true;
        }
        let epoch = origin.epoch.saturating_add(origin.will.into());
        let follows_will = !self.admit(&message.topic_key(WILL), epoch, origin.will, now_ms);
        let follows_repeat = message.version > 0
            && !self.admit(
                &message.topic_key(VERSION),
                message.version,
                origin.repeat,
                now_ms,
            );
        is_from_outbox || !follows_will && !follows_repeat
    }

    /// Returns `false` if the fence of `key` has a higher epoch. Otherwise `raises` sets or renews that fence.
    pub fn admit(&mut self, key: &[u8], epoch: u64, raises: bool, now_ms: u64) -> bool {
        if self.is_empty() && !raises {
            return true;
        }
        self.advance(now_ms);
        let is_late = self.is_fenced(key, epoch, now_ms);
        if raises && !is_late {
            self.raise(key, epoch);
        }
        !is_late
    }

    /// Tells whether [`Fences::admit_message`] would refuse a message [for the store](Arrival::to_store). It raises no fence.
    pub fn would_refuse(&self, message: &Arrival<'_>, now_ms: u64) -> bool {
        let epoch = message.origin.epoch;
        let is_fenced = |key: &[u8]| self.is_fenced(key, epoch, now_ms);
        if message.is_from_outbox() || self.is_empty() {
            false
        } else if message.origin.early {
            is_fenced(&message.early_key())
        } else {
            self.is_overtaken(message, now_ms) || is_fenced(&message.topic_key(WILL))
        }
    }

    /// Most publishers have no fence, and need no key for the topic.
    fn is_overtaken(&self, message: &Arrival<'_>, now_ms: u64) -> bool {
        let epoch = message.origin.epoch;
        self.publishers.get(message.publisher).is_some()
            && (self.is_fenced(message.publisher, epoch, now_ms)
                || self.is_fenced(&message.topic_key(TOPIC), epoch, now_ms))
    }

    fn is_fenced(&self, key: &[u8], epoch: u64, now_ms: u64) -> bool {
        let fence = self.publishers.get(key);
        fence.is_some_and(|fence| epoch < fence.epoch && now_ms < fence.until_ms)
    }

    /// A fence that is in force never becomes lower.
    fn raise(&mut self, key: &[u8], epoch: u64) {
        let known = self.publishers.get(key);
        let known = known.filter(|fence| self.now_ms < fence.until_ms);
        let fence = Fence {
            epoch: known.map_or(epoch, |known| known.epoch.max(epoch)),
            until_ms: self.now_ms + FENCED_MS,
        };
        self.set(key, fence);
    }

    /// The number of fences, including ended ones.
    pub fn len(&self) -> usize {
        self.publishers.len()
    }

    /// Whether there are no fences, not even ended ones.
    pub fn is_empty(&self) -> bool {
        self.publishers.is_empty()
    }

    pub fn freeze(&self) -> FrozenFences {
        FrozenFences {
            publishers: self.publishers.clone(),
            now_ms: self.now_ms,
        }
    }

    pub fn restore(&mut self, record: &FenceRecord) {
        let fence = Fence {
            epoch: record.epoch,
            until_ms: record.until_ms,
        };
        self.set(&record.publisher, fence);
    }

    fn set(&mut self, publisher: &[u8], fence: Fence) {
        if let Some(known) = self.publishers.get_mut(publisher) {
            *known = fence;
        } else {
            let publisher = Arc::from(publisher);
            self.ends.insert((fence.until_ms, Arc::clone(&publisher)));
            self.publishers.insert(publisher, fence);
        }
    }

    /// Takes the time of a message, and frees some of the fences that have ended by then.
    fn advance(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        for _ in 0..FREED_MAX {
            let is_due = self
                .ends
                .first()
                .is_some_and(|(end, _)| *end <= self.now_ms);
            let Some((_, publisher)) = is_due.then(|| self.ends.pop_first()).flatten() else {
                return;
            };
            match self.publishers.get(&publisher) {
                // A later message has renewed the fence.
                Some(fence) if fence.until_ms > self.now_ms => {
                    self.ends.insert((fence.until_ms, publisher));
                }
                _ => drop(self.publishers.remove(&publisher)),
            }
        }
    }
}

/// A node keeps its own fences under this hash of the client id, because a queue does not store the id.
pub fn publisher_hash(client: &[u8]) -> u64 {
    XxHash3_64::oneshot(client)
}

impl FrozenFences {
    pub fn records(&self) -> impl Iterator<Item = FenceRecord> {
        let all = self.publishers.iter();
        let in_force = all.filter(|(_, fence)| fence.until_ms > self.now_ms);
        in_force.map(|(publisher, fence)| FenceRecord {
            publisher: bytes::Bytes::copy_from_slice(publisher),
            epoch: fence.epoch,
            until_ms: fence.until_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_a_previous_connection_are_refused_for_a_while() {
        let mut fences = Fences::default();
        assert!(fences.admit(b"p", 3, false, 0), "no fence yet");
        assert!(fences.admit(b"p", 4, true, 0));
        assert!(!fences.admit(b"p", 3, false, FENCED_MS - 1));
        assert!(fences.admit(b"q", 3, false, 1) && fences.admit(b"p", 4, false, 1));
        assert!(fences.admit(b"p", 4, true, FENCED_MS - 1));
        assert!(!fences.admit(b"p", 3, false, FENCED_MS + 5), "extended");
        assert!(fences.admit(b"p", 3, false, 3 * FENCED_MS));
        assert!(fences.publishers.is_empty() && fences.ends.is_empty());
    }

    #[test]
    fn a_look_at_the_fences_agrees_with_an_admission() {
        let origin = |epoch, bits: u16| Origin {
            epoch,
            overtakes: bits & 1 > 0,
            will: bits & 2 > 0,
            early: bits & 4 > 0,
            overtakes_early: bits & 8 > 0,
            by_topic: bits & 16 > 0,
            repeat: bits & 36 == 32,
        };
        let mut refused = 0;
        for (first, then) in (0..1 << 12).map(|both| (both >> 6, both & 63)) {
            for (epoch, topic) in [(3, "a"), (3, "b"), (4, "a"), (4, "b"), (5, "a")] {
                let (mut fences, then) = (Fences::default(), retained(origin(epoch, then), topic));
                fences.admit_message(&retained(origin(4, first), "a"), 0);
                let is_refused = fences.would_refuse(&then, 1);
                assert_eq!(is_refused, !fences.admit_message(&then, 1));
                refused += u32::from(is_refused);
            }
        }
        assert!(refused > 0);
    }

    #[test]
    fn ended_fences_are_freed_in_steps_and_count_for_nothing_meanwhile() {
        let mut fences = Fences::default();
        for number in 0..10 * FREED_MAX {
            fences.admit(&number.to_be_bytes(), 4, true, 0);
        }
        fences.admit(b"last", 4, true, 0);
        let before = fences.freeze();
        assert!(fences.admit(b"last", 3, false, FENCED_MS));
        assert_eq!(fences.publishers.len(), 9 * FREED_MAX + 1);
        assert_eq!(fences.freeze().records().count(), 0);
        assert!(fences.admit(b"last", 2, true, FENCED_MS));
        (0..10).for_each(|_| assert!(!fences.admit(b"last", 1, false, FENCED_MS)));
        assert_eq!((fences.publishers.len(), fences.ends.len()), (1, 1));
        assert_eq!(before.records().count(), 10 * FREED_MAX + 1);
    }

    #[test]
    fn fences_survive_a_snapshot() {
        let mut fences = Fences::default();
        fences.admit(b"p", 4, true, 0);
        fences.admit(b"a", 7, true, 9);
        let mut restored = Fences::default();
        fences
            .freeze()
            .records()
            .for_each(|record| restored.restore(&record));
        assert!(!restored.admit(b"p", 3, false, 1) && !restored.admit(b"a", 6, false, 1));
        assert!(restored.admit(b"p", 3, false, FENCED_MS));
    }

    fn origin(epoch: u64, flags: &str) -> Origin {
        Origin {
            epoch,
            overtakes: flags.contains("overtakes"),
            will: flags.contains("will"),
            early: flags.contains("early"),
            overtakes_early: flags.contains("waited"),
            by_topic: flags.contains("topic"),
            repeat: flags.contains("repeat"),
        }
    }

    fn retained(origin: Origin, topic: &str) -> Arrival<'_> {
        Arrival {
            publisher: b"p",
            origin,
            topic: topic.as_bytes(),
            retain: true,
            version: 0,
        }
    }

    fn plain(origin: Origin, topic: &str) -> Arrival<'_> {
        Arrival {
            retain: false,
            ..retained(origin, topic)
        }
    }

    #[test]
    fn a_fence_by_topic_covers_only_the_topics_that_have_raised_it() {
        let mut fences = Fences::default();
        let passes = |fences: &mut Fences, now_ms| {
            ["a", "b", "c"].map(|topic| fences.admit_message(&plain(origin(4, ""), topic), now_ms))
        };
        fences.admit_message(&plain(origin(5, "overtakes topic"), "a"), 0);
        assert_eq!(passes(&mut fences, 0), [false, true, true]);
        fences.admit_message(&plain(origin(6, "overtakes topic"), "b"), 0);
        let mut restored = Fences::default();
        fences
            .freeze()
            .records()
            .for_each(|one| restored.restore(&one));
        assert_eq!(passes(&mut restored, 0), [false, false, true]);
        fences.admit_message(&plain(origin(7, "overtakes topic"), "c"), FENCED_MS);
        assert_eq!(passes(&mut fences, FENCED_MS), [true, true, false]);
    }

    #[test]
    fn the_fences_of_many_topics_refuse_no_message_on_another() {
        let mut fences = Fences::default();
        let mut admitted = |origin, kind| {
            let topics = (0..1_000).map(|number| format!("{kind}/{number}"));
            topics
                .filter(|topic| fences.admit_message(&plain(origin, topic), 0))
                .count()
        };
        assert_eq!(admitted(origin(5, "overtakes topic"), "status"), 1_000);
        assert_eq!(admitted(origin(4, ""), "data"), 1_000);
        assert_eq!(admitted(origin(4, ""), "status"), 0);
    }

    #[test]
    fn a_repeat_is_never_refused_and_fences_what_was_sent_before_it() {
        let mut fences = Fences::default();
        let mut admit = |origin, topic, version| {
            let message = retained(origin, topic);
            fences.admit_message(&Arrival { version, ..message }, 0)
        };
        let repeat = origin(4, "overtakes topic repeat");
        assert!(admit(repeat, "a", 20));
        assert!(!admit(origin(4, ""), "a", 19) && !admit(origin(3, ""), "a", 0));
        assert!(admit(origin(4, ""), "a", 21), "its connection may go on");
        assert!(admit(origin(4, ""), "b", 19) && admit(origin(4, "early"), "a", 19));
        assert!(admit(origin(5, "overtakes"), "a", 30) && admit(repeat, "a", 10));
    }

    #[test]
    fn a_will_fences_only_the_retained_messages_of_its_connection_and_topic() {
        let mut fences = Fences::default();
        let mut admit = |origin, topic: Option<&str>| {
            let message = topic.map_or(plain(origin, "t"), |topic| retained(origin, topic));
            fences.admit_message(&message, 0)
        };
        assert!(admit(origin(4, "will"), Some("t")) && admit(origin(2, "will"), Some("t")));
        assert!(!admit(origin(4, ""), Some("t")));
        assert!(admit(origin(4, ""), Some("other")) && admit(origin(4, ""), None));
        assert!(admit(origin(4, "early"), Some("t")));
        assert!(admit(origin(5, "overtakes"), Some("t")));
        assert!(admit(origin(4, "will"), Some("t")));
    }

    #[test]
    fn only_an_early_message_overtakes_an_early_message() {
        let mut fences = Fences::default();
        let mut admit = |origin| fences.admit_message(&plain(origin, "t"), 0);
        assert!(admit(origin(5, "overtakes")) && admit(origin(5, "early overtakes")));
        assert!(admit(origin(4, "early")));
        assert!(admit(origin(6, "early overtakes waited")));
        assert!(!admit(origin(5, "early")) && !admit(origin(5, "")));
    }
}

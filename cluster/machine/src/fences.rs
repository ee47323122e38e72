//! Keeps a publisher's messages in order after it moves to another node. The previous node may still forward old messages. They
//! are rejected, because they would follow newer ones. Pure. Used in replicated state and in each node's local state.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotte_mqtt::cow_map::CowMap;
use flotte_proto::{FenceRecord, Origin};
use twox_hash::XxHash3_64;

/// How long a fence lasts after its last renewal. By then the previous node has sent everything or is known to be gone.
pub const FENCED_MS: u64 = 60_000;
/// The most fences that one message frees. After the death of a node, the fences of all its clients end at about the same time.
const FREED_MAX: usize = 100;
/// These follow the client id in the keys of its other fences. No client id contains a 0.
const EARLY: &[u8] = b"\0e";
const WILL: &[u8] = b"\0w";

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
    epoch: u64,
    until_ms: u64,
}

impl Fences {
    /// Returns `false` if a message arrives too late. `retained` is its topic, if it is retained or a will.
    pub fn admit_message(
        &mut self,
        publisher: &[u8],
        origin: Origin,
        retained: Option<&[u8]>,
        now_ms: u64,
    ) -> bool {
        self.admit_origin(publisher, origin, now_ms)
            && retained.is_none_or(|topic| self.admit_retained(publisher, origin, topic, now_ms))
    }

    /// Returns `false` if a newer connection has overtaken the message. Nobody would repeat a will, so it always passes.
    pub fn admit_origin(&mut self, publisher: &[u8], origin: Origin, now_ms: u64) -> bool {
        if origin.will || self.is_empty() && !origin.overtakes {
            return true;
        }
        let is_in_time = self.admit(publisher, origin.epoch, origin.overtakes, now_ms);
        if !origin.early {
            return is_in_time;
        }
        let key = [publisher, EARLY].concat();
        self.admit(&key, origin.epoch, origin.overtakes_early, now_ms)
    }

    /// Returns `false` if a retained message would follow the will of its connection on the same topic.
    pub fn admit_retained(
        &mut self,
        publisher: &[u8],
        origin: Origin,
        topic: &[u8],
        now_ms: u64,
    ) -> bool {
        if origin.early || self.is_empty() && !origin.will {
            return true;
        }
        let key = will_key(publisher, topic);
        let epoch = origin.epoch.saturating_add(origin.will.into());
        self.admit(&key, epoch, origin.will, now_ms) || origin.will
    }

    /// Returns `false` if a message is from a previous connection of the publisher and arrives too late. `overtakes` means that
    /// messages of previous connections may still follow this message. It sets or renews the fence.
    pub fn admit(&mut self, publisher: &[u8], epoch: u64, overtakes: bool, now_ms: u64) -> bool {
        if self.publishers.is_empty() && !overtakes {
            return true;
        }
        self.now_ms = now_ms;
        self.free_some();
        if self.is_fenced(publisher, epoch, now_ms) {
            return false;
        }
        if overtakes {
            let until_ms = now_ms + FENCED_MS;
            self.set(publisher, Fence { epoch, until_ms });
        }
        true
    }

    /// Tells whether [`Fences::admit_message`] would refuse a retained message. It sets no fence.
    pub fn would_refuse(
        &self,
        publisher: &[u8],
        origin: Origin,
        topic: &[u8],
        now_ms: u64,
    ) -> bool {
        let is_fenced = |key: &[u8]| self.is_fenced(key, origin.epoch, now_ms);
        if origin.will || self.is_empty() {
            false
        } else if origin.early {
            is_fenced(&[publisher, EARLY].concat())
        } else {
            is_fenced(publisher) || is_fenced(&will_key(publisher, topic))
        }
    }

    fn is_fenced(&self, key: &[u8], epoch: u64, now_ms: u64) -> bool {
        let known = self.publishers.get(key);
        known.is_some_and(|fence| epoch < fence.epoch && now_ms < fence.until_ms)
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
        let (epoch, until_ms) = (record.epoch, record.until_ms);
        self.set(&record.publisher, Fence { epoch, until_ms });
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

    fn free_some(&mut self) {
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

fn will_key(publisher: &[u8], topic: &[u8]) -> Vec<u8> {
    [publisher, WILL, &XxHash3_64::oneshot(topic).to_be_bytes()].concat()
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
        let origin = |epoch, bits: u8| Origin {
            epoch,
            overtakes: bits & 1 > 0,
            will: bits & 2 > 0,
            early: bits & 4 > 0,
            overtakes_early: bits & 8 > 0,
        };
        let mut refused = 0;
        for (first, then) in (0..=u8::MAX).map(|both| (both >> 4, both & 15)) {
            for (epoch, topic) in [(3, b"a"), (4, b"a"), (4, b"b"), (5, b"a")] {
                let (mut fences, then) = (Fences::default(), origin(epoch, then));
                fences.admit_message(b"p", origin(4, first), Some(b"a"), 0);
                let is_refused = fences.would_refuse(b"p", then, topic, 1);
                assert_eq!(
                    is_refused,
                    !fences.admit_message(b"p", then, Some(topic), 1)
                );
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
        }
    }

    #[test]
    fn a_will_fences_only_the_retained_messages_of_its_connection_and_topic() {
        let mut fences = Fences::default();
        let mut admit = |origin, topic: Option<&str>| {
            fences.admit_message(b"p", origin, topic.map(str::as_bytes), 0)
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
        let mut admit = |origin| fences.admit_message(b"p", origin, None, 0);
        assert!(admit(origin(5, "overtakes")) && admit(origin(5, "early overtakes")));
        assert!(admit(origin(4, "early")));
        assert!(admit(origin(6, "early overtakes waited")));
        assert!(!admit(origin(5, "early")) && !admit(origin(5, "")));
    }
}

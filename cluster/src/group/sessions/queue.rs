//! What waits for one client: copies by sequence number, from the first that is not settled. A packet id is its sequence in another form,
//! so whoever sends the queue next uses the same ids.
//!
//! What the owner may have sent is never removed, nor does its number change: the client may be half through with it. That is what lies
//! within `reach` of the first copy while the client is connected, and what a former connection may have been sent.

use std::collections::VecDeque;
use std::sync::Arc;

use flotte_proto::{Fate, Overflow, QueueLimits};
use smallvec::SmallVec;

use super::counts::{Counts, Dropped};
use super::message::Stored;

/// Between two looks for what expired, in state time.
const EXPIRY_PAUSE_MS: u64 = 1_000;
/// A look is linear. So in a queue that is not full, what expired waits this much longer for each copy.
const EXPIRY_SLACK_MS: u64 = 5;
/// Capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 4;

/// One copy of a message for one client.
#[derive(Debug, Clone)]
pub(super) struct Copy {
    /// None once the client has it, or it is settled.
    pub message: Option<Arc<Stored>>,
    pub ids: Ids,
    pub qos: u8,
    pub retain: bool,
    pub stage: Stage,
}

/// How far a copy is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The client has not acknowledged it.
    Waiting,
    /// QoS 2: the client has it, and PUBREL is due.
    Received,
    /// Settled, behind one that is not.
    Done,
}

/// Identifiers of the subscriptions that a copy is for. Most have none or one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Ids {
    #[default]
    None,
    One(u32),
    Many(Box<[u32]>),
}

impl Ids {
    pub fn new(ids: &[u32]) -> Self {
        match ids {
            [] => Ids::None,
            [id] => Ids::One(*id),
            _ => Ids::Many(ids.into()),
        }
    }

    pub fn as_slice(&self) -> &[u32] {
        match self {
            Ids::None => &[],
            Ids::One(id) => std::slice::from_ref(id),
            Ids::Many(ids) => ids,
        }
    }
}

/// A copy as its owner sends it.
#[derive(Debug, Clone)]
pub struct KeptCopy {
    /// Its place in the queue.
    pub sequence: u64,
    /// None = the client has it: PUBREL is due.
    pub message: Option<Arc<Stored>>,
    /// The lower of the publisher's and the subscription's.
    pub qos: u8,
    /// The RETAIN flag to send.
    pub retain: bool,
    /// Of the subscriptions that it is for.
    pub subscription_ids: SmallVec<[u32; 1]>,
    /// A former connection may have been sent it.
    pub is_repeated: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Queue {
    /// The first is never done.
    copies: VecDeque<Copy>,
    /// Sequence of the first copy, or of the next one where there is none.
    first: u64,
    /// What is before it may have been sent on former connections.
    sent_end: u64,
    /// Copies that are not done.
    undone: u32,
    bytes: u64,
    /// None that was never sent expires before this, or it is not looked for before.
    expires_from_ms: u64,
}

impl Queue {
    /// Copies that are not settled.
    pub fn len(&self) -> u32 {
        self.undone
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn first(&self) -> u64 {
        self.first
    }

    pub fn sent_end(&self) -> u64 {
        self.sent_end
    }

    /// Copies that former connections may have been sent, and that are not settled.
    pub fn sent_len(&self) -> u64 {
        let sent = self.copies.iter().take(self.sent_places());
        sent.filter(|copy| copy.stage != Stage::Done).count() as u64
    }

    fn sent_places(&self) -> usize {
        self.sent_end.saturating_sub(self.first) as usize
    }

    /// When to look for what expired. It decides what is dropped, so all replicas have to have the same.
    pub fn expires_from_ms(&self) -> u64 {
        self.expires_from_ms
    }

    /// One past the last sequence.
    pub fn end(&self) -> u64 {
        self.first + self.copies.len() as u64
    }

    pub fn copies(&self) -> &VecDeque<Copy> {
        &self.copies
    }

    /// One past what the owner of a connected client may send.
    pub fn reach(&self, limits: &QueueLimits) -> u64 {
        self.sent_end.max(self.first + u64::from(limits.reach))
    }

    /// One that is not settled and gone.
    pub fn copy(&self, sequence: u64) -> Option<&Copy> {
        let at = sequence.checked_sub(self.first)?;
        self.copies.get(at as usize)
    }

    /// Whether a copy from this sequence on may be a retained message of this topic that came live. Those that the client has do not say
    /// any more what they were.
    pub fn may_update(&self, topic: &[u8], from: u64) -> bool {
        let updates =
            |message: &Arc<Stored>| message.retain_index() != 0 && message.topic() == topic;
        from.checked_sub(self.first).is_none_or(|at| {
            let mut copies = self.copies.iter().skip(at as usize);
            copies.any(|copy| copy.message.as_ref().is_none_or(updates))
        })
    }

    /// What is before this sequence may have been sent, from now on.
    pub fn note_sent(&mut self, end: u64) {
        self.sent_end = self.sent_end.max(end.min(self.end()));
    }

    /// Puts a copy in, or drops it or others by the limits. Says whether it is in.
    pub fn push(
        &mut self,
        copy: Copy,
        (limits, is_connected): (&QueueLimits, bool),
        now_ms: u64,
        counts: &mut Counts,
    ) -> bool {
        counts.accepted += 1;
        let Some(message) = &copy.message else {
            return false;
        };
        let kept = match is_connected {
            true => self.reach(limits),
            false => self.sent_end,
        };
        let bytes = message.held_bytes();
        if !self.make_room(bytes, (limits, kept), now_ms, counts) {
            counts.drop(Dropped::QueueFull, 1);
            return false;
        }
        if self.copies.is_empty() {
            self.expires_from_ms = u64::MAX;
        }
        if message.expires_at_ms() != 0 {
            self.expires_from_ms = self.expires_from_ms.min(message.expires_at_ms());
        }
        self.bytes += bytes;
        self.undone += 1;
        self.copies.push_back(copy);
        true
    }

    /// One that would be alone is always taken; one larger than the limit also beside others up to half of it.
    fn make_room(
        &mut self,
        bytes: u64,
        (limits, kept): (&QueueLimits, u64),
        now_ms: u64,
        counts: &mut Counts,
    ) -> bool {
        if !self.is_full_for(bytes, limits) {
            return true;
        }
        counts.expired += self.drop_expired(now_ms, kept);
        while self.is_full_for(bytes, limits) {
            let may_drop = limits.overflow() == Overflow::DropOld && bytes <= limits.bytes;
            if !may_drop || !self.drop_oldest(kept) {
                return self.undone == 0;
            }
            counts.drop(Dropped::QueueFull, 1);
        }
        true
    }

    /// Whether a message of this size gets in, drops none, and leaves half of the places to others.
    pub fn has_room(&self, bytes: u64, limits: &QueueLimits) -> bool {
        let is_short = self.undone < limits.messages.div_ceil(2);
        self.undone == 0 || is_short && !self.is_full_for(bytes, limits)
    }

    fn is_full_for(&self, bytes: u64, limits: &QueueLimits) -> bool {
        let counted = match bytes > limits.bytes {
            true => limits.bytes.div_ceil(2),
            false => bytes,
        };
        self.undone >= limits.messages || self.bytes + counted > limits.bytes
    }

    /// Removes the oldest copy that was never sent; those behind it move up. Says whether there was one.
    fn drop_oldest(&mut self, kept: u64) -> bool {
        let at = kept.saturating_sub(self.first) as usize;
        let Some(copy) = self.copies.remove(at) else {
            return false;
        };
        self.undone -= 1;
        self.bytes -= bytes_of(&copy);
        true
    }

    /// Whether it is time to look for what expired, though the queue is not full.
    pub fn may_hold_expired(&self, now_ms: u64) -> bool {
        let slack_ms = EXPIRY_SLACK_MS * u64::from(self.undone);
        let has_unsent = self.sent_end.max(self.first) < self.end();
        has_unsent && self.expires_from_ms.saturating_add(slack_ms) <= now_ms
    }

    /// Removes those that expired and were never sent, and says how many. Linear, but only when there may be some and the last look was
    /// a while ago.
    pub fn drop_expired(&mut self, now_ms: u64, kept: u64) -> u64 {
        if now_ms < self.expires_from_ms {
            return 0;
        }
        let at = (kept.saturating_sub(self.first) as usize).min(self.copies.len());
        let unsent = self.copies.split_off(at);
        // Those within reach may turn out unsent when the connection ends.
        let reached = self.copies.iter().skip(self.sent_places());
        let ends = reached.filter_map(|copy| Some(copy.message.as_ref()?.expires_at_ms()));
        let mut next = ends.filter(|end| *end != 0).min().unwrap_or(u64::MAX);
        let mut expired = 0;
        for copy in unsent {
            match &copy.message {
                Some(message) if message.is_expired(now_ms) => {
                    expired += 1;
                    self.undone -= 1;
                    self.bytes -= message.held_bytes();
                    continue;
                }
                Some(message) if message.expires_at_ms() != 0 => {
                    next = next.min(message.expires_at_ms());
                }
                _ => {}
            }
            self.copies.push_back(copy);
        }
        self.copies.shrink_to(2 * self.copies.len());
        self.expires_from_ms = next.max(now_ms + EXPIRY_PAUSE_MS);
        expired
    }

    /// The owner says what became of some copies. What is settled already stays so.
    pub fn settle(&mut self, first: u64, count: u32, fate: Fate, counts: &mut Counts) {
        let end = (first.saturating_add(u64::from(count))).min(self.end());
        for sequence in first.max(self.first)..end {
            let copy = &mut self.copies[(sequence - self.first) as usize];
            if copy.stage == Stage::Done {
                continue;
            }
            let bytes = copy
                .message
                .take()
                .map_or(0, |message| message.held_bytes());
            self.bytes -= bytes;
            copy.ids = Ids::None;
            if fate == Fate::Received {
                copy.stage = Stage::Received;
                continue;
            }
            copy.stage = Stage::Done;
            self.undone -= 1;
            counts.settle(fate);
        }
        while matches!(self.copies.front(), Some(copy) if copy.stage == Stage::Done) {
            self.copies.pop_front();
            self.first += 1;
        }
        if self.copies.is_empty() && self.copies.capacity() > IDLE_CAPACITY {
            self.copies = VecDeque::new();
        }
    }

    /// The connection is over. `sent_end`: what its owner says it has sent; else it may have sent all within its reach.
    pub fn disconnect(&mut self, sent_end: Option<u64>, limits: &QueueLimits) {
        let reach = self.reach(limits).min(self.end());
        let sent = sent_end.map_or(reach, |end| end.min(reach));
        self.sent_end = self.sent_end.max(sent);
    }

    /// Copies from a sequence on that the owner may send, as many as fit into `bytes`, and at least one.
    pub fn page(
        &self,
        from: u64,
        limits: &QueueLimits,
        (count, bytes): (usize, u64),
    ) -> Vec<KeptCopy> {
        let from = from.max(self.first);
        let end = self.reach(limits).min(self.end());
        let mut taken = 0;
        (from..end)
            .filter_map(|sequence| {
                let copy = &self.copies[(sequence - self.first) as usize];
                (copy.stage != Stage::Done).then_some((sequence, copy))
            })
            .take(count)
            .take_while(|(_, copy)| {
                let has_room = taken == 0 || taken < bytes;
                taken += bytes_of(copy);
                has_room
            })
            .map(|(sequence, copy)| KeptCopy {
                sequence,
                message: copy.message.clone(),
                qos: copy.qos,
                retain: copy.retain,
                subscription_ids: SmallVec::from_slice(copy.ids.as_slice()),
                is_repeated: sequence < self.sent_end,
            })
            .collect()
    }

    /// One that is taken back from a snapshot.
    pub fn restored(first: u64, sent_end: u64, expires_from_ms: u64) -> Self {
        Self {
            first,
            sent_end,
            expires_from_ms,
            ..Self::default()
        }
    }

    /// The next copy of it.
    pub fn restore(&mut self, copy: Copy) {
        self.bytes += bytes_of(&copy);
        self.undone += u32::from(copy.stage != Stage::Done);
        self.copies.push_back(copy);
    }

    /// Panics where its parts contradict each other. For tests.
    pub fn check_invariants(&self) {
        let undone = self.copies.iter().filter(|copy| copy.stage != Stage::Done);
        assert_eq!(undone.count(), self.undone as usize);
        assert_eq!(self.copies.iter().map(bytes_of).sum::<u64>(), self.bytes);
        assert!(
            self.copies
                .front()
                .is_none_or(|copy| copy.stage != Stage::Done)
        );
        for copy in &self.copies {
            assert_eq!(copy.message.is_some(), copy.stage == Stage::Waiting);
        }
    }
}

fn bytes_of(copy: &Copy) -> u64 {
    copy.message
        .as_ref()
        .map_or(0, |message| message.held_bytes())
}

#[cfg(test)]
mod tests {
    use flotte_proto::Publication;

    use super::*;

    fn copy(expiry_ms: Option<u64>) -> Copy {
        let message = Publication {
            expiry_ms,
            ..Publication::default()
        };
        Copy {
            message: Some(Arc::new(Stored::new(&message, 0))),
            ids: Ids::None,
            qos: 1,
            retain: false,
            stage: Stage::Waiting,
        }
    }

    /// The sequence of the log and nothing else decides what a full queue drops.
    #[test]
    fn a_queue_from_a_snapshot_drops_what_the_others_drop() {
        let limits = QueueLimits {
            messages: 3,
            bytes: 1 << 20,
            overflow: Overflow::DropOld.into(),
            ..QueueLimits::default()
        };
        let push = |queue: &mut Queue, copy, now_ms| {
            let mut counts = Counts::default();
            assert!(queue.push(copy, (&limits, false), now_ms, &mut counts));
            counts
        };
        let mut queue = Queue::default();
        for (expiry_ms, now_ms) in [(None, 0), (Some(10), 0), (Some(20), 0), (None, 10)] {
            push(&mut queue, copy(expiry_ms), now_ms);
        }
        let from = |expires_from_ms| {
            let mut restored = Queue::restored(queue.first(), queue.sent_end(), expires_from_ms);
            queue
                .copies()
                .iter()
                .cloned()
                .for_each(|copy| restored.restore(copy));
            restored
        };
        let (mut same, mut other) = (from(queue.expires_from_ms()), from(0));
        let dropped = push(&mut queue, copy(None), 20);
        assert_eq!(push(&mut same, copy(None), 20), dropped);
        assert_ne!(push(&mut other, copy(None), 20), dropped, "it matters");
    }
}

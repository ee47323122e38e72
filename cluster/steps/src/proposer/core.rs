//! Collects one node's commands for one group into numbered batches, and keeps each batch until its reply arrives.
//! Pure: `push`, `handle_*` are inputs, `poll_send` is the output. It reads no clock and does no IO.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_state::ledger::{BatchStream, WINDOW};
use flotte_cluster_state::meta::OLDER_COPY;
use flotte_cluster_types::id::NodeRef;
use flotte_proto::{Batch, BatchReply, batch_reply};

use super::Reply;

/// Pause before a batch without an answer is sent again.
const RETRY: Duration = Duration::from_millis(20);
/// Bounds of one batch.
const BATCH_COMMANDS_MAX: usize = 1_024;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Batches of messages are smaller, so that groups take turns in the node's budget.
const MESSAGE_BATCH_BYTES_MAX: usize = 128 << 10;
/// The window for messages and for small batches. Each entry costs work on every replica, and what waits shares the next entry.
pub const SMALL_WINDOW: usize = 2;
/// A batch with this many commands, or this many bytes, is worth an entry of its own.
const LARGE: Pending = Pending {
    commands: 256,
    bytes: 64 << 10,
};

/// A command with the ticket of its caller.
#[derive(Debug)]
pub struct Waiting<T> {
    pub command: Bytes,
    /// Gets the reply.
    pub ticket: T,
    /// Nobody is told that the command is stored. So its sync may be late.
    pub is_lazy: bool,
}

impl<T> Waiting<T> {
    /// A command that is not lazy.
    pub fn new(command: Bytes, ticket: T) -> Self {
        Self {
            command,
            ticket,
            is_lazy: false,
        }
    }
}

/// The number and size of pending commands.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Pending {
    pub commands: usize,
    /// Their encoded size.
    pub bytes: usize,
}

/// The outcome of a batch.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome<T> {
    /// The batch was applied. Holds the tickets that are due, with log index and reply. Tickets come in the order of their
    /// commands, so those of a batch wait for the replies to all earlier batches.
    Applied(Vec<(T, Reply)>),
    /// Nothing to report: the batch will be resent, or its reply was already handled.
    Nothing,
    /// The batch got no reply. Nothing is sent until the caller reports [`Core::handle_retry`], after this delay.
    Pause(Duration),
    /// This incarnation may no longer propose: it is Down or superseded.
    Stale,
    /// The group refuses this node.
    Refused(Refusal),
}

/// Why a group rejects the proposals of a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The node is rejected in its current state, for example because its version is too old.
    #[error("{0}")]
    Now(String),
    /// The node's id is banned permanently.
    #[error("{0}")]
    ForEver(String),
    /// The node runs on an older copy of its disk.
    #[error("{0}")]
    OlderCopy(String),
}

/// The proposer of one node for one group.
#[derive(Debug)]
pub struct Core<T> {
    node: NodeRef,
    stream: BatchStream,
    /// The size from which a batch may use the whole window.
    large: Pending,
    /// Multiplies the window for large batches of messages.
    scale: usize,
    /// Not yet in a batch; the owner bounds it.
    queue: VecDeque<Waiting<T>>,
    /// Sent or to be sent, in order of sequence; at most [`WINDOW`].
    in_flight: VecDeque<Flight<T>>,
    next_sequence: u64,
    is_paused: bool,
    /// Totals of `queue` and `in_flight`.
    pending: Pending,
}

#[derive(Debug)]
struct Flight<T> {
    sequence: u64,
    /// Total size of the commands.
    bytes: usize,
    commands: Vec<Bytes>,
    tickets: Vec<T>,
    sent: bool,
    /// All commands are lazy.
    is_lazy: bool,
    /// The log index and the replies, while an earlier batch has none.
    applied: Option<(u64, Vec<Bytes>)>,
}

impl<T> Core<T> {
    /// A proposer that has proposed nothing yet.
    pub fn new(node: NodeRef, stream: BatchStream) -> Self {
        Core {
            node,
            stream,
            large: LARGE,
            scale: 1,
            queue: VecDeque::new(),
            in_flight: VecDeque::new(),
            next_sequence: 1,
            is_paused: false,
            pending: Pending::default(),
        }
    }

    /// Lets the few commands of a simulation fill the whole window.
    #[cfg(test)]
    pub fn with_large_from(mut self, commands: usize) -> Self {
        self.large.commands = commands;
        self
    }

    /// Takes the factor of the node's [`Scale`](super::Scale).
    pub fn set_scale(&mut self, factor: usize) {
        self.scale = factor;
    }

    /// Queues a command. Commands keep their order.
    pub fn push(&mut self, waiting: Waiting<T>) {
        self.pending.commands += 1;
        self.pending.bytes += waiting.command.len();
        self.queue.push_back(waiting);
    }

    /// Handles the end of the call that carried a batch.
    pub fn handle_answer(&mut self, sequence: u64, reply: Option<BatchReply>) -> Outcome<T> {
        let Some(reply) = reply else {
            self.handle_lost(sequence);
            self.is_paused = true;
            return Outcome::Pause(RETRY);
        };
        self.handle_reply(sequence, reply)
    }

    pub fn handle_retry(&mut self) {
        self.is_paused = false;
    }

    fn handle_reply(&mut self, sequence: u64, reply: BatchReply) -> Outcome<T> {
        match reply.result {
            Some(batch_reply::Result::Replies(replies)) => {
                self.applied(sequence, reply.index, replies.replies)
            }
            Some(batch_reply::Result::Gap(last)) => {
                self.resend_after(last);
                Outcome::Nothing
            }
            Some(batch_reply::Result::Stale(_)) => Outcome::Stale,
            Some(batch_reply::Result::Refused(why)) => Outcome::Refused(Refusal::Now(why)),
            Some(batch_reply::Result::Banned(why)) if why.ends_with(OLDER_COPY) => {
                Outcome::Refused(Refusal::OlderCopy(why))
            }
            Some(batch_reply::Result::Banned(why)) => Outcome::Refused(Refusal::ForEver(why)),
            None => {
                self.handle_lost(sequence);
                Outcome::Nothing
            }
        }
    }

    /// Resends a batch that got no reply, and all later batches. This is safe, because duplicates get the stored reply.
    fn handle_lost(&mut self, sequence: u64) {
        self.resend_after(sequence.saturating_sub(1));
    }

    /// The next batch to be sent, if there is one.
    pub fn poll_send(&mut self) -> Option<Batch> {
        if self.is_paused {
            return None;
        }
        if let Some(flight) = self.in_flight.iter_mut().find(|flight| !flight.sent) {
            flight.sent = true;
            return Some(batch(self.node, self.stream, flight));
        }
        if self.queue.is_empty() || self.is_window_full() {
            return None;
        }
        let flight = self.gather();
        let batch = batch(self.node, self.stream, &flight);
        self.in_flight.push_back(flight);
        Some(batch)
    }

    /// Commands that are not answered yet.
    pub fn pending(&self) -> Pending {
        self.pending
    }

    /// The window is a range of sequences, not a count: the ledger must still hold the reply to the oldest batch in flight.
    fn is_window_full(&self) -> bool {
        let oldest = self
            .in_flight
            .front()
            .map_or(self.next_sequence, |flight| flight.sequence);
        let window = match self.stream {
            BatchStream::Usual if self.is_next_large() => WINDOW,
            BatchStream::Messages if self.is_next_large() => WINDOW.min(SMALL_WINDOW * self.scale),
            BatchStream::Usual | BatchStream::Messages => SMALL_WINDOW,
        };
        self.next_sequence - oldest >= window as u64
    }

    fn is_next_large(&self) -> bool {
        let sent: usize = self.in_flight.iter().map(|flight| flight.bytes).sum();
        self.queue.len() >= self.large.commands || self.pending.bytes - sent >= self.large.bytes
    }

    fn gather(&mut self) -> Flight<T> {
        let mut flight = Flight {
            sequence: self.next_sequence,
            bytes: 0,
            commands: Vec::new(),
            tickets: Vec::new(),
            sent: true,
            is_lazy: true,
            applied: None,
        };
        let bytes_max = match self.stream {
            BatchStream::Usual => BATCH_BYTES_MAX,
            BatchStream::Messages => MESSAGE_BATCH_BYTES_MAX,
        };
        while let Some(next) = self.queue.front() {
            let full = flight.commands.len() >= BATCH_COMMANDS_MAX
                || flight.bytes + next.command.len() > bytes_max;
            if full && !flight.commands.is_empty() {
                break;
            }
            flight.bytes += next.command.len();
            flight.is_lazy &= next.is_lazy;
            if let Some(Waiting {
                command, ticket, ..
            }) = self.queue.pop_front()
            {
                flight.commands.push(command);
                flight.tickets.push(ticket);
            }
        }
        self.next_sequence += 1;
        flight
    }

    fn applied(&mut self, sequence: u64, index: u64, replies: Vec<Bytes>) -> Outcome<T> {
        let mut flights = self.in_flight.iter_mut();
        let Some(flight) = flights.find(|flight| flight.sequence == sequence) else {
            return Outcome::Nothing;
        };
        debug_assert_eq!(
            flight.tickets.len(),
            replies.len(),
            "one reply for each command"
        );
        (flight.applied, flight.sent) = (Some((index, replies)), true);
        let mut due = Vec::new();
        while let Some(flight) = self.in_flight.pop_front_if(|one| one.applied.is_some()) {
            self.pending.commands -= flight.tickets.len();
            self.pending.bytes -= flight.bytes;
            let (index, replies) = flight.applied.unwrap_or_default();
            let replies = replies.into_iter().map(|reply| (index, reply));
            due.extend(flight.tickets.into_iter().zip(replies));
        }
        Outcome::Applied(due)
    }

    fn resend_after(&mut self, last: u64) {
        for flight in self
            .in_flight
            .iter_mut()
            .filter(|flight| flight.sequence > last && flight.applied.is_none())
        {
            flight.sent = false;
        }
    }
}

fn batch<T>(node: NodeRef, stream: BatchStream, flight: &Flight<T>) -> Batch {
    let commands = flight.commands.clone();
    Batch {
        node_id: node.node.0,
        incarnation: node.incarnation,
        sequence: flight.sequence,
        commands,
        messages: stream == BatchStream::Messages,
        lazy: flight.is_lazy,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_cluster_state::ledger::{Admission, Ledger};
    use flotte_cluster_types::id::NodeId;
    use flotte_proto::Replies;

    use super::*;

    const ME: NodeRef = NodeRef {
        node: NodeId(1),
        incarnation: 1,
    };

    fn core() -> Core<u32> {
        Core::new(ME, BatchStream::Usual).with_large_from(1)
    }

    fn push(core: &mut Core<u32>, ticket: u32) {
        core.push(Waiting::new(ticket.to_string().into(), ticket));
    }

    fn applied(batch: &Batch) -> BatchReply {
        let replies = Replies {
            replies: batch.commands.clone(),
        };
        BatchReply {
            index: 9,
            result: Some(batch_reply::Result::Replies(replies)),
        }
    }

    #[test]
    fn commands_that_wait_share_a_batch() {
        let mut core = core();
        push(&mut core, 1);
        let first = core.poll_send().unwrap();
        push(&mut core, 2);
        push(&mut core, 3);
        let second = core.poll_send().unwrap();
        assert_eq!(
            (first.sequence, second.sequence, second.commands.len()),
            (1, 2, 2)
        );
        let outcome = core.handle_reply(2, applied(&second));
        assert_eq!(outcome, Outcome::Applied(Vec::new()));
        let replies = [1, 2, 3].map(|one: u32| (one, (9, Bytes::from(one.to_string()))));
        let outcome = core.handle_reply(1, applied(&first));
        assert_eq!(outcome, Outcome::Applied(replies.into()));
    }

    #[test]
    fn a_gap_resends_all_after_it_in_order() {
        let mut core = core();
        for ticket in 1..=3 {
            push(&mut core, ticket);
            core.poll_send().unwrap();
        }
        core.handle_reply(
            3,
            BatchReply {
                index: 0,
                result: Some(batch_reply::Result::Gap(1)),
            },
        );
        let again: Vec<u64> = std::iter::from_fn(|| core.poll_send())
            .map(|b| b.sequence)
            .collect();
        assert_eq!(again, [2, 3]);
    }

    #[test]
    fn at_most_one_window_is_in_flight() {
        let mut core = core();
        for ticket in 0..20 {
            push(&mut core, ticket);
            core.poll_send();
        }
        assert_eq!(core.in_flight.len(), WINDOW);
        let (commands, bytes) = (20, 10 + 10 * 2);
        assert_eq!(core.pending(), Pending { commands, bytes });
    }

    #[test]
    fn a_third_batch_waits_until_it_is_large_or_the_first_is_answered() {
        let mut core = Core::new(ME, BatchStream::Usual);
        let mut sent = Vec::new();
        for ticket in 0..LARGE.commands as u32 + 3 {
            push(&mut core, ticket);
            sent.extend(core.poll_send());
        }
        let sizes = Vec::from_iter(sent.iter().map(|batch| batch.commands.len()));
        assert_eq!(sizes, [1, 1, LARGE.commands]);
        core.handle_reply(1, applied(&sent[0]));
        assert!(core.poll_send().is_none());
        core.handle_reply(2, applied(&sent[1]));
        assert_eq!(core.poll_send().unwrap().commands.len(), 1);
        let command = vec![0; LARGE.bytes].into();
        core.push(Waiting::new(command, 0));
        assert!(core.poll_send().is_some());
    }

    #[test]
    fn the_scale_widens_the_window_only_for_large_batches_of_messages() {
        let in_flight = |(factor, bytes): (usize, usize)| {
            let mut core = Core::new(ME, BatchStream::Messages);
            core.set_scale(factor);
            for ticket in 0..20 {
                core.push(Waiting::new(vec![0; bytes].into(), ticket));
                core.poll_send();
            }
            core.in_flight.len()
        };
        assert_eq!(
            [(1, LARGE.bytes), (3, LARGE.bytes), (9, LARGE.bytes), (3, 1)].map(in_flight),
            [2, 6, WINDOW, 2]
        );
    }

    #[test]
    fn a_batch_is_bounded_by_count_and_size() {
        let mut core = core();
        for ticket in 0..3_000 {
            push(&mut core, ticket);
        }
        assert_eq!(core.poll_send().unwrap().commands.len(), BATCH_COMMANDS_MAX);
        let mut core = super::tests::core();
        for ticket in 0..3 {
            core.push(Waiting::new(vec![0; BATCH_BYTES_MAX - 1].into(), ticket));
        }
        assert_eq!(core.poll_send().unwrap().commands.len(), 1);
    }

    proptest::proptest! {
        /// Every command is applied and answered once and in order, even if batches are lost, duplicated or reordered.
        #[test]
        fn each_command_is_applied_once_in_order(fates in proptest::collection::vec(0_u8..5, 1..200)) {
            let (mut core, mut ledger, mut log, mut answered) = (core(), Ledger::default(), Vec::new(), Vec::new());
            let (mut network, mut fates) = (VecDeque::new(), fates.into_iter());
            for ticket in 0..40 {
                push(&mut core, ticket);
                network.extend(core.poll_send());
            }
            for round in 0..10_000 {
                while let Some(batch) = core.poll_send() {
                    network.push_back(batch);
                }
                let fate = fates.next().unwrap_or(0);
                let Some(batch) = (if fate == 3 { network.pop_back() } else { network.pop_front() }) else { break };
                if fate == 1 {
                    core.handle_lost(batch.sequence);
                    continue;
                }
                let reply = match ledger.admit(ME, BatchStream::Usual, batch.sequence) {
                    Admission::Take => {
                        log.extend(batch.commands.iter().cloned());
                        let reply = applied(&batch);
                        ledger.record(ME, BatchStream::Usual, batch.sequence, prost::Message::encode_to_vec(&reply).into());
                        reply
                    }
                    Admission::Repeat(reply) => prost::Message::decode(reply).unwrap(),
                    Admission::Gap(last) => BatchReply { index: 0, result: Some(batch_reply::Result::Gap(last)) },
                    Admission::Stale => unreachable!(),
                };
                if fate == 2 {
                    core.handle_lost(batch.sequence);
                } else if let Outcome::Applied(tickets) = core.handle_reply(batch.sequence, reply) {
                    answered.extend(tickets.into_iter().map(|(ticket, _)| ticket));
                }
                assert!(round < 9_999, "it never ends");
            }
            assert_eq!(core.pending(), Pending::default());
            let expected: Vec<Bytes> = (0..40).map(|t: u32| Bytes::from(t.to_string())).collect();
            assert_eq!(log, expected);
            assert_eq!(answered, (0..40).collect::<Vec<_>>());
        }
    }
}

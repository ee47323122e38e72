//! Replicated record of the batches that each node has proposed to a group. It ensures that a retried batch is not lost,
//! duplicated or reordered. Pure; part of every group's state machine.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_proto::session_command::Command;
use flotte_proto::{Batch, BatchReply, ProposerRecord, batch_reply};
use prost::Message;

use crate::entries::InvalidCommand;

/// Maximum number of batches in flight per proposer. The same number of replies is stored for retries.
pub const WINDOW: usize = 8;

/// A stream of batches from one node. Each stream has its own sequence numbers, so streams do not block each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum BatchStream {
    /// All commands other than messages.
    #[default]
    Usual,
    /// Messages for the durable sessions of a group.
    Messages,
}

impl BatchStream {
    /// The stream that a batch belongs to.
    pub fn of(batch: &Batch) -> BatchStream {
        match batch.messages {
            true => BatchStream::Messages,
            false => BatchStream::Usual,
        }
    }

    /// The stream on which a session command is proposed.
    pub fn of_command(command: &Command) -> BatchStream {
        match command {
            Command::Enqueue(_)
            | Command::StorePublish(_)
            | Command::Part(_)
            | Command::DeviceRetain(_)
            | Command::Adopt(_)
            | Command::Restore(_) => BatchStream::Messages,
            _ => BatchStream::Usual,
        }
    }
}

/// How to handle a batch.
#[derive(Debug, PartialEq, Eq)]
pub enum Admission {
    /// The batch is next in sequence: apply it, then [`Ledger::record`] its reply.
    Take,
    /// The batch was already applied. Holds the stored reply.
    Repeat(Bytes),
    /// An earlier batch is missing. Holds the last accepted sequence number.
    Gap(u64),
    /// A newer incarnation of the node is current, or this one is Down.
    Stale,
}

/// Sequences and replies of all nodes that propose to one group.
#[derive(Debug, Default, Clone)]
pub struct Ledger {
    streams: BTreeMap<(NodeId, BatchStream), Slot>,
}

#[derive(Debug, Default, Clone)]
struct Slot {
    incarnation: u64,
    last: u64,
    /// Replies of the sequences up to `last`, oldest first; at most [`WINDOW`].
    replies: VecDeque<Bytes>,
}

impl Ledger {
    /// Classifies a batch. Sequence 1 of a higher incarnation is always accepted. Recording it makes that incarnation current.
    pub fn admit(&self, from: NodeRef, stream: BatchStream, sequence: u64) -> Admission {
        let incarnation = from.incarnation;
        let of_node = (from.node, BatchStream::Usual)..=(from.node, BatchStream::Messages);
        let mut slots = self.streams.range(of_node).map(|(_, slot)| slot);
        if slots.any(|slot| incarnation < slot.incarnation) {
            return Admission::Stale;
        }
        let Some(slot) = self.streams.get(&(from.node, stream)) else {
            return if sequence == 1 {
                Admission::Take
            } else {
                Admission::Gap(0)
            };
        };
        let last = if incarnation > slot.incarnation {
            0
        } else {
            slot.last
        };
        if sequence == last + 1 {
            return Admission::Take;
        }
        if sequence > last + 1 {
            return Admission::Gap(last);
        }
        let behind = usize::try_from(last - sequence).unwrap_or(usize::MAX);
        match slot
            .replies
            .len()
            .checked_sub(behind + 1)
            .and_then(|at| slot.replies.get(at))
        {
            Some(reply) => Admission::Repeat(reply.clone()),
            // The proposer has already received this reply, because it never has more than one window in flight.
            None => Admission::Gap(last),
        }
    }

    /// Admits the next batch of a proposer and decodes its commands with `read`. For any other batch, returns the reply. The
    /// reason for a void batch is added to `void`.
    pub fn open<C>(
        &self,
        batch: &Batch,
        index: u64,
        read: impl Fn(Bytes) -> Result<C, InvalidCommand>,
        void: &mut Vec<String>,
    ) -> Result<Vec<C>, BatchReply> {
        let from = NodeRef::new(batch.node_id, batch.incarnation);
        // Commands are large, so a list that grows would copy much.
        let mut commands = Vec::with_capacity(batch.commands.len());
        let result = match self.admit(from, BatchStream::of(batch), batch.sequence) {
            // Decoding cannot fail, because a replica encoded the reply.
            Admission::Repeat(reply) => return Err(BatchReply::decode(reply).unwrap_or_default()),
            Admission::Gap(last) => batch_reply::Result::Gap(last),
            Admission::Stale => batch_reply::Result::Stale(true),
            Admission::Take => match batch
                .commands
                .iter()
                .try_for_each(|one| read(one.clone()).map(|one| commands.push(one)))
            {
                Ok(()) => return Ok(commands),
                Err(why) => {
                    void.push(format!("of node {}: {why}", from.node));
                    batch_reply::Result::Refused(why.to_string())
                }
            },
        };
        Err(reply_at(index, result))
    }

    /// The newest incarnation of `node` that has proposed a batch, or 0 if there is none.
    pub fn incarnation_of(&self, node: NodeId) -> u64 {
        let of_node = (node, BatchStream::Usual)..=(node, BatchStream::Messages);
        let starts = self
            .streams
            .range(of_node)
            .map(|(_, slot)| slot.incarnation);
        starts.max().unwrap_or(0)
    }

    /// Stores the reply of a batch that was admitted with [`Admission::Take`].
    pub fn record(&mut self, from: NodeRef, stream: BatchStream, sequence: u64, reply: Bytes) {
        let slot = self.streams.entry((from.node, stream)).or_default();
        if from.incarnation > slot.incarnation {
            *slot = Slot {
                incarnation: from.incarnation,
                ..Slot::default()
            };
        }
        assert_eq!(slot.last + 1, sequence, "only the next batch is recorded");
        slot.last = sequence;
        slot.replies.push_back(reply);
        if slot.replies.len() > WINDOW {
            slot.replies.pop_front();
        }
    }

    /// Removes the state of a node that has left permanently.
    pub fn forget(&mut self, node: NodeId) {
        self.streams.retain(|(known, _), _| *known != node);
    }

    /// One record for each stream of a node, for a snapshot.
    pub fn records(&self) -> impl Iterator<Item = ProposerRecord> + '_ {
        self.streams
            .iter()
            .map(|((node, stream), slot)| ProposerRecord {
                node_id: node.0,
                messages: *stream == BatchStream::Messages,
                incarnation: slot.incarnation,
                last: slot.last,
                replies: slot.replies.iter().cloned().collect(),
            })
    }

    pub fn restore(&mut self, record: ProposerRecord) {
        let slot = Slot {
            incarnation: record.incarnation,
            last: record.last,
            replies: record.replies.into(),
        };
        let stream = match record.messages {
            true => BatchStream::Messages,
            false => BatchStream::Usual,
        };
        self.streams.insert((NodeId(record.node_id), stream), slot);
    }
}

/// The reply to a batch in the entry with this index. Index 0 means that the batch did not enter the log.
pub fn reply_at(index: u64, result: batch_reply::Result) -> BatchReply {
    let result = Some(result);
    BatchReply { index, result }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(incarnation: u64) -> NodeRef {
        NodeRef {
            node: NodeId(7),
            incarnation,
        }
    }

    fn taken(ledger: &mut Ledger, incarnation: u64, sequence: u64) {
        assert_eq!(
            ledger.admit(start(incarnation), BatchStream::Usual, sequence),
            Admission::Take
        );
        let reply = Bytes::from(sequence.to_string());
        ledger.record(start(incarnation), BatchStream::Usual, sequence, reply);
    }

    #[test]
    fn a_repeat_gets_the_stored_reply() {
        let mut ledger = Ledger::default();
        for sequence in 1..=3 {
            taken(&mut ledger, 1, sequence);
        }
        assert_eq!(
            ledger.admit(start(1), BatchStream::Usual, 2),
            Admission::Repeat(Bytes::from("2"))
        );
        assert_eq!(
            ledger.admit(start(1), BatchStream::Usual, 3),
            Admission::Repeat(Bytes::from("3"))
        );
    }

    #[test]
    fn a_batch_after_a_lost_one_is_a_gap() {
        let mut ledger = Ledger::default();
        assert_eq!(
            ledger.admit(start(1), BatchStream::Usual, 2),
            Admission::Gap(0)
        );
        taken(&mut ledger, 1, 1);
        assert_eq!(
            ledger.admit(start(1), BatchStream::Usual, 3),
            Admission::Gap(1)
        );
    }

    #[test]
    fn a_newer_incarnation_starts_over_and_fences_the_older() {
        let mut ledger = Ledger::default();
        taken(&mut ledger, 1, 1);
        taken(&mut ledger, 1, 2);
        assert_eq!(
            ledger.admit(start(2), BatchStream::Usual, 2),
            Admission::Gap(0),
            "the new one has to begin with 1"
        );
        taken(&mut ledger, 2, 1);
        assert_eq!(
            ledger.admit(start(1), BatchStream::Usual, 3),
            Admission::Stale
        );
        assert_eq!(
            ledger.admit(start(2), BatchStream::Usual, 2),
            Admission::Take
        );
    }

    #[test]
    fn lines_do_not_wait_for_each_other_and_end_together() {
        let mut ledger = Ledger::default();
        taken(&mut ledger, 1, 1);
        let messages =
            |incarnation, sequence| (start(incarnation), BatchStream::Messages, sequence);
        let admit =
            |ledger: &Ledger, (from, stream, sequence)| ledger.admit(from, stream, sequence);
        assert_eq!(admit(&ledger, messages(1, 2)), Admission::Gap(0));
        assert_eq!(admit(&ledger, messages(1, 1)), Admission::Take);
        ledger.record(start(1), BatchStream::Messages, 1, Bytes::new());
        taken(&mut ledger, 1, 2);
        taken(&mut ledger, 2, 1);
        assert_eq!(admit(&ledger, messages(1, 2)), Admission::Stale);
        assert_eq!(admit(&ledger, messages(2, 1)), Admission::Take);
        ledger.forget(NodeId(7));
        assert_eq!(ledger.records().count(), 0);
    }

    #[test]
    fn only_a_window_of_replies_is_kept_and_survives_a_snapshot() {
        let mut ledger = Ledger::default();
        for sequence in 1..=20 {
            taken(&mut ledger, 1, sequence);
        }
        let mut restored = Ledger::default();
        for record in ledger.records() {
            assert_eq!(record.replies.len(), WINDOW);
            restored.restore(record);
        }
        assert_eq!(
            restored.admit(start(1), BatchStream::Usual, 13),
            Admission::Repeat(Bytes::from("13"))
        );
        assert_eq!(
            restored.admit(start(1), BatchStream::Usual, 12),
            Admission::Gap(20)
        );
        assert_eq!(
            restored.admit(start(1), BatchStream::Usual, 21),
            Admission::Take
        );
    }
}

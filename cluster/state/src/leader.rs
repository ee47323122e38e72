//! The leader's decisions about proposals: which batches may enter the log, how they share an entry, and what each proposer is
//! answered. No IO except for logging.

use bytes::Bytes;
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::replica::{self, ProposeError};
use flotte_proto::batch_reply::Result as Reply;
use flotte_proto::propose_response::Result as Response;
use flotte_proto::{
    Batch, BatchReply, Comparison, EntryReply, GroupEntry, ProposeResponse, SpillRule,
};
use metrics::counter;
use prost::Message;
use tracing::warn;

use crate::entries::InvalidCommand;
use crate::ledger::reply_at;
use crate::meta::MetaState;
use crate::{group, meta};

/// Commands per entry. Limited because a replica does nothing else while it applies an entry. The last batch may exceed it.
const ENTRY_COMMANDS_MAX: usize = 2_048;
/// The same limit in bytes.
const ENTRY_BYTES_MAX: usize = 2 << 20;
/// The largest batch that still fits into an entry after other batches. The other fields of an entry take less than 1 KiB.
const BATCH_BYTES_MAX: usize = replica::ENTRY_BYTES_MAX - ENTRY_BYTES_MAX - 1_024;

/// The check of a batch before it enters the log. It has two steps, so that the meta state is not locked during decoding.
pub struct Screening {
    group: GroupId,
    level: FeatureLevel,
    refusal: Option<Reply>,
}

impl Screening {
    /// Checks whether the sender is gone or banned. A session group has only its ledger and does not know which nodes are Up.
    /// Without this check, a retry from a node that was away could take over clients that have moved since. A gone incarnation
    /// never returns, so the rejection is correct on any replica.
    pub fn new(group: GroupId, batch: &Batch, meta: &MetaState) -> Self {
        let from = NodeRef::new(batch.node_id, batch.incarnation);
        Screening {
            group,
            level: meta.feature_level(),
            refusal: match group {
                // The meta group checks all other cases itself, at the log index of the batch.
                GroupId::META => meta.ban(from.node),
                _ => meta.is_gone(from).then_some(Reply::Stale(true)),
            },
        }
    }

    /// Accepts the batch if all replicas can apply it, or returns the response. `stored` is the reply if the batch was applied
    /// already. `Err(None)` makes the proposer retry: this replica has not reached the proposer's feature level yet.
    pub fn finish(
        self,
        batch: &Batch,
        stored: Option<BatchReply>,
    ) -> Result<(), Option<ProposeResponse>> {
        if let Some(reply) = self.refusal.map(|why| reply_at(0, why)).or(stored) {
            return Err(Some(response(reply)));
        }
        match check(self.group, batch, self.level) {
            Ok(()) => Ok(()),
            Err(InvalidCommand::Early(_)) => Err(None),
            Err(InvalidCommand::Void(why)) => {
                let (group, node) = (self.group.to_string(), NodeId(batch.node_id));
                counter!("flotte_raft_proposals_total", "group" => group, "result" => "unfit")
                    .increment(1);
                warn!(%node, why, "refused an invalid proposal");
                Err(Some(response(reply_at(0, Reply::Refused(why)))))
            }
        }
    }
}

/// Checks that all replicas can apply the batch in an entry of this level.
pub fn check(id: GroupId, batch: &Batch, level: FeatureLevel) -> Result<(), InvalidCommand> {
    let (bytes, mut commands) = (size(batch), batch.commands.iter().cloned());
    match id {
        _ if bytes > BATCH_BYTES_MAX => Err(InvalidCommand::Void(format!(
            "a batch of {bytes} bytes, and no entry takes more than {BATCH_BYTES_MAX}"
        ))),
        GroupId::META => commands.try_for_each(|one| meta::read_command(one, level).map(drop)),
        _ => commands.try_for_each(|one| group::read_command(one, level).map(drop)),
    }
}

/// The next log entry, while batches are added to it.
#[derive(Default)]
pub struct Draft {
    entry: GroupEntry,
    bytes: usize,
    pub commands: usize,
    lazy_batches: usize,
}

impl Draft {
    pub fn push(&mut self, mut batch: Batch) {
        self.lazy_batches += usize::from(std::mem::take(&mut batch.lazy));
        self.bytes += size(&batch);
        self.commands += batch.commands.len();
        self.entry.batches.push(batch);
    }

    /// Lets the entry ask for digests, or name one. An entry holds only the last comparison.
    pub fn compare(&mut self, comparison: Comparison) {
        self.entry.comparison = Some(comparison);
    }

    pub fn has_capacity(&self) -> bool {
        self.bytes < ENTRY_BYTES_MAX && self.commands < ENTRY_COMMANDS_MAX
    }

    /// Tells whether the entry holds lazy batches and nothing else.
    pub fn is_lazy(&self) -> bool {
        self.lazy_batches == self.entry.batches.len().max(1) && self.entry.comparison.is_none()
    }

    /// Tells whether the fixed cost of an entry would outweigh the work of its commands.
    pub fn is_small(&self) -> bool {
        self.bytes < ENTRY_BYTES_MAX / 16 && self.commands < ENTRY_COMMANDS_MAX / 8
    }

    /// Limits the copies of a session group while the entry is applied. Replicas below level 8 would ignore that.
    pub fn limit_copies(&mut self, copies_max: u64, level: FeatureLevel) {
        if level >= FeatureLevel::EXACT_QUEUES {
            self.entry.copies_max = copies_max;
        }
    }

    /// Lets the long queues of a session group go into chunks.
    pub fn spill(&mut self, rule: Option<SpillRule>, level: FeatureLevel) {
        let known = |rule: SpillRule| SpillRule {
            packs: rule.packs.filter(|_| level >= FeatureLevel::PACKS),
            ..rule
        };
        self.entry.spill = rule.filter(|_| level >= FeatureLevel::CHUNKS).map(known);
    }

    /// Encodes the entry. Read `level` after the batches were checked: it never falls, so it covers all of them.
    pub fn seal(mut self, time_ms: u64, level: FeatureLevel) -> Bytes {
        (self.entry.time_ms, self.entry.feature_level) = (time_ms, level.number());
        self.entry.encode_to_vec().into()
    }
}

/// The response to each of the `batches` of an entry. Empty if the entry may have been committed: a retry gets the stored reply.
pub fn responses(result: Result<Bytes, ProposeError>, batches: usize) -> Vec<ProposeResponse> {
    match result.map(|reply| EntryReply::decode(reply).unwrap_or_default()) {
        Ok(reply) => reply.batches.into_iter().map(response).collect(),
        Err(ProposeError::NotLeader(leader)) => vec![not_leader(leader); batches],
        Err(ProposeError::Lost | ProposeError::Fatal) => Vec::new(),
    }
}

/// The response that sends a proposer to the leader.
pub fn not_leader(leader: Option<NodeId>) -> ProposeResponse {
    let result = Some(Response::NotLeader(leader.map_or(0, |id| id.0)));
    ProposeResponse { result }
}

fn response(reply: BatchReply) -> ProposeResponse {
    let result = Some(Response::Reply(reply));
    ProposeResponse { result }
}

/// Size of a batch within an entry, including its tag and length.
fn size(batch: &Batch) -> usize {
    batch.encoded_len() + 8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_lazy_only_if_all_its_batches_are_and_the_log_does_not_hold_that() {
        let draft = |batches: &[bool]| {
            let mut draft = Draft::default();
            for &lazy in batches {
                draft.push(Batch {
                    lazy,
                    ..Batch::default()
                });
            }
            draft
        };
        assert!(draft(&[true, true]).is_lazy());
        for batches in [&[][..], &[false], &[true, false], &[false, true]] {
            assert!(!draft(batches).is_lazy(), "{batches:?}");
        }
        let sealed = |lazy| draft(&[lazy]).seal(1, FeatureLevel::KNOWN);
        assert_eq!(sealed(true), sealed(false));
    }

    /// The size limit leaves space for the batches that are already in the entry.
    #[test]
    fn a_batch_that_fits_into_no_entry_is_refused() {
        let up = flotte_proto::MetaCommand {
            command: Some(flotte_proto::meta_command::Command::Up(flotte_proto::Up {
                name: "x".repeat(1 << 20),
                ..Default::default()
            })),
        };
        let batch = |count| Batch {
            commands: vec![up.encode_to_vec().into(); count],
            ..Batch::default()
        };
        let check = |count| check(GroupId::META, &batch(count), FeatureLevel::KNOWN);
        assert_eq!(check(5), Ok(()));
        assert!(matches!(check(6), Err(InvalidCommand::Void(why)) if why.contains("bytes")));
    }
}

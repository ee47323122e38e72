//! Assembles messages that are too large for one command, and drops the parts left by a node that is gone.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_proto::message_part_reply::Result as Answer;
use flotte_proto::{Assembled, MessagePart, MessagePartReply};

use super::{Effects, GroupState};

/// Limit for the total size of partial messages from all nodes. A message of any size is accepted if it is the only one.
const BYTES_MAX: u64 = 512 << 20;

impl GroupState {
    /// Appends the next part of a message. The first part reserves capacity for the whole message.
    pub(super) fn part(
        &mut self,
        from: NodeRef,
        part: &MessagePart,
        effects: &mut Effects,
    ) -> MessagePartReply {
        let (node, number, total) = (from.node, part.number, part.total);
        let all = &mut self.assemblies;
        let answer = |answer: Answer| MessagePartReply {
            result: answer.into(),
        };
        if total > 0 {
            let has_capacity = all.is_empty() || all.bytes().saturating_add(total) <= BYTES_MAX;
            if !has_capacity || !all.begin(node, number, total, total) {
                return answer(Answer::Full);
            }
            effects.openers.insert(from);
        }
        match all.append(node, number, part.offset, &part.data) {
            true => answer(Answer::Taken),
            false => answer(Answer::Lost),
        }
    }

    /// Returns a message's properties and payload: its assembled parts, or else those given. Returns `None` if the parts are lost.
    pub(super) fn assembled(
        &mut self,
        node: NodeId,
        assembled: Option<Assembled>,
        properties: Bytes,
        payload: Bytes,
    ) -> Option<(Bytes, Bytes)> {
        let Some(assembled) = assembled else {
            return Some((properties, payload));
        };
        let mut properties = self.assemblies.take(node, assembled.number)?;
        let properties_bytes = usize::try_from(assembled.properties_bytes).ok()?;
        let is_cut = properties_bytes <= properties.len();
        is_cut.then(|| {
            let payload = properties.split_off(properties_bytes);
            (properties, payload)
        })
    }

    /// Drops the data held for this incarnation of a node and for earlier incarnations.
    pub(super) fn home_gone(&mut self, home: NodeRef) {
        self.pending_kicks.gone(home);
        if self.ledger.incarnation_of(home.node) <= home.incarnation {
            self.assemblies.drop_of(home.node);
        }
    }

    /// The number of partial messages and their total size in bytes.
    pub fn assembling(&self) -> (usize, u64) {
        (self.assemblies.len(), self.assemblies.bytes())
    }

    /// The incarnations that have pending notifications or partial messages here and are not yet known to be gone.
    pub fn homes(&self) -> BTreeSet<NodeRef> {
        let mut homes = self.pending_kicks.homes();
        let senders = self.assemblies.nodes().into_iter();
        homes.extend(senders.map(|node| NodeRef {
            node,
            incarnation: self.ledger.incarnation_of(node),
        }));
        homes
    }
}

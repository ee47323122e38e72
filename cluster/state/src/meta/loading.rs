//! Applies the commands that restore the retained messages and the sinks of a backup.

use bytes::Bytes;
use flotte_cluster_types::id::NodeId;
use flotte_proto::restore::Command;
use flotte_proto::{BackupMessage, Restore, RestoreReply, RestoreStep, RetainedMessage};

use super::commands::parse_topic;
use super::retained::{Retained, RetainedSet};
use super::state::{Effects, MetaState};
use crate::backup::gate::{RETAINED_INDEX, refused, step_of};
use crate::backup::message;

/// One command removes at most this many messages, so that apply stays fast.
const CLEARED_MAX: usize = 4_096;

impl MetaState {
    /// Tells whether a restore has begun and has not ended.
    pub fn is_restoring(&self) -> bool {
        !self.gate.is_idle()
    }

    pub(super) fn load(
        &mut self,
        from: NodeId,
        mut restore: Restore,
        effects: &mut Effects,
    ) -> RestoreReply {
        // Take the parts first: they must not stay behind a command that is refused.
        if let Some(Command::Retained(one)) = &mut restore.command
            && !message::join(one, &mut self.assemblies, from, restore.assembly)
        {
            return refused();
        }
        if !self
            .gate
            .admit(&restore, self.retained.is_empty() && self.sinks.is_empty())
        {
            return refused();
        }
        match (step_of(&restore), restore.command) {
            (Some(RestoreStep::Clear), _) => {
                // The cluster had no sink before the restore.
                (self.sinks, effects.sinks) = (Default::default(), true);
                let removed = self.retained.clear_loaded();
                self.gate.reply(removed)
            }
            (Some(_), _) => self.gate.reply(self.retained.len()),
            (None, Some(Command::Retained(one))) => {
                let topic = str::from_utf8(&one.topic).unwrap_or_default();
                let is_admitted = self.devices.admit(topic);
                let loaded = is_admitted.then(|| self.retained.load(one, self.time_ms));
                loaded.flatten().unwrap_or_else(refused)
            }
            (None, Some(Command::Sink(mut record))) => {
                // Otherwise a rehearsal would write to the target of the real cluster.
                (record.paused, record.version, effects.sinks) = (true, self.index, true);
                self.sinks
                    .restore(record)
                    .map_or_else(|_| refused(), |()| RestoreReply::default())
            }
            (None, _) => refused(),
        }
    }
}

impl RetainedSet {
    /// Removes some restored messages and returns their number. What clients have retained meanwhile stays.
    pub(crate) fn clear_loaded(&mut self) -> usize {
        let all = self.tree().iter();
        let loaded = all.filter(|one| one.index() == RETAINED_INDEX);
        let topics = loaded.filter_map(|one| parse_topic(Bytes::copy_from_slice(one.topic())).ok());
        let topics: Vec<_> = topics.take(CLEARED_MAX).collect();
        topics.iter().for_each(|topic| self.remove(topic));
        topics.len()
    }

    /// Returns `None` if the message is invalid.
    pub(crate) fn load(&mut self, one: BackupMessage, now_ms: u64) -> Option<RestoreReply> {
        let message = RetainedMessage {
            topic: one.topic,
            qos: one.qos,
            properties: one.properties,
            payload: one.payload,
            publisher: one.publisher,
            expires_at_ms: one.expires_at_ms,
            held_will: false,
            ordered: false,
        };
        let retained = Retained::new(&message, RETAINED_INDEX, one.since_ms.min(now_ms))?;
        let mut reply = RestoreReply::default();
        if retained.left_ms(now_ms) == Some(0) {
            reply.expired = 1;
        } else if self.tree().get_named_as(&retained).is_some() {
            reply.displaced = 1;
        } else {
            self.insert(retained);
        }
        Some(reply)
    }
}

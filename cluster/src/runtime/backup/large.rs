//! Sends a large message of a backup to its groups part by part, so that this node never holds all of it.

use bytes::Bytes;
use flotte_cluster_backup::Error;
use flotte_cluster_steps::proposer::Reply;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_proto::{
    BackupMessage, MessagePart, MessagePartReply, RetainBegin, RetainPart, RetainReply,
    meta_command, session_command,
};
use futures::future::{BoxFuture, try_join_all};

use super::steps::committed;
use crate::proposer::Proposers;

/// A message whose parts are being sent. If it is dropped before the last part, the groups drop the earlier parts.
pub struct Large<'a> {
    proposers: &'a Proposers,
    groups: Vec<GroupId>,
    number: u64,
    topic: Bytes,
    offset: u64,
    bytes: u64,
}

impl<'a> Large<'a> {
    pub fn new(
        proposers: &'a Proposers,
        groups: Vec<GroupId>,
        number: u64,
        message: &BackupMessage,
    ) -> Self {
        Self {
            proposers,
            groups,
            number,
            topic: message.topic.clone(),
            offset: 0,
            bytes: message.parts_bytes,
        }
    }

    pub fn is_complete(&self) -> bool {
        self.offset >= self.bytes
    }

    /// Commits the next part in all groups.
    pub async fn send(&mut self, data: Bytes) -> Result<(), Error> {
        let sent = self.groups.iter().map(async |&group| {
            let reply = self.propose(group, self.offset, data.clone());
            let result = match group {
                GroupId::META => committed::<RetainReply>(group, reply).await?.1.result,
                _ => committed::<MessagePartReply>(group, reply).await?.1.result,
            };
            let why = "other large messages leave no room for one of the backup".into();
            // In both replies 0 means that the part was accepted.
            (result == 0)
                .then_some(())
                .ok_or(Error::Group { group, why })
        });
        try_join_all(sent).await?;
        self.offset += data.len() as u64;
        Ok(())
    }

    fn propose(
        &self,
        group: GroupId,
        offset: u64,
        data: Bytes,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        let (number, total) = (self.number, if offset == 0 { self.bytes } else { 0 });
        if group != GroupId::META {
            let part = MessagePart {
                number,
                offset,
                data,
                total,
            };
            let part = session_command::Command::Part(part);
            return self.proposers.session(group, part);
        }
        let begin = (total > 0).then(|| RetainBegin {
            topic: self.topic.clone(),
            payload_bytes: total,
            bytes: total,
            ..RetainBegin::default()
        });
        let part = RetainPart {
            number,
            offset,
            data,
            begin,
        };
        self.proposers.meta(meta_command::Command::RetainPart(part))
    }
}

impl Drop for Large<'_> {
    fn drop(&mut self) {
        if !self.is_complete() {
            // A part at a wrong offset makes a group drop the message.
            for group in &self.groups {
                drop(self.propose(*group, u64::MAX, Bytes::new()));
            }
        }
    }
}

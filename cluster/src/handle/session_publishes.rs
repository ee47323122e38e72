//! Stores the QoS 2 publishes of a durable client in its session group, from PUBLISH to PUBREL.

use std::sync::Arc;

use flotte_cluster_steps::proposer::Reply;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::session_command::Command;
use flotte_proto::{
    OutboxKey, RefusePublish, RefusePublishReply, Release, ReleaseReply, StorePublish,
    StorePublishReply,
};
use futures::future::BoxFuture;
use prost::Message as _;

use super::{DurableSession, Repeatable, StoredPublish};
use crate::local::Progress;

/// The packet id and the DUP flag of a QoS 2 PUBLISH.
#[derive(Debug, Clone, Copy)]
pub struct PublishAttempt {
    pub packet_id: u16,
    pub is_repeated: bool,
}

impl DurableSession {
    /// Commits a QoS 2 publish of the client, so that it survives a failure of this node.
    pub fn store_publish(
        &self,
        attempt: PublishAttempt,
        message: flotte_proto::OutboxMessage,
        progress: Arc<dyn Progress>,
    ) -> BoxFuture<'static, Result<StoredPublish, Refused>> {
        let store_publish = StorePublish {
            client: self.client.clone(),
            epoch: self.epoch,
            packet_id: attempt.packet_id.into(),
            repeated: attempt.is_repeated,
            message: Some(message),
            assembled: None,
        };
        let group = self.group;
        let reply = self
            .incarnation
            .enqueuing
            .store_publish(group, store_publish, progress);
        Box::pin(async move {
            let (_, reply) = reply.await?;
            let reply = StorePublishReply::decode(reply).map_err(|_| Refused::NotServing)?;
            if reply.elsewhere {
                return Err(Refused::Overtaken);
            }
            let key = OutboxKey {
                group: group.0,
                key: reply.key,
                floor: reply.floor,
            };
            Ok(match reply.key {
                0 if reply.refused => StoredPublish::Refused,
                0 => StoredPublish::Duplicate,
                _ => StoredPublish::New(key),
            })
        })
    }

    /// Returns a future if the backlog for the group is full. Do not read from the client until it resolves.
    pub fn capacity(&self) -> Option<BoxFuture<'static, ()>> {
        let proposer = self.incarnation.proposers.messages(self.group);
        let full = proposer.filter(|one| one.is_full())?.clone();
        Some(Box::pin(async move { full.capacity().await }))
    }

    /// Reports that the QoS 2 publish with this key is enqueued. Holds `attempt` until that is committed.
    pub fn publish_done(&self, key: u64, attempt: Option<Arc<Repeatable>>) {
        let done = Command::OutboxDone(flotte_proto::OutboxDone { key });
        let proposers = &self.incarnation.proposers;
        proposers.session_then(self.group, done, |_| drop(attempt));
    }

    /// Cancels a rejected QoS 2 publish, so that it goes to no more subscribers. Calls `done` after the commit, because only then
    /// may the client reuse the packet id. `done` gets `false` if it is too late for a refusal. It is never called if the connection
    /// was taken over, or if this incarnation ends first.
    pub fn refuse(
        &self,
        key: u64,
        packet_id: u16,
        receive_maximum: u16,
        done: impl FnOnce(bool) + Send + 'static,
    ) {
        let (client, epoch, proposers) =
            (self.client.clone(), self.epoch, &self.incarnation.proposers);
        if self.node.meta.read().feature_level() < FeatureLevel::EXACT_QUEUES {
            self.publish_done(key, None);
            let release = Release {
                client,
                epoch,
                packet_ids: vec![packet_id.into()],
            };
            proposers.session_then(self.group, Command::Release(release), |_| done(true));
            return;
        }
        let refuse = RefusePublish {
            client,
            epoch,
            packet_id: packet_id.into(),
            key,
            // While a publish is unanswered, at most one window of earlier publishes and one of later ones are refused.
            refusals_max: 2 * u32::from(receive_maximum),
        };
        let committed = move |(_, reply): Reply| {
            if let Ok(reply) = RefusePublishReply::decode(reply)
                && !reply.elsewhere
            {
                done(!reply.published);
            }
        };
        proposers.session_then(self.group, Command::RefusePublish(refuse), committed);
    }

    /// Frees a packet id whose PUBREL the session has missed. This takes effect before every later stored publish.
    pub fn release_stale(&self, packet_id: u16) {
        let release = Command::Release(Release {
            client: self.client.clone(),
            epoch: self.epoch,
            packet_ids: vec![packet_id.into()],
        });
        let proposers = &self.incarnation.proposers;
        drop(proposers.session_among_messages(self.group, release));
    }

    /// Commits the PUBREL for these packet ids, so that the client may reuse them. Never resolves if the connection was taken
    /// over first: the ids are still in use, and a new message with such an id would look like a duplicate.
    pub fn release(&self, packet_ids: Vec<u32>) -> BoxFuture<'static, Result<(), Refused>> {
        let release = Release {
            client: self.client.clone(),
            epoch: self.epoch,
            packet_ids,
        };
        let reply = self
            .incarnation
            .proposers
            .session(self.group, Command::Release(release));
        Box::pin(async move {
            let (_, reply) = reply.await?;
            let reply = ReleaseReply::decode(reply).map_err(|_| Refused::NotServing)?;
            if reply.elsewhere {
                // A kick is in flight. It will close the connection with the right reason.
                std::future::pending::<()>().await;
            }
            Ok(())
        })
    }
}

//! Proposes retained messages. A payload that is too large for one command enters the log in parts. Each message has only one
//! part in flight, so that other proposals can go in between.

use std::sync::Arc;

use bytes::Bytes;
use flotte_proto::meta_command::Command;
use flotte_proto::{Retain, RetainBegin, RetainPart, RetainReply, retain_reply};
use futures::future::BoxFuture;
use prost::Message;

use super::incarnation::Life;
use super::node::Node;
use crate::assemblies::cut;
use crate::port::{Progress, Refused};

/// The byte limit for a message's properties. They must fit into one command, and the leader rejects batches of 6 MiB.
pub(crate) const PROPERTIES_MAX: usize = 5 << 20;
/// The meta index and the result of a retained message.
pub(crate) type Outcome = Result<(u64, retain_reply::Result), Refused>;

/// Proposes a message as one command, in call order. Resolves once this node has applied it.
pub(crate) fn propose(
    node: &Arc<Node>,
    life: &Life,
    retain: Retain,
) -> BoxFuture<'static, Outcome> {
    let reply = life.propose_meta(Command::Retain(retain));
    let node = Arc::clone(node);
    Box::pin(async move {
        let (index, reply) = reply.await?;
        node.meta_applied(index).await;
        Ok((index, result(reply)?))
    })
}

/// Proposes a message with its payload in parts, starting at the first poll. Resolves like [`propose`].
pub(crate) fn propose_in_parts(
    node: Arc<Node>,
    life: Arc<Life>,
    retain: Retain,
    progress: Option<Arc<dyn Progress>>,
) -> BoxFuture<'static, Outcome> {
    Box::pin(async move {
        let (runtime, shutdown) = (life.retaining.runtime.clone(), life.shutdown.clone());
        let going = RetainTransfer {
            node,
            life,
            progress,
        };
        let task = async move { shutdown.run_until_cancelled(going.run(retain)).await };
        let ended = runtime.spawn(task).await;
        ended.ok().flatten().unwrap_or(Err(Refused::NotServing))
    })
}

/// The transfer of one large message.
struct RetainTransfer {
    node: Arc<Node>,
    life: Arc<Life>,
    progress: Option<Arc<dyn Progress>>,
}

impl RetainTransfer {
    async fn run(self, mut retain: Retain) -> Outcome {
        let _turn = self.life.retaining.turn(&|| self.progressed()).await?;
        let message = retain.message.get_or_insert_default();
        let payload = std::mem::take(&mut message.payload);
        let bytes = message.topic.len() + message.properties.len() + payload.len();
        let begin = RetainBegin {
            topic: message.topic.clone(),
            payload_bytes: payload.len() as u64,
            bytes: bytes as u64,
            messages_max: retain.messages_max,
            bytes_max: retain.bytes_max,
        };
        // Send nothing if the local replica already shows no room. The state machine makes the final decision.
        let has_room = self.node.meta().read().has_room_for(&begin);
        let number = self.life.retaining.next_number();
        if has_room.unwrap_or(false) && self.send(number, begin, payload).await? {
            retain.assembly = number;
            return propose(&self.node, &self.life, retain).await;
        }
        refuse(&self.node, &self.life, retain).await
    }

    /// Sends all parts. Returns false if there is no room for the message.
    async fn send(&self, number: u64, begin: RetainBegin, payload: Bytes) -> Result<bool, Refused> {
        let (mut begin, mut offset) = (Some(begin), 0);
        for data in cut(payload) {
            let bytes = data.len() as u64;
            let part = RetainPart {
                number,
                offset,
                data,
                begin: begin.take(),
            };
            let (_, reply) = self.life.propose_meta(Command::RetainPart(part)).await?;
            if result(reply)? != retain_reply::Result::Stored {
                return Ok(false);
            }
            offset += bytes;
            self.progressed();
        }
        Ok(true)
    }

    fn progressed(&self) {
        if let Some(progress) = &self.progress {
            progress.progressed();
        }
    }
}

/// Rejects a message that exceeds the limits. If the publisher does not learn of the rejection (`evict`), the topic's previous
/// retained message is deleted.
pub(crate) fn refuse(
    node: &Arc<Node>,
    life: &Life,
    mut retain: Retain,
) -> BoxFuture<'static, Outcome> {
    if !retain.evict {
        return Box::pin(async { Ok((0, retain_reply::Result::Quota)) });
    }
    if let Some(message) = &mut retain.message {
        message.payload.clear();
        message.properties.clear();
    }
    let deleted = propose(node, life, retain);
    Box::pin(async move { Ok((deleted.await?.0, retain_reply::Result::Quota)) })
}

fn result(reply: Bytes) -> Result<retain_reply::Result, Refused> {
    let reply = RetainReply::decode(reply).map_err(|_| Refused::NotServing)?;
    Ok(reply.result())
}

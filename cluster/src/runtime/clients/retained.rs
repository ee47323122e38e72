//! Proposes retained messages. A payload that is too large for one command enters the log in parts. Each message has only one
//! part in flight, so that other proposals can go in between.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_state::assemblies::PART_BYTES;
use flotte_cluster_state::meta::{WillAttempt, retained_memory};
use flotte_cluster_steps::clients::commands::retain_parts;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::meta_command::Command;
use flotte_proto::{Retain, RetainReply, SetRetainedBudget, retain_reply};
use futures::future::BoxFuture;
use prost::Message;
use tracing::warn;

use crate::local::Progress;
use crate::proposer::Proposed;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::incarnation::large_messages::detach;
use crate::runtime::node::{LogKey, Node};

/// The byte limit for a message's properties. They must fit into one command, and the leader rejects batches of 6 MiB.
pub const PROPERTIES_MAX: usize = 5 << 20;
/// How long a node waits for the commit of its budget.
const REPORT_MAX: Duration = Duration::from_secs(1);
/// The meta index and the result of a retained message.
pub type Outcome = Result<(u64, retain_reply::Result), Refused>;

/// Proposes a message as one command, in call order. Resolves once this node has applied it.
pub fn propose(
    node: &Arc<Node>,
    incarnation: &Incarnation,
    retain: Retain,
) -> BoxFuture<'static, Outcome> {
    let memory = memory_of(&retain);
    outcome(
        node,
        memory,
        incarnation.proposers.meta(Command::Retain(retain)),
    )
}

/// Like [`propose`], for a message that nobody acknowledges.
pub fn propose_lazily(
    node: &Arc<Node>,
    incarnation: &Incarnation,
    retain: Retain,
) -> BoxFuture<'static, Outcome> {
    let memory = memory_of(&retain);
    outcome(
        node,
        memory,
        incarnation.proposers.meta_lazily(Command::Retain(retain)),
    )
}

fn outcome(node: &Arc<Node>, memory: u64, reply: Proposed) -> BoxFuture<'static, Outcome> {
    let node = Arc::clone(node);
    Box::pin(async move {
        let (index, reply) = reply.await?;
        node.meta_applied(index).await;
        let reply = decoded(reply)?;
        if let retain_reply::Result::Quota | retain_reply::Result::OrderedQuota = reply.result() {
            log_refusal(&node, memory);
        }
        Ok((reply.first_index.unwrap_or(index), reply.result()))
    })
}

/// Proposes a message with its payload in parts, starting at the first poll. Resolves like [`propose`].
pub fn propose_in_parts(
    node: Arc<Node>,
    incarnation: Arc<Incarnation>,
    mut retain: Retain,
    progress: Option<Arc<dyn Progress>>,
) -> BoxFuture<'static, Outcome> {
    let tasks = incarnation.tasks.clone();
    let transfer = async move {
        let progressed = || progress.iter().for_each(|progress| progress.progressed());
        let (number, _turn) = incarnation.retaining.turn(progressed).await;
        let memory = memory_of(&retain);
        for part in retain_parts(&mut retain, number, PART_BYTES) {
            // Send nothing if the local replica already shows no capacity. The state machine makes the final decision.
            let has_capacity = |begin| node.meta.read().has_capacity_for(begin).unwrap_or(false);
            if !part.begin.as_ref().is_none_or(has_capacity) {
                log_refusal(&node, memory);
                return refuse(&node, &incarnation, retain).await;
            }
            let (_, reply) = incarnation
                .proposers
                .meta(Command::RetainPart(part))
                .await?;
            if decoded(reply)?.result() != retain_reply::Result::Stored {
                log_refusal(&node, memory);
                return refuse(&node, &incarnation, retain).await;
            }
            progressed();
        }
        retain.assembly = number;
        propose(&node, &incarnation, retain).await
    };
    Box::pin(async move { detach(&tasks, transfer).await })
}

/// Rejects a message that exceeds the limits. If the publisher does not learn of the rejection (`evict`), the topic's previous
/// retained message is deleted.
pub fn refuse(
    node: &Arc<Node>,
    incarnation: &Incarnation,
    mut retain: Retain,
) -> BoxFuture<'static, Outcome> {
    if !retain.evict {
        return Box::pin(async { Ok((0, retain_reply::Result::Quota)) });
    }
    if let Some(message) = &mut retain.message {
        message.payload.clear();
        message.properties.clear();
    }
    let refusal = refusal_of(node, &retain);
    let deleted = propose(node, incarnation, retain);
    Box::pin(async move {
        deleted
            .await
            .map(|(index, answer)| (index, refusal(answer)))
    })
}

/// Returns what turns the answer to a deletion into the outcome of the refused message whose place it has taken.
pub fn refusal_of(
    node: &Node,
    retain: &Retain,
) -> fn(retain_reply::Result) -> retain_reply::Result {
    use retain_reply::Result::{Moved, Quota};
    let level = node.meta.read().feature_level();
    let message = retain.message.as_ref();
    match message.and_then(|message| WillAttempt::of(retain.outbox_key, message, level)) {
        Some(_) => WillAttempt::refused,
        None => |answer| if answer == Moved { Moved } else { Quota },
    }
}

/// Tells the cluster if this node's budget has changed, or if its Up came before the feature level that stores the budget.
pub async fn report_budget(node: &Node) {
    let bytes = node.retained_budget.load(Ordering::Relaxed);
    let is_new = {
        let meta = node.meta.read();
        let member = meta.members().get(&node.id);
        meta.feature_level() >= FeatureLevel::EXACT_QUEUES
            && member.is_some_and(|member| member.retained_budget != bytes)
    };
    if is_new {
        report(
            node,
            Command::SetRetainedBudget(SetRetainedBudget { bytes }),
        )
        .await;
    }
}

/// Proposes a fact about this node, if the node serves.
pub(super) async fn report(node: &Node, command: Command) {
    if let Some(incarnation) = node.incarnation().filter(|_| node.lease.held()) {
        // The proposer keeps retrying after the timeout.
        let _ = tokio::time::timeout(REPORT_MAX, incarnation.proposers.meta(command)).await;
    }
}

fn memory_of(retain: &Retain) -> u64 {
    retain.message.as_ref().map_or(0, |message| {
        let bytes = message.topic.len() + message.properties.len() + message.payload.len();
        retained_memory(bytes as u64, message.publisher.len())
    })
}

/// Logs the refusal of a message of this `memory`.
pub fn log_refusal(node: &Node, memory: u64) {
    let Some(times) = node.is_due(LogKey::RetainedBudget) else {
        return;
    };
    let (_, of_devices) = crate::runtime::devices::usage(node);
    let (used, budget) = {
        let meta = node.meta.read();
        (
            meta.retained().memory() + meta.assembling().1 + of_devices,
            meta.retained_budget(),
        )
    };
    if let Some(budget) = budget.filter(|budget| used + memory > budget.bytes) {
        warn!(
            times,
            used,
            room = budget.bytes,
            smallest = node.name_of(budget.node),
            "retained messages are refused, because the smallest node has no memory for them: delete some, or give that node \
             more memory, or set its `limits.memory_high_water` or `retained.max_bytes`"
        );
    } else {
        warn!(
            times,
            "retained messages are refused, because `retained.max_messages` or `retained.max_bytes` is reached: delete some, or raise the key"
        );
    }
}

fn decoded(reply: Bytes) -> Result<RetainReply, Refused> {
    RetainReply::decode(reply).map_err(|_| Refused::NotServing)
}

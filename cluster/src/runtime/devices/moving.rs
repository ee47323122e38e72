//! The meta leader's part in adding a pattern over retained messages: it declares the pattern, moves the leftovers, and activates
//! it. Each step may be repeated, so the next leader begins with the first leftover that remains.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_steps::devices::leftovers::MoveStep;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_proto::change_device_topics::Step;
use flotte_proto::meta_command::Command;
use flotte_proto::{Adopt, ChangeDeviceTopics, RefusedReply, RetainReply, retain_reply};
use futures::future::{join_all, try_join_all};
use prost::Message;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::reading;
use crate::local::Progress;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

/// The most leftovers in one step. Applying it takes a few milliseconds.
const STEP_MESSAGES: usize = 1_024;
/// The pause of a node that does not lead, and that after a failure or for a full disk.
const AGAIN: Duration = Duration::from_millis(200);

/// Runs for one incarnation. It rests unless a pattern is being added.
pub async fn move_leftovers(node: Arc<Node>, incarnation: Arc<Incarnation>) {
    let mut membership = node.meta.membership();
    loop {
        if node.meta.read().device_patterns().adding().is_none() {
            if membership.changed().await.is_err() {
                return;
            }
        } else if !node.meta_group.is_leader() || advance(&node, &incarnation).await.is_none() {
            sleep(AGAIN).await;
        }
    }
}

/// Commits leftovers in their group. After an error, the group may lack them.
pub async fn adopt(
    node: &Node,
    incarnation: &Incarnation,
    group: GroupId,
    command: Adopt,
    progress: Option<Arc<dyn Progress>>,
) -> Result<(), Refused> {
    let (_, reply) = incarnation
        .enqueuing
        .adopt(group, command, progress)
        .await?;
    let reply = RetainReply::decode(reply).map_err(|_| Refused::NotServing)?;
    let usage = reply
        .usage
        .filter(|_| reply.result() == retain_reply::Result::Stored);
    node.devices
        .usages
        .lock()
        .handle(group, usage.ok_or(Refused::NotServing)?);
    Ok(())
}

/// Brings the pattern to its next state. Returns `None` if that has failed.
async fn advance(node: &Node, incarnation: &Incarnation) -> Option<()> {
    let (pattern, step, index) = {
        let meta = node.meta.read();
        let patterns = meta.device_patterns();
        let proposed = patterns
            .proposed_move()
            .map(|(pattern, index)| (pattern, Step::Declare, *index));
        let moving = patterns
            .moving()
            .map(|(pattern, number)| (pattern, Step::Activate, number));
        let (pattern, step, index) = proposed.or(moving)?;
        (pattern.to_string(), step, index)
    };
    if step == Step::Activate {
        info!(
            pattern,
            "moving the retained messages of a new pattern to the session groups"
        );
        move_all(node, incarnation, index).await?;
    }
    incarnation.barrier.wait(index).await.ok()?;
    if step == Step::Declare {
        // The nodes finish what they have sent to the meta group before they knew of the proposal.
        let _ = timeout(node.config.barrier_max(), incarnation.routed.wait(index)).await;
    }
    let change = ChangeDeviceTopics {
        step: step.into(),
        pattern: pattern.clone(),
        proposed_index: index,
        topics: Vec::new(),
    };
    commit(node, incarnation, change).await?;
    if step == Step::Activate {
        info!(pattern, "added a pattern of device topics");
    }
    Some(())
}

async fn move_all(node: &Node, incarnation: &Incarnation, number: u64) -> Option<()> {
    let mut after = None;
    while node.meta_group.is_leader() {
        let step = MoveStep::read(&node.meta.read(), number, after.as_deref(), STEP_MESSAGES)?;
        // A command that waited for a silent group would prolong the lives of its messages.
        join_all(step.groups().map(|group| reading::group_index(node, group))).await;
        if step.groups().any(|group| node.disk.is_full_for(group)) {
            sleep(AGAIN).await;
            continue;
        }
        let now_ms = node.meta.time().now_ms();
        let commands = step
            .groups()
            .map(|group| (group, step.commands(group, now_ms)));
        let adopted = commands.map(|(group, commands)| async move {
            for command in commands {
                adopt(node, incarnation, group, command, None).await?;
            }
            Ok::<_, Refused>(())
        });
        try_join_all(adopted).await.ok()?;
        let dropping = ChangeDeviceTopics {
            step: Step::Drop.into(),
            topics: step.topics(),
            ..ChangeDeviceTopics::default()
        };
        if dropping.topics.is_empty() {
            tokio::task::yield_now().await;
        } else {
            commit(node, incarnation, dropping).await?;
        }
        after = step.next;
        if after.is_none() {
            return Some(());
        }
    }
    None
}

/// Returns `None` if the step is refused, or this incarnation ends.
async fn commit(node: &Node, incarnation: &Incarnation, change: ChangeDeviceTopics) -> Option<()> {
    let command = Command::ChangeDeviceTopics(change);
    let (index, reply) = incarnation.proposers.meta(command).await.ok()?;
    node.meta_applied(index).await;
    RefusedReply::decode(reply)
        .ok()?
        .reason
        .is_empty()
        .then_some(())
}

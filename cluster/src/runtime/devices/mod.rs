//! Device topics, whose retained messages live in the session groups of their owners: stores and reads those messages, and keeps
//! track of what the groups hold.

pub mod ends;
mod lines;
pub mod moving;
pub mod reading;
pub mod retaining;
pub mod rounds;

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_steps::devices::Usages;
use flotte_cluster_types::id::GroupId;
use flotte_proto::change_device_topics::Step;
use flotte_proto::meta_command::Command;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{ChangeDeviceTopics, RetainedAsked, RetainedUsage};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::incarnation::Incarnation;
use super::node::Node;

/// How often a node asks what each group holds, and how often while that changes near a limit.
const USAGE_EVERY: Duration = Duration::from_secs(1);
const USAGE_EVERY_NEAR: Duration = Duration::from_millis(50);

/// What a node keeps for device topics. Take these locks after that of the meta state.
#[derive(Default)]
pub struct Devices {
    pub usages: Mutex<Usages>,
    pub ends: ends::Ends,
    lines: lines::Lines,
    rounds: rounds::AllRounds,
}

/// What the session groups hold together, and the memory that this takes in the local replicas. Other groups are up to a second
/// behind.
pub fn usage(node: &Node) -> (RetainedUsage, u64) {
    if node.meta.read().device_patterns().declared().is_empty() {
        return Default::default();
    }
    let mut memory = 0;
    for machine in node.machines() {
        let usage = machine.read().retained_usage();
        memory += usage.memory;
        if node.current_machine(machine.group()).is_some() {
            node.devices.usages.lock().handle(machine.group(), usage);
        }
    }
    (node.devices.usages.lock().held(), memory)
}

/// Runs for one incarnation. It rests while the cluster has no patterns.
pub async fn maintain(node: Arc<Node>, incarnation: Arc<Incarnation>) {
    let declared = || Arc::clone(node.meta.read().device_patterns().declared());
    for pattern in &node.config.device_topics {
        if !(declared().topics().patterns().iter()).any(|one| one.as_str() == pattern) {
            warn!(
                pattern,
                "`cluster.device_topics` counts only when a cluster is founded, and this cluster lacks a pattern: \
                 add it with `flotte ctl device-topics add`"
            );
        }
    }
    let mut membership = node.meta.membership();
    while declared().is_empty() && membership.changed().await.is_ok() {}
    let mut pause = Duration::ZERO;
    loop {
        sleep(pause).await;
        let before = node.devices.usages.lock().held();
        join_all(incarnation.groups().map(|group| note_usage(&node, group))).await;
        let _ = timeout(node.config.barrier_max(), activate(&node, &incarnation)).await;
        pause = match is_near_a_limit(&node) && node.devices.usages.lock().held() != before {
            true => USAGE_EVERY_NEAR,
            false => (2 * pause).clamp(USAGE_EVERY_NEAR, USAGE_EVERY),
        };
    }
}

/// Tells whether the retained messages of all groups take half of a limit.
fn is_near_a_limit(node: &Node) -> bool {
    let (meta, limits) = (node.meta.read(), &node.config.retained);
    let (groups, own) = (node.devices.usages.lock().held(), meta.retained().usage(0));
    let is_near = |used: u64, max: u64| max > 0 && used >= max / 2;
    is_near(groups.messages + own.messages, limits.messages_max)
        || is_near(groups.bytes + own.bytes, limits.bytes_max)
}

async fn note_usage(node: &Node, group: GroupId) {
    let usage = match node.current_machine(group) {
        Some(machine) => Some(machine.read().retained_usage()),
        None => {
            let ask = Ask::Retained(RetainedAsked::default());
            let answer = node.remote.ask_alone(group, 0, ask, Duration::ZERO).await;
            answer.and_then(|answer| answer.retained?.usage)
        }
    };
    if let Some(usage) = usage {
        node.devices.usages.lock().handle(group, usage);
    }
}

/// The meta leader finishes a pattern whose node failed before the last step.
async fn activate(node: &Node, incarnation: &Incarnation) -> Option<()> {
    let (pattern, index) = {
        let meta = node.meta.read();
        let patterns = meta.device_patterns();
        let pattern = patterns.inactive().filter(|_| patterns.moving().is_none());
        (pattern?.to_string(), meta.index())
    };
    node.meta_group.is_leader().then_some(())?;
    incarnation.barrier.wait(index).await.ok()?;
    let command = Command::ChangeDeviceTopics(ChangeDeviceTopics {
        step: Step::Activate.into(),
        pattern,
        ..ChangeDeviceTopics::default()
    });
    incarnation.proposers.meta(command).await.ok().map(drop)
}

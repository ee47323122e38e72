//! A second load, for QoS 2 and shared subscriptions. All its clients have durable sessions and exchange MQTT packets with their
//! nodes. Its messages are called *jobs*. The node's side runs the product's `Inbound` and `Outbound`, so packet ids, windows and
//! repeats are real.

pub mod client;
mod leader;
mod member;
mod publisher;
mod session;

use std::collections::BTreeMap;

use bytes::Bytes;
use flotte_cluster_state::group::GroupState;
use flotte_cluster_state::meta::QueueRoute;
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_mqtt::{PacketId, QoS};
use flotte_proto::{QueueLimits, ShareStrategy};

use crate::sim::node::process::Process;
use crate::sim::world::ctx::Ctx;

/// The receive maximum of all clients. It is small, so that windows fill up.
pub const WINDOW: u16 = 3;

/// A filter, and the clients that subscribe to it. No topic matches two filters.
pub struct Filter {
    pub text: &'static str,
    pub subscribers: &'static [usize],
    /// Set for a shared subscription.
    pub strategy: Option<ShareStrategy>,
}

pub const FILTERS: [Filter; 4] = [
    Filter {
        text: "0/+",
        subscribers: &[3, 4],
        strategy: None,
    },
    Filter {
        text: "$share/turn/1/+",
        subscribers: &[5, 6, 7],
        strategy: Some(ShareStrategy::InTurn),
    },
    Filter {
        text: "$share/topic/2/+",
        subscribers: &[5, 6, 7],
        strategy: Some(ShareStrategy::ByTopic),
    },
    Filter {
        text: "$share/alone/3/+",
        subscribers: &[8],
        strategy: Some(ShareStrategy::InTurn),
    },
];
/// The index of the share whose fairness is judged.
pub const IN_TURN: usize = 1;

/// A message. Jobs are numbered in the order in which they are first sent.
#[derive(Debug, Clone, Copy)]
pub struct Job {
    pub publisher: usize,
    /// The connection on which it was first sent.
    pub conn: usize,
    pub filter: usize,
    /// The last level of its topic.
    pub topic: usize,
    pub qos: QoS,
}

/// A packet in either direction. Jobs and filters are named by their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packet {
    ConnAck,
    Publish { job: usize, id: PacketId, dup: bool },
    PubAck(PacketId),
    PubRec(PacketId),
    PubRel(PacketId),
    PubComp(PacketId),
    Subscribe(usize),
    SubAck(usize),
    Unsubscribe(usize),
    UnsubAck(usize),
}

/// The state of one incarnation for this load.
#[derive(Default)]
pub struct JobNode {
    sessions: BTreeMap<usize, session::Session>,
    leading: BTreeMap<GroupId, leader::Leading>,
    /// By filter.
    detours: BTreeMap<usize, publisher::Detouring>,
}

impl Job {
    fn topic(&self) -> String {
        format!("{}/{}", self.filter, self.topic)
    }
}

impl Process {
    /// Does the work that is due. The node must hold its lease.
    pub fn pump_jobs(&mut self, ctx: &mut Ctx) {
        if !ctx.oracle.jobs.is_on || self.incarnation.is_none() {
            return;
        }
        let conns: Vec<usize> = self
            .incarnation()
            .sessions
            .connected
            .keys()
            .copied()
            .collect();
        for conn in conns {
            self.pump_session(ctx, conn);
        }
        for group in self.groups() {
            self.lead_shares(ctx, group);
        }
    }

    fn queue_route(&self, filter: usize) -> Option<QueueRoute> {
        let filter = subscription(filter);
        let routes = self.meta().routes();
        routes.queue_route(&filter.share?, &filter.filter)
    }

    fn jobs(&mut self) -> &mut JobNode {
        &mut self.incarnation().sessions.jobs
    }

    /// The local replica of a group. A node without one reads the committed state while it reaches the group's leader.
    fn readable<'a>(&'a self, ctx: &'a Ctx, group: GroupId) -> Option<&'a GroupState> {
        self.group(group).or_else(|| {
            let leader = ctx.logs[&group].truth.leader?;
            let is_reached = ctx.machines[leader].works() && ctx.net.is_intact(self.idx, leader);
            is_reached.then(|| &ctx.oracle.groups[&group])
        })
    }
}

/// The limits of all queues. None overflows.
pub fn limits() -> QueueLimits {
    QueueLimits {
        messages: 100_000,
        bytes: 1 << 30,
        window: 8,
        unreceived_max: WINDOW.into(),
        ..QueueLimits::default()
    }
}

/// The home group of the queue of a share.
fn home_of(ctx: &Ctx, filter: usize) -> GroupId {
    GroupId::of(FILTERS[filter].text.as_bytes(), group_count(ctx))
}

fn group_count(ctx: &Ctx) -> u32 {
    ctx.logs.len() as u32 - 1
}

fn subscription(filter: usize) -> SubscriptionFilter {
    SubscriptionFilter::try_from(FILTERS[filter].text).expect("the filter is valid")
}

pub fn filter_of(text: &[u8]) -> Option<usize> {
    FILTERS.iter().position(|one| one.text.as_bytes() == text)
}

/// The payload identifies the job. Its length differs from the payloads of the other load.
fn payload(job: usize) -> Bytes {
    Bytes::copy_from_slice(&(job as u32).to_le_bytes())
}

pub fn job_of(payload: &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(payload.try_into().ok()?) as usize)
}

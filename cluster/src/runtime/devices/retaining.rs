//! Sends a retained message to the group that holds its topic, in a cluster with device topics.

use std::sync::Arc;

use flotte_cluster_state::assemblies::PART_BYTES;
use flotte_cluster_state::group::device_version;
use flotte_cluster_state::meta::retained_memory;
use flotte_cluster_steps::devices::{Reserved, leftovers};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::topic::TopicName;
use flotte_proto::retain_reply::Result as Answer;
use flotte_proto::retained_asked::Kind;
use flotte_proto::{DeviceRetain, Retain, RetainReply, RetainedUsage, TakenAsked};
use futures::future::BoxFuture;
use prost::Message;

use super::lines::Place;
use super::{moving, reading};
use crate::local::Progress;
use crate::runtime::clients::retained::{self, Outcome};
use crate::runtime::incarnation::Incarnation;
use crate::runtime::incarnation::large_messages::detach;
use crate::runtime::node::Node;

/// A message on its way to a log.
#[derive(Clone)]
pub struct Retaining {
    pub node: Arc<Node>,
    pub incarnation: Arc<Incarnation>,
    pub retain: Retain,
    /// This node refuses the message, for its size or for a full disk.
    pub is_refused: bool,
    /// Nobody acknowledges the message.
    pub is_lazy: bool,
    pub progress: Option<Arc<dyn Progress>>,
}

impl Retaining {
    /// Proposes the message in call order, and resolves like `Cluster::retain`.
    pub fn propose(self) -> BoxFuture<'static, Outcome> {
        let meta = self.node.meta.read();
        let (patterns, topic) = (meta.device_patterns(), self.topic());
        let (is_proposed, owner) = (
            patterns.is_proposed(topic),
            patterns.declared().owner_of(topic),
        );
        let has_large_leftover = meta
            .leftover(topic)
            .is_some_and(|(one, _)| leftovers::is_large(one));
        drop(meta);
        let lines = &self.node.devices.lines;
        match owner {
            None if !is_proposed => self.propose_to_meta(),
            Some(owner) if !has_large_leftover && !lines.has(topic) => {
                self.propose_to_group(owner.group)
            }
            _ => {
                let (place, tasks) = (lines.join(topic), self.incarnation.tasks.clone());
                // The meta group either stores it, or answers that the pattern is declared by now.
                let attempt = is_proposed.then(|| self.clone().propose_to_meta());
                detach(&tasks, self.propose_in_line(place, attempt))
            }
        }
    }

    async fn propose_in_line(
        self,
        mut place: Place,
        attempt: Option<BoxFuture<'static, Outcome>>,
    ) -> Outcome {
        place.wait().await;
        if let Some(attempt) = attempt {
            match attempt.await {
                // This node has applied the pattern by now.
                Ok((_, Answer::Moved)) => {}
                outcome => return outcome,
            }
        }
        let declared = Arc::clone(self.node.meta.read().device_patterns().declared());
        let group = declared
            .group_of(self.topic().as_bytes())
            .ok_or(Refused::NotServing)?;
        self.bring_large_leftover(group).await?;
        let proposed = self.propose_to_group(group);
        drop(place);
        proposed.await
    }

    /// A small leftover travels with the message instead.
    async fn bring_large_leftover(&self, group: GroupId) -> Result<(), Refused> {
        let (node, now_ms) = (&self.node, self.node.meta.time().now_ms());
        let command = {
            let meta = node.meta.read();
            let large = meta
                .leftover(self.topic())
                .filter(|(one, _)| leftovers::is_large(one));
            large.map(|(one, number)| leftovers::adopt_one(one, number, now_ms))
        };
        let Some(command) = command.filter(|_| !self.is_refused || self.retain.evict) else {
            return Ok(());
        };
        let asked = Kind::Taken(TakenAsked {
            number: command.number,
            topics: vec![self.topic().to_owned().into()],
        });
        if reading::ask(node, group, 0, asked).await.taken == [true] {
            return Ok(());
        }
        moving::adopt(
            node,
            &self.incarnation,
            group,
            command,
            self.progress.clone(),
        )
        .await
    }

    fn topic(&self) -> &str {
        let message = self.retain.message.as_ref();
        message
            .and_then(|one| str::from_utf8(&one.topic).ok())
            .unwrap_or_default()
    }

    fn propose_to_meta(mut self) -> BoxFuture<'static, Outcome> {
        let is_refused = self.is_refused || !self.leave_headroom_for_groups();
        if is_refused && !self.is_refused {
            retained::log_refusal(&self.node, size_of(&self.retain).memory);
        }
        let message = self.retain.message.as_ref();
        if is_refused {
            retained::refuse(&self.node, &self.incarnation, self.retain)
        } else if message.is_some_and(|one| one.payload.len() > PART_BYTES) {
            retained::propose_in_parts(self.node, self.incarnation, self.retain, self.progress)
        } else if self.is_lazy {
            retained::propose_lazily(&self.node, &self.incarnation, self.retain)
        } else {
            retained::propose(&self.node, &self.incarnation, self.retain)
        }
    }

    /// Lowers the limits of a message for the meta group by what the session groups hold. Returns `false` if it cannot fit.
    fn leave_headroom_for_groups(&mut self) -> bool {
        let meta = self.node.meta.read();
        if meta.device_patterns().declared().is_empty() {
            return true;
        }
        let size = size_of(&self.retain);
        let Some(topic) = TopicName::try_from(self.topic())
            .ok()
            .filter(|_| size.messages > 0)
        else {
            return true;
        };
        let usages = self.node.devices.usages.lock();
        let (others, own) = (usages.besides(GroupId::META, &meta), meta.retained());
        let former = own.tree().get(&topic);
        let added = size
            .memory
            .saturating_sub(former.map_or(0, |former| former.memory()));
        let memory_max = usages.memory_max(GroupId::META, &meta, self.node.meta.time().now_ms());
        let has_memory = added == 0
            || memory_max.is_none_or(|max| own.memory() + added <= max)
            || meta.is_update(&topic, size.bytes, self.node.config.retained);
        let retain = &mut self.retain;
        let is_full = (1..=others.messages).contains(&retain.messages_max);
        // A limit of 0 would mean no limit.
        let lower = |max: u64, taken: u64, least: u64| match max {
            0 => 0,
            max => max.saturating_sub(taken).max(least.clamp(1, max)),
        };
        retain.messages_max = lower(retain.messages_max, others.messages, own.len() as u64);
        retain.bytes_max = lower(retain.bytes_max, others.bytes, 1);
        has_memory && (former.is_some() || !is_full)
    }

    fn propose_to_group(mut self, group: GroupId) -> BoxFuture<'static, Outcome> {
        let (node, is_refused) = (Arc::clone(&self.node), self.is_refused);
        if is_refused && !self.retain.evict {
            return Box::pin(async { Ok((0, Answer::Quota)) });
        }
        // Clients that connect again and again must not pile up messages for a lost group. The outbox has its own bound.
        let proposer = self.incarnation.proposers.messages(group);
        let is_clogged = proposer.is_some_and(|one| one.is_full() && one.is_silent());
        if is_clogged && self.retain.outbox_key.is_none() {
            return Box::pin(async { Err(Refused::NotServing) });
        }
        if let Some(message) = self.retain.message.as_mut().filter(|_| is_refused) {
            // The publisher does not learn of the refusal, so the previous message must not stay.
            message.payload.clear();
            message.properties.clear();
        }
        let refusal = is_refused.then(|| retained::refusal_of(&node, &self.retain));
        let now_ms = node.meta.time().now_ms();
        let (time_ms, size) = (
            node.devices.ends.after_breaks(now_ms),
            size_of(&self.retain),
        );
        let meta = node.meta.read();
        if let Some(outcome) = meta.outcome_before_move(&self.retain, now_ms) {
            return Box::pin(async move { Ok(outcome) });
        }
        let leftover = meta
            .leftover(self.topic())
            .filter(|(one, _)| !leftovers::is_large(one));
        let message = self.retain.message.as_ref();
        let mut usages = node.devices.usages.lock();
        let command = DeviceRetain {
            adopt: leftover.map(|(one, number)| leftovers::adopt_one(one, number, now_ms)),
            was_mixed: message.is_some_and(|one| meta.was_mixed_before_move(one)),
            retain: Some(self.retain),
            assembled: None,
            // A leftover may have expired since the clock was read.
            time_ms: time_ms.max(meta.time_ms()),
            others: Some(usages.besides(group, &meta)),
            memory_max: usages.memory_max(group, &meta, time_ms),
        };
        let mut reservation = Reservation {
            node: Arc::clone(&node),
            reserved: usages.reserve(group, size),
            after: None,
        };
        drop((usages, meta));
        let reply = self
            .incarnation
            .enqueuing
            .retain(group, command, self.progress);
        Box::pin(async move {
            let (index, reply) = reply.await?;
            let reply = RetainReply::decode(reply).map_err(|_| Refused::NotServing)?;
            reservation.after = reply.usage;
            drop(reservation);
            if let Answer::Quota | Answer::OrderedQuota = reply.result() {
                retained::log_refusal(&node, size.memory);
            }
            let result = refusal.map_or(reply.result(), |refusal| refusal(reply.result()));
            Ok((device_version(reply.first_index.unwrap_or(index)), result))
        })
    }
}

/// What a message adds to its group if its topic is new.
fn size_of(retain: &Retain) -> RetainedUsage {
    let message = retain
        .message
        .as_ref()
        .filter(|one| !one.payload.is_empty());
    message.map_or_else(RetainedUsage::default, |one| {
        let bytes = (one.topic.len() + one.properties.len() + one.payload.len()) as u64;
        RetainedUsage {
            index: 0,
            messages: 1,
            bytes,
            memory: retained_memory(bytes, one.publisher.len()),
        }
    })
}

/// Counts a message against the limits until its reply is read, or its publisher stops waiting.
struct Reservation {
    node: Arc<Node>,
    reserved: Reserved,
    after: Option<RetainedUsage>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut usages = self.node.devices.usages.lock();
        usages.release(self.reserved, self.after);
    }
}

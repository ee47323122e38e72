//! Hands messages to the session groups, which put them into the queues of durable sessions.

use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster::handle::{Patience, Progress};
use flotte_cluster::id::GroupId;
use flotte_cluster::sinks::LaneId;
use flotte_cluster::wire::{Enqueue, EnqueueReply, Origin, Publication};
use flotte_config::durability::Ack;
use flotte_mqtt::QoS;
use flotte_otlp::Outcome;

use super::completion::Completion;
use super::matched::{Matched, MatchedShare};
use super::publish::Full;
use super::sinks::Groups;
use super::{Outgoing, Router};
use crate::metrics::Count;
use crate::session::now_ms;

/// Whether the disks of the session groups have room for a QoS 1 or 2 message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskVerdict {
    Enough,
    Lacking,
    /// Only the group of the topic's owner is full. The message needs no room if that group has no subscriber for it.
    OwnerFull(GroupId),
}

/// How a message goes to the session groups. It differs from the other destinations if the message [is early](Router::is_early).
#[derive(Debug, Clone, Copy, Default)]
pub struct ForGroups<'a> {
    pub completion: Option<&'a Arc<Completion>>,
    pub origin: Option<Origin>,
}

impl Matched {
    /// Judges the groups that would store a message. `is_full` tells which groups take no new data.
    pub fn disk_verdict(
        &self,
        message: &Outgoing,
        is_full: impl Fn(GroupId) -> bool,
    ) -> DiskVerdict {
        let storing = self.storing_groups(message.qos);
        let mut full = storing.filter(|group| is_full(*group));
        let owner = self.owner.map(|owner| owner.group);
        let is_deletion = message.retain && message.payload.is_empty();
        // The owner's group occurs a second time if it also holds a shared queue or a lane for the message.
        match (full.next(), full.next()) {
            (None, _) => DiskVerdict::Enough,
            // A deletion frees room in that group.
            (first, None) if first == owner && is_deletion => DiskVerdict::Enough,
            (Some(group), None) if Some(group) == owner => DiskVerdict::OwnerFull(group),
            _ => DiskVerdict::Lacking,
        }
    }

    /// Tells whether any session group stores a message of this QoS.
    pub fn is_stored(&self, qos: QoS) -> bool {
        self.storing_groups(qos).next().is_some()
    }

    /// The session groups that store a message of this QoS. A group may occur more than once.
    pub fn storing_groups(&self, qos: QoS) -> impl Iterator<Item = GroupId> {
        let takes =
            move |(group, all): &(GroupId, bool)| (*all || qos > QoS::AtMostOnce).then_some(*group);
        let shared = self
            .shares
            .iter()
            .filter_map(move |one| Some((one.queue_group(qos)?, one.entry.detour())))
            .flat_map(|(group, home)| std::iter::once(group).chain(home));
        self.groups
            .iter()
            .filter_map(takes)
            .chain(shared)
            .chain(self.lanes_for(qos).map(|one| one.group))
    }
}

impl Router {
    /// How long a publisher waits for a full session group. QoS 0 waits like any message only if the operator wants it queued.
    pub fn patience(&self, qos: QoS) -> Patience {
        let is_wanted = self.queue.qos0 && self.cluster().device_topics().is_empty();
        if qos > QoS::AtMostOnce || is_wanted {
            Patience::Unlimited
        } else {
            Patience::WhileAnswering
        }
    }

    /// Tells whether a message is acknowledged before its session groups have committed it.
    pub fn is_early(&self, message: &Outgoing, matched: &Matched) -> bool {
        // A message with a key always waits for all groups, because a group drops a message whose key is marked done.
        message.dedup_key.is_none()
            && matched.is_stored(message.route_qos())
            && self.durability.ack_of(&message.topic) == Ack::Local
            // A sink deletes the original once its output is confirmed.
            && !LaneId::fits(message.publisher.as_bytes())
    }

    /// Hands a message to the groups with matching durable sessions or sinks. Adds the full ones to `full`.
    pub(super) fn enqueue_in_groups(
        &self,
        message: &Outgoing,
        matched: &Matched,
        ForGroups { completion, origin }: ForGroups<'_>,
        full: &mut Vec<Full>,
    ) {
        if matched.groups.is_empty() && matched.sinks.is_empty() {
            return;
        }
        let is_reliable = message.route_qos() > QoS::AtMostOnce;
        let skipped = matched
            .owner
            .filter(|_| message.skips_owner)
            .map(|owner| owner.group);
        let wanting = matched
            .groups
            .iter()
            .filter(|(group, _)| Some(*group) != skipped);
        let wanting = wanting.filter(|(_, wants_all)| is_reliable || *wants_all);
        let mut groups = Groups::from_iter(wanting.map(|(group, _)| (*group, None)));
        matched.add_lanes(message, &self.stamp_clock, &mut groups);
        if groups.is_empty() {
            return;
        }
        // A publisher whose own subscription has No Local does not hear "no subscribers".
        let is_in_doubt = matched.has_only_owner() && !matched.is_own;
        if let Some(completion) = completion.filter(|_| is_in_doubt) {
            completion.assume_unmatched();
        }
        let enqueue = Enqueue {
            owner: matched.owner.map(|owner| owner.place),
            message: Some(Publication {
                origin: self.queued_origin(message),
                ..message.publication(now_ms())
            }),
            publisher: message.publisher.as_bytes().clone(),
            key: message.dedup_key,
            to: None,
            origin,
            assembled: None,
            share: Bytes::new(),
            sinks: None,
            generation: 0,
            detour_version: 0,
        };

        for (group, sinks) in groups {
            let completion = completion.map(|completion| {
                completion.add();
                Arc::clone(completion)
            });
            let progress = completion
                .clone()
                .map(|completion| completion as Arc<dyn Progress>);
            let mut enqueue = Enqueue {
                sinks,
                ..enqueue.clone()
            };
            let span = self.tracer.enqueue(message, group, &mut enqueue);
            let routing = message.routing.clone();
            let done = move |reply: EnqueueReply| {
                drop(routing);
                Count::UNMATCHED.add((is_in_doubt && reply.unmatched).into());
                if reply.overtaken {
                    super::count_abandoned(1);
                }
                span.end(Outcome::of_enqueue(&reply));
                if let Some(completion) = completion {
                    completion.handle_enqueued(&reply);
                }
            };
            let class = self.cluster().enqueue(group, enqueue, progress, done);
            full.extend(class.map(|class| Full::Group(group, class)));
        }
    }
}

impl MatchedShare {
    /// The session group whose queue takes a message of this QoS.
    pub(super) fn queue_group(&self, qos: QoS) -> Option<GroupId> {
        let takes = |(_, all): &(GroupId, bool)| *all || qos > QoS::AtMostOnce;
        self.queue.filter(takes).map(|(group, _)| group)
    }
}

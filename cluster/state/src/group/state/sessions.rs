//! Applies the commands that clients and publishers send for durable sessions.

use std::ops::Range;

use bytes::Bytes;
use flotte_cluster_process::task::step_over;
use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{
    Addressee, DropExpired, Enqueue, EnqueueReply, GroupWants, Publication, QueueRule,
    RefusePublish, RefusePublishReply, Release, ReleaseReply, ReplayStep, Settle, SettleReply,
    StorePublish, StorePublishReply, Subscribe, SubscribeReply,
};

use super::{Effects, GroupState, end_due};
use crate::fences::Arrival;
use crate::group::EndCause;
use crate::group::clients::Client;
use crate::group::outbox::{Held, OutboxEntry};
use crate::group::sessions::{
    Backlog, BacklogSum, EndedBacklog, Expiry, Reporter, SessionNo, To, parse,
};
use crate::group::{QueueOwner, QueueRules};

impl GroupState {
    /// What the queues of this replica hold.
    pub fn backlog(&self) -> BacklogSum {
        self.sessions.backlog(!self.gate.is_idle())
    }

    /// Tells whether a client that resumes its session may have messages to read: in its own queue, or in a shared one.
    pub fn has_backlog(&self, id: &[u8]) -> bool {
        let session = self.client(id).and_then(|client| client.session);
        session.is_some_and(|number| {
            let mut filters = self.sessions.filters_of(number);
            self.sessions.count_from(number, 0) > 0
                || filters.any(|(filter, _)| filter.starts_with("$share/"))
        })
    }

    /// The queues of the sessions in these slots.
    pub fn backlogs(&self, slots: Range<usize>) -> impl Iterator<Item = Backlog<'_>> {
        self.sessions.backlogs(slots).map(|one| {
            let is_left = !one.is_connected && one.messages > 0;
            let expiry = is_left.then(|| self.expiry_of(one.name)).flatten();
            Backlog { expiry, ..one }
        })
    }

    /// Set if a client is offline, and its session will expire.
    pub fn expiry_of(&self, id: &[u8]) -> Option<Expiry> {
        let client = self.clients.get(id)?;
        let (since_ms, due_ms) = client.offline_since_ms.zip(end_due(client))?;
        Some(Expiry { since_ms, due_ms })
    }

    /// Reports the messages of a session that ends although its client has not asked for that.
    pub(super) fn note_loss(
        &self,
        id: &[u8],
        client: &Client,
        cause: EndCause,
        effects: &mut Effects,
    ) {
        let queue = client
            .session
            .and_then(|number| self.sessions.holds(number));
        if let Some(messages @ 1..) = queue.map(|queue| queue.messages) {
            effects.ended_backlogs.push(EndedBacklog {
                name: String::from_utf8_lossy(id).into_owned(),
                is_shared: false,
                cause,
                messages,
            });
        }
    }

    /// Call it when a connection ends, before its session changes. Until its Close, it may have sent any job in its window.
    pub(super) fn await_report(&mut self, client: &Client) {
        if let Some(number) = client.session {
            self.sessions.await_report(number, client.epoch);
        }
    }

    /// Ends the client's durable session, if it has one.
    pub(super) fn end_session(&mut self, client: &mut Client, effects: &mut Effects) {
        client.sn = None;
        if let Some(number) = client.session.take() {
            effects
                .unwanted
                .extend(self.sessions.end(number, self.index));
        }
    }

    pub(super) fn enqueue(
        &mut self,
        from: NodeId,
        enqueue: Enqueue,
        effects: &mut Effects,
    ) -> EnqueueReply {
        let Enqueue {
            message,
            publisher,
            owner,
            key,
            to,
            origin,
            assembled,
            share,
            sinks,
            generation,
            detour_version,
        } = enqueue;
        let Some(mut message) = message else {
            return EnqueueReply::default();
        };
        let Some(whole) = self.assembled(from, assembled, message.properties, message.payload)
        else {
            return overtaken();
        };
        (message.properties, message.payload) = whole;
        // A message that follows an old route must not get between the copies of a queue that is being restored.
        if self.is_loading() {
            return unmatched();
        }
        let now = self.time_ms;
        let is_late = |origin| {
            let arrival = Arrival {
                publisher: &publisher,
                origin,
                topic: &message.topic,
                retain: message.retain,
                version: message.retain_index,
            };
            !self.fences.admit_message(&arrival, now)
        };
        if origin.is_some_and(is_late) {
            return overtaken();
        }
        if self
            .sessions
            .shares()
            .has_ended_for(&share, generation, detour_version)
        {
            return EnqueueReply::default();
        }
        if !share.is_empty() {
            return self.enqueue_shared(&share, &publisher, &message, key.as_ref(), effects);
        }
        // A retry of a rejected message is rejected too, so its key need not be stored.
        if let Some(to) = to.as_ref().filter(|to| to.connected)
            && !self.is_connected_by(&to.client, to.epoch)
            && !key.is_some_and(|key| self.keys.contains(&key))
        {
            return unmatched();
        }
        // A known key means a duplicate: the message is already enqueued.
        if key.is_some_and(|key| !self.keys.insert(&key)) {
            return EnqueueReply::default();
        }
        let mut reply = EnqueueReply::default();
        if sinks.as_ref().is_none_or(|copies| !copies.only) {
            reply = self.enqueue_checked(&message, &publisher, owner, to, effects);
        }
        if let Some(copies) = sinks {
            self.enqueue_for_sinks(&message, &copies, &mut reply, effects);
        }
        reply
    }

    /// Queues a new message for its addressee, or for all matching sessions.
    fn enqueue_checked(
        &mut self,
        message: &Publication,
        publisher: &Bytes,
        owner: Option<flotte_proto::DeviceOwner>,
        to: Option<Addressee>,
        effects: &mut Effects,
    ) -> EnqueueReply {
        if let Some(to) = &to
            && let (Some(step), Some(number)) = (&to.replay, self.session_of(&to.client, to.epoch))
        {
            return self.replay(number, step, &to.subscription_ids, message, effects);
        }
        let to = match &to {
            None => To::Subscribers { publisher, owner },
            Some(to) => match self.session_of(&to.client, to.epoch) {
                Some(number) if to.connected => {
                    To::Member(number, &to.subscription_ids, to.source.as_deref())
                }
                Some(number) => To::One(number, &to.subscription_ids),
                None => {
                    return unmatched();
                }
            },
        };
        let enqueued = self.sessions.enqueue(message, to, self.time_ms);
        effects.updates.extend(enqueued.updates);
        EnqueueReply {
            unmatched: !enqueued.is_matched,
            refused: enqueued.is_refused,
            ..EnqueueReply::default()
        }
    }

    /// Queues a replayed retained message for a subscription.
    fn replay(
        &mut self,
        number: SessionNo,
        step: &ReplayStep,
        ids: &[u32],
        message: &Publication,
        effects: &mut Effects,
    ) -> EnqueueReply {
        let taken = self
            .sessions
            .replay(number, step, ids, message, self.time_ms);
        let mut reply = EnqueueReply {
            held: taken.is_none(),
            superseded: !self.sessions.is_replaying(number, step),
            ..EnqueueReply::default()
        };
        if let Some((end, enqueued)) = taken {
            reply.end = end;
            effects.updates.extend(enqueued.updates);
        }
        reply
    }

    pub(super) fn subscribe(
        &mut self,
        subscribe: &Subscribe,
        effects: &mut Effects,
    ) -> SubscribeReply {
        let mut reply = SubscribeReply::default();
        let Some(number) = self.session_of(&subscribe.client, subscribe.epoch) else {
            reply.elsewhere = true;
            return reply;
        };
        for text in &subscribe.removed {
            if let Ok(text) = std::str::from_utf8(text) {
                let unwanted = self.sessions.unsubscribe(number, text, self.index);
                effects.unwanted.extend(unwanted);
            }
        }
        for subscription in &subscribe.set {
            // The filters were already validated: see `commands`.
            let Ok(filter) = parse(subscription.filter.clone()) else {
                continue;
            };
            let wanted = self
                .sessions
                .subscribe(number, &filter, subscription, self.index);
            let wanted = wanted.map_or(GroupWants::default(), |wanted| GroupWants {
                wants: wanted.wants.into(),
                version: wanted.version,
                lanes: 0,
                added: 0,
            });
            reply.wants.push(wanted);
        }
        reply
    }

    pub(super) fn settle(&mut self, settle: &Settle, effects: &mut Effects) -> SettleReply {
        let mut reply = SettleReply::default();
        for (place, one) in (0..).zip(&settle.sessions) {
            if !one.share.is_empty() {
                if !self.settle_shared(one, effects) && one.intake.is_some() {
                    reply.elsewhere.push(place);
                }
                continue;
            }
            let client = self.clients.get(&one.client);
            if client.is_none_or(|client| client.epoch != one.epoch) {
                reply.elsewhere.push(place);
            }
            self.sessions.heard_refusals(one.epoch, &one.runs);
            if let Some(client) = client
                && let Some(number) = client.session
            {
                let from = Reporter {
                    epoch: one.epoch,
                    is_current: client.epoch == one.epoch && client.is_connected(),
                };
                let updates = self.sessions.settle(number, from, &one.runs);
                effects.updates.extend(updates);
                if let Some(sequence) = one.wants.filter(|_| from.is_current) {
                    self.sessions.lend_to(number, sequence);
                }
                if client.epoch == one.epoch {
                    self.sessions.handle_replayed(number, &one.replayed);
                }
            }
        }
        reply
    }

    /// Gives all queues the limits of these rules, whether their clients are connected or not.
    pub(super) fn apply_queue_rules(&mut self, rules: &[QueueRule]) {
        let followed = self.followed.take().filter(|known| known.are(rules));
        // Each node sends its rules when it starts, and they are nearly always the same.
        let rules = followed.unwrap_or_else(|| {
            let rules = QueueRules::new(rules);
            step_over(self.sessions.len(), || {
                for (id, client) in self.clients.iter() {
                    if let Some((number, owner)) = queue_of(id, client) {
                        self.sessions.apply_rules(number, owner, &rules);
                    }
                }
            });
            rules
        });
        self.sessions.shares_mut().0.apply_rules(&rules);
        self.followed = Some(rules);
    }

    /// Notes whether a client that has just connected follows the rules that all others follow.
    pub(super) fn note_limits(&mut self, id: &[u8], client: &Client) {
        if let Some((number, owner)) = queue_of(id, client) {
            let change = |rules: &QueueRules| self.sessions.limits_to_change(number, owner, rules);
            self.followed.take_if(|rules| change(rules).is_some());
        }
    }

    pub(super) fn drop_expired(&mut self, queues: &DropExpired, effects: &mut Effects) {
        self.sessions.paging.handle_sweep();
        for id in &queues.clients {
            if let Some(number) = self.clients.get(id).and_then(|client| client.session) {
                self.sessions.drop_expired(number, self.time_ms);
            }
        }
        self.sweep_shares(&queues.shares, effects);
    }

    /// Puts a QoS 2 publish into the outbox, like a will, so that it survives a failure of the client's node.
    pub(super) fn store_publish(&mut self, from: NodeId, store: StorePublish) -> StorePublishReply {
        let mut reply = StorePublishReply {
            floor: self.outbox.floor(),
            ..StorePublishReply::default()
        };
        let packet_id = u16::try_from(store.packet_id).unwrap_or(0);
        let message = store.message.and_then(|mut message| {
            (message.properties, message.payload) =
                self.assembled(from, store.assembled, message.properties, message.payload)?;
            Some(message)
        });
        let (Some(number), Some(mut message)) =
            (self.session_of(&store.client, store.epoch), message)
        else {
            reply.elsewhere = true;
            return reply;
        };
        reply.refused =
            store.repeated && self.sessions.has_refused(number, store.packet_id, &message);
        if !reply.refused && self.sessions.begin_publish(number, packet_id) {
            if self.sessions.level >= FeatureLevel::FULL_FENCES {
                message.publish_epoch = store.epoch;
            }
            let client = store.client;
            let held = Some(Held::by_opener(self.time_ms, &message));
            self.outbox.push(OutboxEntry {
                client,
                message,
                held,
            });
            reply.key = self.outbox.last_key;
        }
        reply
    }

    /// Ends a stored publish in one step. Otherwise a failure in between could lose the message or free its packet id too early.
    pub(super) fn refuse(&mut self, refuse: &RefusePublish) -> RefusePublishReply {
        let mut reply = RefusePublishReply::default();
        let Some(number) = self.session_of(&refuse.client, refuse.epoch) else {
            reply.elsewhere = true;
            return reply;
        };
        match self.outbox.take(refuse.key) {
            Some(message) => self.sessions.refuse_publish(number, refuse, &message),
            None => reply.published = true,
        }
        reply
    }

    pub(super) fn release(&mut self, release: &Release) -> ReleaseReply {
        let Some(number) = self.session_of(&release.client, release.epoch) else {
            return ReleaseReply { elsewhere: true };
        };
        self.sessions.release(number, &release.packet_ids);
        ReleaseReply::default()
    }
}

fn overtaken() -> EnqueueReply {
    EnqueueReply {
        overtaken: true,
        ..EnqueueReply::default()
    }
}

fn unmatched() -> EnqueueReply {
    EnqueueReply {
        unmatched: true,
        ..EnqueueReply::default()
    }
}

/// The session of a client, and the names that select its queue rule. The lane of a sink follows no rule.
fn queue_of<'a>(id: &'a [u8], client: &'a Client) -> Option<(SessionNo, QueueOwner<'a>)> {
    (!LaneId::fits(id)).then_some(())?;
    let (id, user) = (str::from_utf8(id).ok()?, client.user.as_deref());
    Some((client.session?, QueueOwner::Client { id, user }))
}

//! SUBSCRIBE and UNSUBSCRIBE. They take effect on this node when they arrive, unless they are `held`. They are answered in order.
//! SUBACK is sent only after every node that can accept a publish knows the subscription. Retained messages follow SUBACK and do
//! not delay later requests.

pub(super) mod deferred;
pub(super) mod held;
mod lingering;
mod replay_queue;
pub(super) mod requests;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::handle::{Refused, Subscribed};
use flotte_cluster::wire::Subscription as StoredSubscription;
use flotte_mqtt::packet::{
    Packet, RetainHandling, SubAck, Subscribe, SubscribeOptions, UnsubAck, Unsubscribe,
};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_mqtt::{ByteStr, QoS, Version};
use futures::FutureExt;
use futures::future::BoxFuture;
use metrics::counter;
use tracing::debug;

use super::access::Grant;
use super::close::end::reason_of;
use super::events::label_of;
use super::handshake::resuming::record_of;
use super::{Connection, End, Worker};
use crate::admission::Refusal;
use crate::notices::Cause;
use crate::router::{PendingRoutes, Permit, Replay, ReplayProgress};
use crate::session::{Durable, Output, Session, flush_dirty, mark_dirty};
use requests::Answer;

/// How often an acknowledgement that waits for the lease checks it again.
const LEASE_PAUSE: Duration = Duration::from_millis(20);

impl Connection {
    /// Resumes the replays that a previous connection left unfinished.
    pub(super) fn resume_replays(&mut self, replays: Vec<Replay>) {
        if !replays.is_empty() {
            let requests = self.requests.get_or_insert_default();
            requests.replay(replays, &self.worker.shared.router);
        }
    }

    fn subscribe(&mut self, subscribe: &Subscribe, turn: Permit) -> Result<(), End> {
        let id = subscribe.properties.subscription_ids().next().unwrap_or(0);
        let available = self.worker.shared.config.mqtt.subscription_ids_available;
        if id != 0 && !available {
            let reason = ReasonCode::SubscriptionIdentifiersNotSupported;
            return Err(End::Refused(reason));
        }
        let filters = self.filters_of(subscribe)?;
        let (mut reasons, mut durable, mut replays) = (Vec::new(), Vec::new(), Vec::new());
        let mut routes = PendingRoutes::default();
        for (filter, options) in filters {
            if let Some(refusal) = self.refusal(&filter) {
                self.note_refused_filter(&filter, label_of(refusal), refusal.name());
                reasons.push(refusal);
                continue;
            }
            let options = self.options(&filter, options);
            let Some(grant) = self.grant(&filter, options.qos) else {
                // [MQTT-3.9.3-1] of 5.0, 0x80 in 3.1.1
                reasons.push(ReasonCode::NotAuthorized);
                continue;
            };
            reasons.push(ReasonCode::granted(options.qos));
            self.note_subscribed(&filter, options.qos as u8);
            let known = self.remember(&filter, options, grant);
            let mut replay = self.replay_of(&filter, options, known, id);
            if let Some(replay) = &mut replay {
                replay.since = self.session.output().lock().expect_replay();
            }
            let router = &self.worker.shared.router;
            router.subscribe(&self.session, &filter, options, id, &mut routes);
            if self.session.is_ended() {
                // The session ended concurrently, and its cleanup may have missed this subscription.
                router.unsubscribe(&self.session, &filter);
                return Err(End::TakenOver);
            }
            if self.session.is_durable() {
                let progress = replay.as_ref().and_then(|replay| replay.progress.as_ref());
                durable.push(StoredSubscription {
                    replay: progress.map(|_| Default::default()),
                    id_block: router.id_block_to_store(&self.session, &filter),
                    ..record_of(&filter, options, id)
                });
            }
            replays.extend(replay);
        }
        let stored = self.session.stored().filter(|_| !durable.is_empty());
        let stored = stored.map(|stored| stored.session().subscribe(durable, Vec::new()));
        let suback = SubAck {
            packet_id: subscribe.packet_id,
            reasons,
            properties: Default::default(),
        };
        let responder = self.responder();
        let answer = async move {
            let subscribed = responder
                .wait_for_routes(routes, stored, Some(turn))
                .await?;
            responder.prepare(&mut replays, &subscribed).await?;
            responder.acknowledge(suback.into()).await?;
            Ok(replays)
        };
        let requests = self.requests.get_or_insert_default();
        requests.push_change(answer.boxed_local());
        Ok(())
    }

    /// Parses all filters before any of them takes effect.
    fn filters_of(
        &self,
        subscribe: &Subscribe,
    ) -> Result<Vec<(SubscriptionFilter, SubscribeOptions)>, End> {
        let mut filters = Vec::with_capacity(subscribe.filters.len());
        for (text, options) in &subscribe.filters {
            let filter = self.parse(text)?;
            if filter.share.is_some() && options.no_local {
                // [MQTT-3.8.3-4]
                return Err(End::Refused(ReasonCode::ProtocolError));
            }
            if let (Some(missing), Version::V5) = (self.unavailable(&filter), self.version) {
                // CONNACK announced the feature as unavailable, so this is a protocol error (sections 3.2.2.3.11, 3.2.2.3.13).
                return Err(End::Refused(missing));
            }
            filters.push((filter, *options));
        }
        Ok(filters)
    }

    /// Returns the effective options of a subscription. An MQTT 3.x bridge gets Retain As Published and No Local, so that the
    /// messages it forwards stay retained and do not loop back.
    fn options(&self, filter: &SubscriptionFilter, asked: SubscribeOptions) -> SubscribeOptions {
        let is_bridge = self.decoder.is_bridge();
        SubscribeOptions {
            qos: asked.qos.min(self.max_qos),
            // [MQTT-3.8.3-4]: No Local is not allowed on shared subscriptions.
            no_local: asked.no_local || is_bridge && filter.share.is_none(),
            retain_as_published: asked.retain_as_published || is_bridge,
            ..asked
        }
    }

    fn unsubscribe(&mut self, unsubscribe: &Unsubscribe) -> Result<(), End> {
        let filters = unsubscribe.filters.iter().map(|text| self.parse(text));
        let filters: Vec<SubscriptionFilter> = filters.collect::<Result<_, _>>()?;
        let mut reasons = Vec::with_capacity(filters.len());
        let removed = filters.iter().map(|filter| filter.to_string().into());
        let stored = self.session.stored();
        stored.into_iter().for_each(Durable::recheck_queue);
        let stored = stored.map(|stored| stored.session().subscribe(Vec::new(), removed.collect()));
        for filter in filters {
            self.session.subscriptions().lock().remove(&filter);
            let router = &self.worker.shared.router;
            reasons.push(if router.unsubscribe(&self.session, &filter) {
                router.leave_share(&self.session, &filter);
                self.note_unsubscribed(&filter);
                ReasonCode::Success
            } else {
                ReasonCode::NoSubscriptionExisted
            });
        }
        let unsuback = UnsubAck {
            packet_id: unsubscribe.packet_id,
            reasons,
            properties: Default::default(),
        };
        let responder = self.responder();
        let answer = async move {
            responder
                .wait_for_routes(PendingRoutes::default(), stored, None)
                .await?;
            responder.acknowledge(unsuback.into()).await?;
            Ok(Vec::new())
        };
        let requests = self.requests.get_or_insert_default();
        requests.push_change(answer.boxed_local());
        Ok(())
    }

    /// Sends `packet` once the cluster has committed the request.
    pub(super) fn answer_after(
        &mut self,
        committed: BoxFuture<'static, Result<(), Refused>>,
        packet: Packet,
    ) {
        let responder = self.responder();
        let answer = async move {
            committed.await.map_err(reason_of)?;
            responder.acknowledge(packet).await?;
            Ok(Vec::new())
        };
        self.await_answer(answer.boxed_local());
    }

    /// Parses a filter and adds the mountpoint, if there is one.
    fn parse(&self, text: &ByteStr) -> Result<SubscriptionFilter, End> {
        let theirs = SubscriptionFilter::parse(text.clone().compact());
        let whole = theirs.and_then(|filter| match self.mountpoint() {
            None => Ok(filter),
            Some(mountpoint) => mountpoint.filter(&filter),
        });
        whole.map_err(|e| {
            debug!(error = %e, "topic filter");
            End::Refused(e.reason())
        })
    }

    pub(super) fn await_answer(&mut self, answer: Answer) {
        let requests = self.requests.get_or_insert_default();
        requests.push(answer);
    }

    pub(super) fn responder(&self) -> Responder {
        Responder {
            worker: Rc::clone(&self.worker),
            session: Arc::clone(&self.session),
            epoch: self.epoch,
        }
    }

    /// Returns the replay of retained messages for a subscription, if it needs one.
    fn replay_of(
        &self,
        filter: &SubscriptionFilter,
        options: SubscribeOptions,
        known: bool,
        id: u32,
    ) -> Option<Replay> {
        let wanted = match options.retain_handling {
            RetainHandling::SendAlways => true,
            RetainHandling::SendIfNew => !known,
            RetainHandling::Never => false,
        };
        // Shared subscriptions get no retained messages.
        (wanted && filter.share.is_none()).then(|| Replay {
            session: Arc::clone(&self.session),
            epoch: self.epoch,
            filter: filter.filter.clone(),
            qos: options.qos,
            id,
            since: 0,
            upto: 0,
            bounds: Default::default(),
            has_live_copies: false,
            is_renewal: known,
            // A replay at QoS 0 may be lost with the connection, so the cluster does not track it.
            progress: (self.session.is_durable() && options.qos > QoS::AtMostOnce)
                .then(ReplayProgress::default),
        })
    }

    /// Returns the reason to reject a well-formed filter, if any.
    fn refusal(&self, filter: &SubscriptionFilter) -> Option<ReasonCode> {
        let levels_max = self.worker.shared.config.mqtt.max_topic_levels;
        if filter.filter.level_count() > usize::from(levels_max) {
            return Some(ReasonCode::TopicFilterInvalid);
        }
        if let Some((label, why)) = self.limit_reached_by(filter) {
            counter!("flotte_subscriptions_refused_total", "reason" => label).increment(1);
            self.log(Cause::SubscriptionRefused(why));
            return Some(ReasonCode::QuotaExceeded);
        }
        // [MQTT-3.8.3-2] of 3.1.1
        self.unavailable(filter)
    }

    /// Returns a reason code if the filter uses a feature that is disabled.
    fn unavailable(&self, filter: &SubscriptionFilter) -> Option<ReasonCode> {
        let config = &self.worker.shared.config.mqtt;
        if filter.filter.is_wildcard() && !config.wildcard_available {
            Some(ReasonCode::WildcardSubscriptionsNotSupported)
        } else if filter.share.is_some() && !config.shared_available {
            Some(ReasonCode::SharedSubscriptionsNotSupported)
        } else {
            None
        }
    }

    /// The label and the text of the limit that prevents this subscription, if any. An existing one can always be replaced.
    fn limit_reached_by(
        &self,
        filter: &SubscriptionFilter,
    ) -> Option<(&'static str, &'static str)> {
        let shared = &self.worker.shared;
        let subscriptions = self.session.subscriptions().lock();
        let full = if subscriptions.len() >= shared.config.session.subscriptions_max as usize {
            ("quota", "`session.subscriptions_max` is reached")
        } else if shared.admission.is_short_of_memory() {
            ("memory", Refusal::Memory.why())
        } else {
            return None;
        };
        (!subscriptions.contains(filter)).then_some(full)
    }

    /// Stores the subscription in the session. Returns whether it already existed.
    fn remember(
        &self,
        filter: &SubscriptionFilter,
        options: SubscribeOptions,
        grant: Grant,
    ) -> bool {
        let mut subscriptions = self.session.subscriptions().lock();
        self.session.note_grant(&subscriptions, grant.generation());
        let is_known = subscriptions.insert(filter, options);
        let count = subscriptions.len();
        drop(subscriptions);
        let max = self.worker.shared.config.session.subscriptions_max as usize;
        if !is_known && count == max - max / 10 {
            self.log(Cause::ManySubscriptions);
        }
        is_known
    }

    fn log(&self, cause: Cause) {
        let client = self.session.client.as_str();
        self.worker.shared.notices.log(cause, client, || "");
    }
}

/// The parts of a connection that a pending answer needs.
pub(super) struct Responder {
    worker: Rc<Worker>,
    session: Arc<Session>,
    epoch: u64,
}

impl Responder {
    /// Waits until all nodes know the routes. Returns the change of a durable session, or else one at index 0.
    async fn wait_for_routes(
        &self,
        routes: PendingRoutes,
        stored: Option<BoxFuture<'static, Result<Subscribed, Refused>>>,
        turn: Option<Permit>,
    ) -> Result<Subscribed, ReasonCode> {
        let limit = self.worker.shared.barrier_max();
        let cluster = self.worker.shared.cluster();
        let set = async {
            let (mut last, mut subscribed) = (routes.applied().await?, Subscribed::default());
            if let Some(stored) = stored {
                subscribed = stored.await?;
                last = last.max(subscribed.routed);
            }
            // Release the turn first. The barrier may wait for a dead node, and causes no load meanwhile.
            drop(turn);
            if let Some(index) = last {
                cluster.barrier(index).await?;
            }
            Ok::<_, Refused>(subscribed)
        };
        let result = tokio::time::timeout(limit, set).await;
        if let Ok(Err(Refused::Overtaken)) = result {
            return Err(ReasonCode::SessionTakenOver);
        }
        let Ok(Ok(subscribed)) = result else {
            debug!("a subscription did not reach all nodes in time");
            // Disconnect instead of sending a SUBACK that may be false.
            return Err(ReasonCode::UseAnotherServer);
        };
        Ok(subscribed)
    }

    /// Sets where the replays end, and drops those that have nothing to send.
    async fn prepare(
        &self,
        replays: &mut Vec<Replay>,
        subscribed: &Subscribed,
    ) -> Result<(), ReasonCode> {
        let router = &self.worker.shared.router;
        replays.retain(|one| !subscribed.unretained.contains(one.filter.text().as_bytes()));
        let progress = replays.iter_mut().filter_map(|one| one.progress.as_mut());
        progress.for_each(|progress| progress.since = subscribed.index);
        let bounded = router.bound_replays(replays, subscribed.index).await;
        bounded.map_err(|_| ReasonCode::UseAnotherServer)?;
        replays.retain(|replay| router.is_worth_replaying(replay));
        Ok(())
    }

    async fn acknowledge(&self, packet: Packet) -> Result<(), ReasonCode> {
        self.respond(|output| output.send(&packet)).await
    }

    /// Queues an answer with `send` as soon as this node holds its lease.
    pub(super) async fn respond(
        &self,
        send: impl FnOnce(&mut Output) -> Result<(), ReasonCode>,
    ) -> Result<(), ReasonCode> {
        while !self.worker.shared.cluster().lease().held() {
            tokio::time::sleep(LEASE_PAUSE).await;
        }
        let mut output = self.session.output().lock();
        if self.session.epoch() != self.epoch {
            return Ok(());
        }
        send(&mut output)?;
        let dirty = output.needs_flush();
        drop(output);
        if dirty {
            mark_dirty(&self.session);
        }
        flush_dirty(self.worker.shared.cluster().lease());
        Ok(())
    }
}

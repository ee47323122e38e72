//! SUBSCRIBE and UNSUBSCRIBE. They take effect on this node when they arrive, unless they must wait (see `order`). They are answered in order.
//! SUBACK is sent only after every node that can accept a publish knows the subscription. Retained messages follow SUBACK and do
//! not delay later requests.

pub(super) mod order;

use std::sync::Arc;

use flotte_cluster::wire::Subscription as StoredSubscription;
use flotte_mqtt::packet::{
    RetainHandling, SubAck, Subscribe, SubscribeOptions, UnsubAck, Unsubscribe,
};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::topic::{Mountpoint, SubscriptionFilter};
use flotte_mqtt::{ByteStr, QoS, Version};
use futures::FutureExt;
use metrics::counter;
use tracing::debug;

use super::access::{self, Grant};
use super::events::label_of;
use super::handshake::resuming::record_of;
use super::requests::{Answer, Responder};
use super::{Client, End};
use crate::admission::Refusal;
use crate::notices::Cause;
use crate::router::{PendingRoutes, Permit, Replay, ReplayProgress};
use crate::session::Durable;

/// Changes the subscriptions of a client.
pub(super) struct Subscriber<'a> {
    pub(super) client: Client<'a>,
    pub(super) mountpoint: Option<&'a Mountpoint>,
    pub(super) max_qos: QoS,
    /// The client has connected as an MQTT 3.x bridge.
    pub(super) is_bridge: bool,
}

impl Subscriber<'_> {
    fn subscribe(&self, subscribe: &Subscribe, permit: Permit) -> Result<Answer, End> {
        let id = subscribe.properties.subscription_ids().next().unwrap_or(0);
        let available = self
            .client
            .worker
            .shared
            .config
            .mqtt
            .subscription_ids_available;
        if id != 0 && !available {
            let reason = ReasonCode::SubscriptionIdentifiersNotSupported;
            return Err(End::Refused(reason));
        }
        let filters = self.filters_of(subscribe)?;
        let (mut reasons, mut durable, mut replays) = (Vec::new(), Vec::new(), Vec::new());
        let mut routes = PendingRoutes::default();
        for (filter, options) in filters {
            if let Some(refusal) = self.refusal(&filter) {
                self.client
                    .note_refused_filter(&filter, label_of(refusal), refusal.name());
                reasons.push(refusal);
                continue;
            }
            let options = self.options(&filter, options);
            let Some(grant) = access::grant(self.client, &filter, options.qos) else {
                // [MQTT-3.9.3-1] of 5.0, 0x80 in 3.1.1
                reasons.push(ReasonCode::NotAuthorized);
                continue;
            };
            reasons.push(ReasonCode::granted(options.qos));
            self.client.note_subscribed(&filter, options.qos as u8);
            let known = self.remember(&filter, options, grant);
            let mut replay = self.replay_of(&filter, options, known, id);
            if let Some(replay) = &mut replay {
                replay.since = self.client.session.output().lock().expect_replay();
            }
            let router = &self.client.worker.shared.router;
            router.subscribe(self.client.session, &filter, options, id, &mut routes);
            if self.client.session.is_ended() {
                // The session ended concurrently, and its cleanup may have missed this subscription.
                router.unsubscribe(self.client.session, &filter);
                return Err(End::TakenOver);
            }
            if self.client.session.is_durable() {
                let progress = replay.as_ref().and_then(|replay| replay.progress.as_ref());
                durable.push(StoredSubscription {
                    replay: progress.map(|_| Default::default()),
                    id_block: router.id_block_to_store(self.client.session, &filter),
                    ..record_of(&filter, options, id)
                });
            }
            replays.extend(replay);
        }
        let stored = self.client.session.stored().filter(|_| !durable.is_empty());
        let stored = stored.map(|stored| stored.session().subscribe(durable, Vec::new()));
        let suback = SubAck {
            packet_id: subscribe.packet_id,
            reasons,
            properties: Default::default(),
        };
        let responder = Responder::to(self.client);
        let answer = async move {
            let subscribed = responder
                .wait_for_routes(routes, stored, Some(permit))
                .await?;
            responder.prepare(&mut replays, &subscribed).await?;
            responder.acknowledge(suback.into()).await?;
            Ok(replays)
        };
        Ok(answer.boxed_local())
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
            if let (Some(missing), Version::V5) = (self.unavailable(&filter), self.client.version) {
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
        SubscribeOptions {
            qos: asked.qos.min(self.max_qos),
            // [MQTT-3.8.3-4]: No Local is not allowed on shared subscriptions.
            no_local: asked.no_local || self.is_bridge && filter.share.is_none(),
            retain_as_published: asked.retain_as_published || self.is_bridge,
            ..asked
        }
    }

    fn unsubscribe(&self, unsubscribe: &Unsubscribe) -> Result<Answer, End> {
        let filters = unsubscribe.filters.iter().map(|text| self.parse(text));
        let filters: Vec<SubscriptionFilter> = filters.collect::<Result<_, _>>()?;
        let mut reasons = Vec::with_capacity(filters.len());
        let removed = filters.iter().map(|filter| filter.to_string().into());
        let stored = self.client.session.stored();
        stored.into_iter().for_each(Durable::recheck_queue);
        let stored = stored.map(|stored| stored.session().subscribe(Vec::new(), removed.collect()));
        for filter in filters {
            self.client.session.subscriptions().lock().remove(&filter);
            let router = &self.client.worker.shared.router;
            reasons.push(if router.unsubscribe(self.client.session, &filter) {
                router.leave_share(self.client.session, &filter);
                self.client.note_unsubscribed(&filter);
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
        let responder = Responder::to(self.client);
        let answer = async move {
            responder
                .wait_for_routes(PendingRoutes::default(), stored, None)
                .await?;
            responder.acknowledge(unsuback.into()).await?;
            Ok(Vec::new())
        };
        Ok(answer.boxed_local())
    }

    /// Parses a filter and adds the mountpoint, if there is one.
    fn parse(&self, text: &ByteStr) -> Result<SubscriptionFilter, End> {
        let theirs = SubscriptionFilter::parse(text.clone().compact());
        let whole = theirs.and_then(|filter| match self.mountpoint {
            None => Ok(filter),
            Some(mountpoint) => mountpoint.filter(&filter),
        });
        whole.map_err(|e| {
            debug!(error = %e, "topic filter");
            End::Refused(e.reason())
        })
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
            session: Arc::clone(self.client.session),
            epoch: self.client.epoch,
            filter: filter.filter.clone(),
            qos: options.qos,
            id,
            since: 0,
            upto: 0,
            bounds: Default::default(),
            has_live_copies: false,
            is_renewal: known,
            // A replay at QoS 0 may be lost with the connection, so the cluster does not track it.
            progress: (self.client.session.is_durable() && options.qos > QoS::AtMostOnce)
                .then(ReplayProgress::default),
        })
    }

    /// Returns the reason to reject a well-formed filter, if any.
    fn refusal(&self, filter: &SubscriptionFilter) -> Option<ReasonCode> {
        let levels_max = self.client.worker.shared.config.mqtt.max_topic_levels;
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
        let config = &self.client.worker.shared.config.mqtt;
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
        let shared = &self.client.worker.shared;
        let subscriptions = self.client.session.subscriptions().lock();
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
        let mut subscriptions = self.client.session.subscriptions().lock();
        self.client
            .session
            .note_grant(&subscriptions, grant.generation());
        let is_known = subscriptions.insert(filter, options);
        let count = subscriptions.len();
        drop(subscriptions);
        let max = self.client.worker.shared.config.session.subscriptions_max as usize;
        if !is_known && count == max - max / 10 {
            self.log(Cause::ManySubscriptions);
        }
        is_known
    }

    fn log(&self, cause: Cause) {
        let client = self.client.session.client.as_str();
        self.client.worker.shared.notices.log(cause, client, || "");
    }
}

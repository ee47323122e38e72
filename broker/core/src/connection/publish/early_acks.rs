//! Messages that are acknowledged before their commit (`durability.ack = "local"`). The client will not repeat them. So its next
//! connection waits for them, and does not overtake them (P1, P9).

use std::cell::OnceCell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_cluster::clients::publisher::limits::early_acks_wait;
use flotte_cluster::handle::{self, topic_hash};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::{Origin, OutboxMessage};
use flotte_config::durability::Ack;
use flotte_config::listener::Config as Listener;
use flotte_mqtt::QoS;
use flotte_mqtt::reason::ReasonCode;
use futures::future::{self, BoxFuture, FutureExt};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::connection::Client;
use crate::router::{AckTarget, Completion, ForGroups, MatchCache, Matched, Outgoing};
use crate::state::Shared;

pub(in crate::connection) struct EarlyAcks {
    /// Set at the first early message.
    uncommitted: OnceCell<Uncommitted>,
    /// The hash of the topic of a retained will. The will may fence a retained message there, so that one is not acknowledged early.
    will_topic: Option<u32>,
    /// The will can move to any topic, as that of an MQTT-SN client.
    can_change_will: bool,
    /// The wait for the early messages of previous connections, once a publish has needed it. It gives `false` if some are stuck.
    previous: Option<future::Shared<BoxFuture<'static, bool>>>,
}

struct Uncommitted {
    /// Counts the uncommitted messages, and the connection itself.
    completion: Arc<Completion>,
    /// Resolves when that count is 0.
    committed: oneshot::Receiver<ReasonCode>,
    held: Option<handle::Uncommitted>,
}

impl EarlyAcks {
    pub(in crate::connection) fn new(
        shared: &Shared,
        listener: &Listener,
        will: Option<&OutboxMessage>,
    ) -> Option<Box<Self>> {
        shared.config.durability.has_local().then(|| {
            Box::new(Self {
                uncommitted: OnceCell::new(),
                will_topic: will
                    .filter(|will| will.retain)
                    .map(|will| topic_hash(&will.topic)),
                can_change_will: listener.is_sn(),
                previous: None,
            })
        })
    }

    /// Returns what a publish must wait for, if it is the first that could pass early messages of a previous connection.
    pub(super) fn await_previous(
        &mut self,
        client: Client<'_>,
        matches: &mut MatchCache,
        message: &Outgoing,
    ) -> Option<BoxFuture<'static, ()>> {
        let (shared, topic) = (&client.worker.shared, &message.topic);
        let could_pass = self.previous.is_none()
            && message.origin.is_some_and(|origin| origin.overtakes)
            && shared.config.durability.ack_of(topic) == Ack::Local
            && (shared.router)
                .matched_cached(matches, topic, &message.publisher)
                .is_stored(QoS::AtLeastOnce);
        if !could_pass {
            return None;
        }
        let (cluster, epoch) = (shared.cluster().clone(), client.epoch);
        let id = message.publisher.as_bytes().clone();
        let wait = async move { cluster.order().await_uncommitted(id, epoch).await };
        let wait = timeout(wait_max(shared), wait).map(|is_over| is_over == Ok(true));
        let wait = self.previous.insert(wait.boxed().shared());
        Some(wait.clone().map(drop).boxed())
    }

    /// Counts a message as early. Returns `None` if its acknowledgement must wait for its session groups.
    pub(super) fn admit(
        &self,
        shared: &Shared,
        message: &Outgoing,
        matched: &Matched,
    ) -> Option<ForGroups<'_>> {
        let is_on_will_topic = || {
            self.can_change_will
                || self.will_topic == Some(topic_hash(message.topic.as_str().as_bytes()))
        };
        if !shared.router.is_early(message, matched) || message.retain && is_on_will_topic() {
            return None;
        }
        let Uncommitted { completion, .. } = self.uncommitted.get_or_init(|| {
            let (task, committed) = oneshot::channel();
            Uncommitted {
                completion: Completion::new(AckTarget::Task(Mutex::new(Some(task)))),
                committed,
                held: shared
                    .cluster()
                    .order()
                    .hold_uncommitted(message.publisher.as_bytes().clone()),
            }
        });
        // After a complete wait, the fence drops only messages of nodes that went Down.
        let has_waited = self.previous.as_ref().and_then(future::Shared::peek) == Some(&true);
        let has_fence = shared.cluster().feature_level() >= FeatureLevel::SCOPED_FENCES;
        let origin = message.origin.filter(|_| has_fence).map(|origin| Origin {
            overtakes_early: origin.overtakes && has_waited,
            early: true,
            ..origin
        });
        Some(ForGroups {
            completion: Some(completion),
            origin,
        })
    }

    /// Returns whether the early messages of a closing connection are committed. If not, its next connection and a drain wait.
    pub(in crate::connection) fn close(self, shared: &Arc<Shared>) -> bool {
        let uncommitted = self.uncommitted.into_inner();
        let Some(Uncommitted {
            mut committed,
            mut held,
            ..
        }) = uncommitted.filter(|all| !all.completion.done())
        else {
            return true;
        };
        let shared = Arc::clone(shared);
        shared.closing.fetch_add(1, Ordering::AcqRel);
        tokio::spawn(async move {
            if timeout(wait_max(&shared), &mut committed).await.is_err() {
                held.iter_mut().for_each(handle::Uncommitted::set_stuck);
                let _ = committed.await;
            }
            drop(held);
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        });
        false
    }
}

fn wait_max(shared: &Shared) -> Duration {
    early_acks_wait(Duration::from_millis(
        shared.config.mqtt.publish_timeout_ms.into(),
    ))
}

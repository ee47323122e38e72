//! Publishes messages that have no connection: those of the API and of sinks. They take the way of a client's PUBLISH: they are retained,
//! routed and enqueued, and only then confirmed. Access rules do not apply.

pub mod limits;
pub mod sender;

use std::iter::Peekable;
use std::vec::IntoIter;

use flotte_cluster::PART_BYTES;
use flotte_cluster::handle::Refused;
use flotte_cluster::id::NodeRef;
use flotte_cluster::wire::{Retain, RetainResult};
use flotte_mqtt::QoS;
use flotte_mqtt::reason::ReasonCode;
use flotte_sparkplug::topic::Entity;
use futures::future::{BoxFuture, FutureExt as _};
use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::router::{AckTarget, Completion, DiskVerdict, Outgoing, RetainRefusal, retain_command};
use crate::session::flush_dirty;
use crate::sparkplug;
use crate::state::Shared;

/// The subscribers' sockets are written after this many messages. They are also written before each wait, because the task may go on
/// at another thread, and each thread has its own list of them.
const FLUSH_EVERY: usize = 64;

/// A message without a connection.
#[derive(Debug)]
pub struct Direct {
    pub message: Outgoing,
    /// If set, it replaces no retained message of another publisher with a higher index. It is then delivered without being retained.
    pub replaces_up_to: Option<u64>,
}

/// Why a message is not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("the disk of this node is full, so nothing was published: ask another node")]
    OwnDiskFull,
    #[error("the disks that would store the message are full, so nothing was published")]
    DisksFull,
    #[error(
        "nothing was published: `retained.max_messages` or `retained.max_bytes` is reached, or the memory or the disk is full"
    )]
    NotRetained,
    #[error(
        "a full queue has refused the message (`session.overflow`); other subscribers may have got it"
    )]
    QueueFull,
    #[error("this node stopped serving meanwhile, and the message may have been delivered")]
    Interrupted,
}

/// Whether a subscription has matched.
pub type Outcome = Result<bool, Failure>;

/// Messages on their way, in one incarnation.
struct Run<'a> {
    shared: &'a Shared,
    start: Option<NodeRef>,
    waiting: Peekable<IntoIter<Direct>>,
    routed: Vec<Result<Routed, Failure>>,
}

struct Prepared {
    direct: Direct,
    retaining: Option<BoxFuture<'static, Result<(u64, RetainResult), Refused>>>,
}

struct Routed {
    is_matched: bool,
    enqueued: oneshot::Receiver<ReasonCode>,
}

impl From<Outgoing> for Direct {
    fn from(message: Outgoing) -> Self {
        Self {
            message,
            replaces_up_to: None,
        }
    }
}

impl Failure {
    /// Tells whether the failure concerns only its own message.
    pub fn is_refusal(self) -> bool {
        matches!(self, Self::NotRetained | Self::QueueFull)
    }
}

/// Publishes messages of one publisher in their order, and waits until all destinations have enqueued them. The outcomes end with the
/// first failure that is no refusal. Later messages may have been published or not.
pub fn publish(shared: &Shared, messages: Vec<Direct>) -> BoxFuture<'_, Vec<Outcome>> {
    Box::pin(async move {
        let mut run = Run {
            shared,
            start: shared.cluster().me(),
            routed: Vec::with_capacity(messages.len()),
            waiting: messages.into_iter().peekable(),
        };
        let ended = run.route_all().await;
        run.routed.extend(ended.err().map(Err));
        flush_dirty(shared.cluster().lease());
        run.confirm().await
    })
}

impl Run<'_> {
    /// Retained messages are committed side by side, and routed one after the other.
    async fn route_all(&mut self) -> Result<(), Failure> {
        while self.waiting.peek().is_some() {
            let mut prepared = Vec::new();
            let ended = self.prepare_some(&mut prepared).await;
            for one in prepared {
                match self.route(one).await {
                    Err(failure) if !failure.is_refusal() => return Err(failure),
                    routed => self.routed.push(routed),
                }
            }
            flush_dirty(self.shared.cluster().lease());
            ended?;
        }
        Ok(())
    }

    async fn prepare_some(&mut self, prepared: &mut Vec<Prepared>) -> Result<(), Failure> {
        let shared = self.shared;
        let may_join = |next: &Direct| !goes_alone(shared, &next.message);
        while let Some(direct) =
            (self.waiting).next_if(|next| prepared.is_empty() || may_join(next))
        {
            let is_last = !may_join(&direct);
            prepared.push(self.prepare(direct).await?);
            if is_last {
                break;
            }
        }
        Ok(())
    }

    async fn prepare(&self, mut direct: Direct) -> Result<Prepared, Failure> {
        let (shared, message) = (self.shared, &mut direct.message);
        let cluster = shared.cluster();
        self.hold_lease().await?;
        if cluster.has_full_disks() && message.qos > QoS::AtMostOnce {
            check_disks(shared, message).await?;
        }
        if shared.config.sparkplug.aware {
            let stored = sparkplug::store(shared, message).await;
            stored.map_err(|_| Failure::Interrupted)?;
        }
        let retaining = message.retain.then(|| {
            message.routing = cluster
                .order()
                .begin_routing(&message.publisher, message.qos);
            let command = Retain {
                ended_index: direct.replaces_up_to.map_or(0, |index| index.max(1)),
                ..retain_command(message, RetainRefusal::Reported)
            };
            cluster.retained().retain(command, None)
        });
        Ok(Prepared { direct, retaining })
    }

    async fn route(&self, Prepared { direct, retaining }: Prepared) -> Result<Routed, Failure> {
        let (cluster, router) = (self.shared.cluster(), &self.shared.router);
        let mut message = direct.message;
        if let Some(mut retaining) = retaining {
            let retained = match (&mut retaining).now_or_never() {
                Some(retained) => retained,
                None => {
                    flush_dirty(cluster.lease());
                    retaining.await
                }
            };
            match retained.map_err(|_| Failure::Interrupted)? {
                (_, RetainResult::Quota) => return Err(why_not_retained(self.shared, &message)),
                (_, RetainResult::Overtaken) if direct.replaces_up_to.is_some() => {
                    message.content.retain = false;
                }
                (_, RetainResult::Overtaken | RetainResult::Moved) => {
                    return Err(Failure::Interrupted);
                }
                (index, stored) => message.handle_retained(index, stored),
            }
        }
        self.hold_lease().await?;
        let (task, enqueued) = oneshot::channel();
        let completion = Completion::new(AckTarget::Task(Mutex::new(Some(task))));
        // Only the group of a device topic knows whether anybody subscribes.
        let is_awaited = message.route_qos() > QoS::AtMostOnce
            || (cluster.device_topics().owner_of(message.topic.as_str())).is_some();
        let outcome = router.publish_once(&message, is_awaited.then_some(&completion));
        if outcome.is_overtaken {
            return Err(Failure::Interrupted);
        }
        completion.done();
        let qos = message.qos;
        // A group that will never answer drops its reference. That must end the wait.
        drop((completion, message));
        if !outcome.full.is_empty() || (self.routed.len() + 1).is_multiple_of(FLUSH_EVERY) {
            flush_dirty(cluster.lease());
            // Hold the caller back, as a client is not read while a destination is full.
            router.capacity(outcome.full, qos).await;
        }
        Ok(Routed {
            is_matched: outcome.matched,
            enqueued,
        })
    }

    async fn confirm(mut self) -> Vec<Outcome> {
        let mut outcomes = Vec::with_capacity(self.routed.len());
        for routed in std::mem::take(&mut self.routed) {
            let outcome = async { routed?.outcome().await }.await;
            outcomes.push(outcome);
            if outcome.is_err_and(|failure| !failure.is_refusal()) {
                break;
            }
        }
        // The end of an incarnation also ends the wait for other nodes.
        match self.hold_lease().await {
            Ok(()) => outcomes,
            Err(failure) => vec![Err(failure)],
        }
    }

    /// Without the lease, another node may have taken over this node's work.
    async fn hold_lease(&self) -> Result<(), Failure> {
        let cluster = self.shared.cluster();
        if !cluster.lease().held() {
            flush_dirty(cluster.lease());
            cluster.up().await;
        }
        let is_same = self.start.is_some() && cluster.me() == self.start;
        is_same.then_some(()).ok_or(Failure::Interrupted)
    }
}

impl Routed {
    async fn outcome(self) -> Outcome {
        match self.enqueued.await.map_err(|_| Failure::Interrupted)? {
            ReasonCode::Success => Ok(self.is_matched),
            ReasonCode::NoMatchingSubscribers => Ok(false),
            _ => Err(Failure::QueueFull),
        }
    }
}

/// Tells whether the commit of a message takes several steps, so that another one could pass it.
fn goes_alone(shared: &Shared, message: &Outgoing) -> bool {
    let config = &shared.config;
    message.retain && message.payload.len() > PART_BYTES
        || config.sparkplug.aware
            && Entity::parse(message.topic.as_str(), config.sparkplug_roots()).is_some()
}

fn why_not_retained(shared: &Shared, message: &Outgoing) -> Failure {
    counter!("flotte_retained_refused_total", "reason" => "quota").increment(1);
    let cluster = shared.cluster();
    if cluster.is_full_for(cluster.retained().group_of(message.topic.as_str())) {
        full_disks(shared)
    } else {
        Failure::NotRetained
    }
}

/// Fails if a durable session would have to store the message on a full disk.
async fn check_disks(shared: &Shared, message: &mut Outgoing) -> Result<(), Failure> {
    let cluster = shared.cluster();
    let verdict = shared
        .router
        .matched(&message.topic, &message.publisher)
        .disk_verdict(message, |group| cluster.is_full_for(group));
    if let DiskVerdict::OwnerFull(group) = verdict {
        message.skips_owner = cluster
            .retained()
            .lacks_subscribers(group, &message.topic)
            .await;
    }
    let has_room = verdict == DiskVerdict::Enough || message.skips_owner;
    has_room.then_some(()).ok_or_else(|| full_disks(shared))
}

fn full_disks(shared: &Shared) -> Failure {
    if shared.cluster().is_full() {
        Failure::OwnDiskFull
    } else {
        Failure::DisksFull
    }
}

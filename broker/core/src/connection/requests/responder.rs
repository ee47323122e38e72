//! Sends the answer to a request that has waited for the cluster.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::handle::{Refused, Subscribed};
use flotte_mqtt::packet::Packet;
use flotte_mqtt::reason::ReasonCode;
use futures::future::BoxFuture;
use tracing::debug;

use super::Answer;
use crate::connection::close::end::reason_of;
use crate::connection::{Client, Worker};
use crate::router::{PendingRoutes, Permit, Replay};
use crate::session::{Output, Session, flush_dirty, mark_dirty};

/// How often an acknowledgement that waits for the lease checks it again.
const LEASE_PAUSE: Duration = Duration::from_millis(20);

/// The parts of a connection that a pending answer needs.
pub(in crate::connection) struct Responder {
    worker: Rc<Worker>,
    session: Arc<Session>,
    epoch: u64,
}

impl Responder {
    pub(in crate::connection) fn to(client: Client<'_>) -> Self {
        Self {
            worker: Rc::clone(client.worker),
            session: Arc::clone(client.session),
            epoch: client.epoch,
        }
    }

    /// Sends `packet` once the cluster has committed the request.
    pub(in crate::connection) fn answer_after(
        self,
        committed: BoxFuture<'static, Result<(), Refused>>,
        packet: Packet,
    ) -> Answer {
        Box::pin(async move {
            committed.await.map_err(reason_of)?;
            self.acknowledge(packet).await?;
            Ok(Vec::new())
        })
    }

    /// Waits until all nodes know the routes. Returns the change of a durable session, or else one at index 0.
    pub(in crate::connection) async fn wait_for_routes(
        &self,
        routes: PendingRoutes,
        stored: Option<BoxFuture<'static, Result<Subscribed, Refused>>>,
        permit: Option<Permit>,
    ) -> Result<Subscribed, ReasonCode> {
        let limit = self.worker.shared.barrier_max();
        let cluster = self.worker.shared.cluster();
        let set = async {
            let (mut last, mut subscribed) = (routes.applied().await?, Subscribed::default());
            if let Some(stored) = stored {
                subscribed = stored.await?;
                last = last.max(subscribed.routed);
            }
            // Release the permit first. The barrier may wait for a dead node, and causes no load meanwhile.
            drop(permit);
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
    pub(in crate::connection) async fn prepare(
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

    pub(in crate::connection) async fn acknowledge(
        &self,
        packet: Packet,
    ) -> Result<(), ReasonCode> {
        self.respond(|output| output.send(&packet)).await
    }

    /// Queues an answer with `send` as soon as this node holds its lease.
    pub(in crate::connection) async fn respond(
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

//! How a node drains its clients, accepts clients again if the drain is cancelled, and finally stops or leaves the cluster.

use std::time::Duration;

use flotte_cluster::handle::Load;
use flotte_core::drain;
use flotte_core::state::Departure;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::Running;

/// How long a node keeps reporting that it has left the cluster. Waiting callers poll several times a second.
const LEFT_LINGER: Duration = Duration::from_secs(1);
/// Time for clients to receive their queued messages when no other node could accept them.
const ALONE_MAX: Duration = Duration::from_secs(1);
/// When all nodes are stopped together, each announces its drain within this time.
const STOP_SPREAD: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Running {
    /// Resolves when the node must exit (it was stopped, or leaves the cluster) and its clients are gone. A node that is only
    /// drained keeps running without clients until the drain is cancelled.
    pub(super) async fn ordered(&self) -> Departure {
        loop {
            let stop = &self.controls.stop;
            let mut drain = self.controls.drain.subscribe();
            let departure = tokio::select! {
                () = stop.cancelled() => Departure::ForNow,
                Ok(_) = drain.wait_for(|drains| *drains) => Departure::ForNow,
                () = self.cluster.nodes().membership().may_go() => Departure::ForGood,
            };
            let gone = async {
                let until = self.drain_clients(departure).await;
                let is_late = !stop.is_cancelled();
                tokio::select! {
                    () = stop.cancelled() => {
                        let until = if is_late { self.deadline() } else { until };
                        self.stay_for_others(until).await;
                        Departure::ForNow
                    }
                    () = self.cluster.nodes().membership().may_go() => Departure::ForGood,
                }
            };
            tokio::select! {
                departure = gone => {
                    self.shared.departures.begin(departure);
                    return departure;
                }
                () = self.drain_cancelled(departure) => self.resume_serving().await,
            }
        }
    }

    /// Resolves when every reason for the drain has been cancelled.
    async fn drain_cancelled(&self, departure: Departure) {
        let mut drain = self.controls.drain.subscribe();
        loop {
            if drain.wait_for(|drains| !*drains).await.is_err() {
                return std::future::pending().await;
            }
            if departure == Departure::ForGood {
                self.cluster.nodes().membership().stays().await;
            }
            if self.controls.stop.is_cancelled() {
                return std::future::pending().await;
            }
            if !*drain.borrow() {
                return;
            }
        }
    }

    async fn resume_serving(&self) {
        self.cluster.nodes().undrain().await;
        self.shared.router.stay();
        self.shared.departures.end();
        info!("accepting clients again");
    }

    /// The deadline of a drain that starts now.
    fn deadline(&self) -> Instant {
        let time = u64::from(self.shared.config.cluster.drain_timeout_s);
        Instant::now() + Duration::from_secs(time)
    }

    /// Drains all clients. Returns the deadline of this drain.
    async fn drain_clients(&self, departure: Departure) -> Instant {
        info!(?departure, "draining");
        let hurry = self.controls.hurry.child_token();
        let until = self.deadline();
        self.shared.departures.begin(departure);
        let gone = async {
            // Hand over leadership first, so that client requests during the drain reach a leader that stays.
            let _ = hurry
                .run_until_cancelled(self.cluster.nodes().drain())
                .await;
            self.shared.router.leave();
            drain::send_away(&self.shared, until, &hurry).await;
        };
        tokio::select! {
            () = gone => {}
            () = self.hurries_alone(&hurry) => {}
        }
        info!("drained");
        until
    }

    /// Cuts the drain of a stopping node short if no other node serves, as the clients have nowhere to go. Never resolves.
    async fn hurries_alone(&self, hurry: &CancellationToken) {
        self.controls.stop.cancelled().await;
        let me = self.cluster.node_id();
        // Keep checking, because the other nodes may be about to stop too.
        while self
            .cluster
            .nodes()
            .serving()
            .iter()
            .any(|(id, _)| *id != me)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tokio::time::sleep(ALONE_MAX).await;
        hurry.cancel();
        std::future::pending().await
    }

    /// Waits for other draining nodes. If all nodes stop at once, the slower nodes need this node to commit their disconnects.
    /// Otherwise the next start would publish the wills of their clients.
    async fn stay_for_others(&self, until: Instant) {
        let began = Instant::now();
        let others_are_done = async {
            loop {
                let others = match began.elapsed() < STOP_SPREAD {
                    true => self.cluster.nodes().others_maybe_leaving(),
                    false => self.cluster.nodes().others_leaving(),
                };
                let loads = others
                    .into_iter()
                    .map(|id| self.cluster.nodes().load(id, None));
                let loads = futures::future::join_all(loads).await;
                // A node that does not respond is asked again until it disappears from the list.
                let is_done =
                    |load: &Option<Load>| load.is_some_and(|load| load.clients + load.closing == 0);
                if loads.iter().all(is_done) {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let limited = tokio::time::timeout_at(until, others_are_done);
        let _ = self.controls.hurry.run_until_cancelled(limited).await;
    }

    /// Shuts down the cluster side of the node. A member that has left keeps responding briefly, so that waiting callers see the
    /// result. If the leave was cancelled at the last moment, the node restarts.
    pub(super) async fn shut_down_cluster(&self, departure: Departure) {
        if self.cluster.nodes().shutdown().await {
            tokio::time::sleep(LEFT_LINGER).await;
            if self.shared.config.cluster.rejoin {
                info!("waiting to be stopped: the next start joins the cluster again");
                self.controls.stop.cancelled().await;
            }
        } else if departure == Departure::ForGood && !self.cluster.nodes().membership().is_leaving()
        {
            info!("the leave was cancelled: this node stays in the cluster");
            self.controls.again.cancel();
        }
    }
}

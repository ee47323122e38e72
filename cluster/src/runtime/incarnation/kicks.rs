//! Runs the orders of [`Kicks`] for one incarnation.

use std::sync::Arc;

use flotte_cluster_net::Network;
use flotte_cluster_process::task::Tasks;
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_steps::clients::kicks::{Answer, CALL_TIMEOUT, Kicks, Order, target};
use flotte_proto::envelope::Body;
use flotte_proto::{Kick, KickRequest};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::handovers::Handovers;
use crate::local;
use crate::local::Local;

type Waiter = oneshot::Sender<Answer>;
/// Resolves when a kick has finished. The kick continues if this is dropped.
pub type Kicked = Shared<BoxFuture<'static, Answer>>;

/// Sends and executes kicks.
pub struct Kicker {
    /// Lock it before the meta state.
    pub core: Mutex<Kicks<Waiter>>,
    pub handovers: Handovers,
    pub network: Network,
    pub meta: Arc<MetaMachine>,
    pub local: Arc<dyn Local>,
    pub tasks: Tasks,
}

impl Kicker {
    pub fn kick(self: &Arc<Self>, kick: Kick) -> Kicked {
        let (waiter, answer) = oneshot::channel();
        self.step(|core| core.handle_kick(kick, waiter, &self.meta.read()));
        let answer = self.tasks.end.clone().run_until_cancelled_owned(answer);
        let answer = answer.map(|answer| answer.and_then(Result::ok).unwrap_or(Answer::Gone));
        answer.boxed().shared()
    }

    /// Passes an event to the core and starts the resulting orders.
    pub fn step(self: &Arc<Self>, event: impl FnOnce(&mut Kicks<Waiter>)) {
        let mut core = self.core.lock();
        event(&mut core);
        for order in core.orders.drain(..) {
            self.tasks.spawn(Arc::clone(self).run(order));
        }
    }

    /// Handles a lease answer. The broker gets its kicks before this returns, and so before the lease is extended.
    pub fn handle_lease(self: &Arc<Self>, lease: flotte_proto::Lease) {
        let mut orders = Vec::new();
        self.step(|core| {
            core.handle_lease(lease);
            orders.append(&mut core.orders);
        });
        for order in orders {
            let mut task = Arc::clone(self).run(order).boxed();
            if (&mut task).now_or_never().is_none() {
                self.tasks.spawn(task);
            }
        }
    }

    async fn run(self: Arc<Self>, order: Order<Waiter>) {
        match order {
            Order::Execute(kick) => {
                self.execute(&kick).await;
                self.step(|core| core.handle_done(&kick));
            }
            Order::Send(kick) => {
                let to = target(&kick).node;
                let request = Body::KickRequest(KickRequest {
                    kick: Some(kick.clone()),
                });
                match self.network.call(to, request, CALL_TIMEOUT).await {
                    Ok(Body::KickResponse(_)) => self.step(|core| core.handle_done(&kick)),
                    _ => self.step(|core| core.handle_unanswered(kick)),
                }
            }
            Order::Retry(delay, kick) => {
                tokio::time::sleep(delay).await;
                self.step(|core| core.handle_retry(kick, &self.meta.read()));
            }
            Order::Notify(waiter, answer) => drop(waiter.send(answer)),
        }
    }

    /// Resolves when the local broker has ended the connection or session, and has finished its publishes.
    pub async fn execute(&self, kick: &Kick) {
        let (done, closed) = oneshot::channel::<()>();
        let order = local::Kick {
            client: kick.client.clone(),
            epoch: kick.epoch,
            session: kick.session,
        };
        self.local.kick(order, Box::new(move || drop(done)));
        let _ = closed.await;
        self.handovers.finish(&kick.client).await;
    }
}

//! Runs the [`Duties`] of a session group's leader: passes events to them and executes their orders.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_process::tick;
use flotte_cluster_state::group::OutboxEntry;
use flotte_cluster_steps::clients::kicks::end_session;
use flotte_cluster_steps::duties::{Done, Duties, Order, View};
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_cluster_types::replica::GroupStatus;
use flotte_proto::{OutboxKey, meta_command};
use futures::future::{BoxFuture, OptionFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::outbox::finish_message;
use crate::local::AllEnqueued;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::{Node, Replica};

/// The time between the steps of unfinished work. Other timers may be as late as the slow tick.
const STEP_EVERY: Duration = Duration::from_millis(100);

/// Runs the duties for one group during one incarnation.
#[derive(Clone)]
pub struct GroupLeader {
    pub node: Arc<Node>,
    pub incarnation: Arc<Incarnation>,
    pub group: GroupId,
    pub replica: Replica,
}

/// Orders in flight.
type InFlight = FuturesUnordered<BoxFuture<'static, Step>>;

enum Step {
    Done(Done),
    /// A message is routed, but not yet enqueued everywhere.
    Sent(u64, AllEnqueued),
}

impl GroupLeader {
    pub async fn run_sessions(self) {
        let began = Instant::now();
        let settled_after = self.node.config.barrier_max();
        let settled_after_ms = u64::try_from(settled_after.as_millis()).unwrap_or(u64::MAX);
        let mut duties = Duties::new(self.group, self.incarnation.me, settled_after_ms);
        let mut membership = self.node.meta.membership();
        let mut status = self.replica.group.watch();
        let (mut tick, mut slow) = (tick::interval(STEP_EVERY), tick::interval(tick::SLOW));
        let mut in_flight = InFlight::new();
        loop {
            let is_elected = self.is_elected(&status.borrow());
            let leads = self.serves();
            duties.handle_leadership(leads);
            let applied = self.replica.machine.take_applied();
            duties.handle_applied(applied, |node| self.is_gone(node));
            let orders = self.poll(&mut duties, began);
            in_flight.extend(orders.into_iter().filter_map(|order| self.begin(order)));
            let is_busy = is_elected && (!leads || duties.is_busy(&self.replica.machine.read()));
            let tick = if is_busy { &mut tick } else { &mut slow };
            tokio::select! {
                true = status.wait_for(|now| self.is_elected(now)).map(|elected| elected.is_ok()), if !is_elected => {}
                _ = tick.tick() => {
                    let orders = self.poll_tick(&mut duties);
                    in_flight.extend(orders.into_iter().filter_map(|order| self.begin(order)));
                }
                () = self.replica.machine.work(), if leads => {}
                Ok(()) = membership.changed() => duties.handle_members(),
                Some(step) = in_flight.next() => match step {
                    Step::Done(done) => duties.handle_done(done),
                    Step::Sent(key, enqueued) => {
                        duties.handle_done(Done::Sent(key));
                        let finished = finish_message(Arc::clone(&self.incarnation), self.group, key, enqueued);
                        in_flight.push(finished.map(move |()| Step::Done(Done::Published(key))).boxed());
                    }
                }
            }
        }
    }

    /// Only the leader acts, and only while its node is Up and holds the lease. It leaves a half restored group alone.
    pub fn serves(&self) -> bool {
        let leads = self.replica.group.leader() == Some(self.node.id);
        leads && self.node.lease.held() && !self.replica.machine.read().is_loading()
    }

    pub(super) fn is_elected(&self, status: &GroupStatus) -> bool {
        status.leader == Some(self.node.id)
    }

    fn is_gone(&self, node: NodeRef) -> bool {
        self.node.meta.read().is_gone(node)
    }

    fn poll(&self, duties: &mut Duties, began: Instant) -> Vec<Order> {
        let meta = &self.node.meta;
        // Take both times from the meta group, because the state times of two groups may differ.
        let meta_now_ms = meta.time().now_ms();
        let open_ms = meta_now_ms.saturating_sub(meta.read().open_since_ms());
        let now_ms = self.replica.machine.time().now_ms();
        duties.poll(&View {
            state: &self.replica.machine.read(),
            now_ms,
            up_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
            open_ms,
            is_gone: &|node| self.is_gone(node),
            ended_index: &|node| meta.read().ended_index(node),
            ended_ms: &|gone| crate::runtime::devices::ends::ended_ms(&self.node, gone),
        })
    }

    fn poll_tick(&self, duties: &mut Duties) -> Vec<Order> {
        let now_ms = self.replica.machine.time().now_ms();
        let state = self.replica.machine.read();
        let meta = self.node.meta.read();
        duties.handle_device_topics(meta.device_patterns().active());
        duties.poll_tick(&state, meta.routes(), now_ms)
    }

    /// Starts an order. Returns `None` if its completion needs no report.
    fn begin(&self, order: Order) -> Option<BoxFuture<'static, Step>> {
        // Proposal errors are ignored: they mean that this incarnation has ended.
        match order {
            Order::Propose(commands) => {
                let commands = commands.into_iter();
                let replies =
                    commands.map(|command| self.incarnation.proposers.session(self.group, command));
                let replies = join_all(replies);
                Some(replies.map(|_| Step::Done(Done::Proposed)).boxed())
            }
            Order::Route(routes) => {
                let routes = routes.into_iter().map(meta_command::Command::SetGroupRoute);
                let replies = join_all(routes.map(|route| self.incarnation.proposers.meta(route)));
                Some(replies.map(|_| Step::Done(Done::Routed)).boxed())
            }
            Order::Publish(key, entry) => Some(self.publish(key, entry)),
            Order::Notify(ended) => {
                let notified = self.incarnation.kicks.kick(end_session(self.group, &ended));
                Some(notified.map(|_| Step::Done(Done::Notified(ended))).boxed())
            }
            Order::End(ended) => {
                drop(self.incarnation.kicks.kick(end_session(self.group, &ended)));
                None
            }
        }
    }

    fn publish(&self, outbox_key: OutboxKey, entry: OutboxEntry) -> BoxFuture<'static, Step> {
        let key = outbox_key.key;
        let machine = Arc::clone(&self.replica.machine);
        // If the client has reconnected in the meantime, its new node publishes the message.
        let wanted = move || {
            let now = machine.time().now_ms();
            machine.read().outbox().is_left_to_leader(key, now)
        };
        let local = &self.node.local;
        let sent = local.publish_outbox(entry, outbox_key, Box::new(wanted));
        Box::pin(async move {
            match sent.await {
                Some(mut enqueued) => {
                    OptionFuture::from(enqueued.is_ahead.take()).await;
                    Step::Sent(key, enqueued)
                }
                None => Step::Done(Done::Published(key)),
            }
        })
    }
}

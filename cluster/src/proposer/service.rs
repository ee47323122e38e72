//! The task that moves one proposer's batches to the group's leader and its replies back.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_process::task::spawn_until;
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_steps::proposer::{
    Core, Outcome, Patience, Pending, Queue, Refusal, Reply, Ticket, Waiting,
};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::NodeRef;
use flotte_proto::{Batch, BatchReply};
use futures::future::{BoxFuture, Fuse, FusedFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::budget::{Budget, Share};
use super::gatherer::Gatherer;

pub type Proposed = BoxFuture<'static, Result<Reply, Refused>>;

/// Sends a batch to the current leader of its group.
pub trait Route: Send + Sync + 'static {
    /// Resolves to `None` if there is no reply: the leader is unknown, is unreachable, or lost its leadership meanwhile.
    fn send(&self, batch: Batch) -> BoxFuture<'static, Option<BatchReply>>;
    /// Called when the group accepts no more batches from this incarnation.
    fn ended(&self, refusal: Option<Refusal>);
}

/// Proposes for one node to one group. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Proposer {
    queue: Arc<Queue>,
    gatherer: Gatherer,
    /// Stops the task when the last clone is dropped.
    _end: Arc<DropGuard>,
}

impl Proposer {
    /// Starts the task. It ends on `shutdown`, and callers that are still waiting get [`Refused::NotServing`].
    pub fn start(
        node: NodeRef,
        stream: BatchStream,
        budget: Budget,
        gatherer: Gatherer,
        route: Arc<dyn Route>,
        shutdown: CancellationToken,
    ) -> Proposer {
        let queue = Arc::new(Queue::default());
        let service = Service {
            core: Core::new(node, stream),
            queue: Arc::clone(&queue),
            route,
            budget,
            last_sent: 0,
            next: Fuse::terminated(),
            calls: FuturesUnordered::new(),
        };
        let end = shutdown.child_token();
        let ended = end.clone();
        spawn_until(&ended, service.run());
        Proposer {
            queue,
            gatherer,
            _end: Arc::new(end.drop_guard()),
        }
    }

    /// Proposes a command and resolves to its reply. The command is queued in call order, even if the future is never polled.
    pub fn propose(&self, command: Bytes, patience: Option<Patience>) -> Proposed {
        let (ticket, reply) = oneshot::channel();
        self.push(command, Ticket::Task(ticket), patience);
        Box::pin(async move { reply.await.map_err(|_| Refused::NotServing) })
    }

    /// Proposes a command with a callback. `done` gets the reply in call order, and is never called if no reply comes. Returns whether callers
    /// should wait for [`Proposer::capacity`] before proposing more.
    pub fn propose_then(&self, command: Bytes, done: impl FnOnce(Reply) + Send + 'static) -> bool {
        self.push(command, Ticket::Call(Box::new(done)), None);
        self.queue.is_full()
    }

    /// Like [`Proposer::propose_then`], for a command whose sync may be late. It does not wait for others.
    pub fn propose_lazily_then(
        &self,
        command: Bytes,
        done: impl FnOnce(Reply) + Send + 'static,
    ) -> bool {
        self.queue.push(Waiting {
            command,
            ticket: Ticket::Call(Box::new(done)),
            is_lazy: true,
        });
        self.queue.is_full()
    }

    fn push(&self, command: Bytes, ticket: Ticket, patience: Option<Patience>) {
        let bytes = command.len();
        let waiting = Waiting {
            command,
            ticket,
            is_lazy: patience == Some(Patience::Lazy),
        };
        let Some(patience) = patience else {
            return self.queue.push(waiting);
        };
        self.queue.hold(waiting);
        self.gatherer.schedule(&self.queue, patience, bytes);
    }

    /// Sends the commands that wait for others.
    pub fn hurry(&self) {
        self.queue.release();
    }

    /// Whether callers should wait for [`Proposer::capacity`] before proposing more.
    pub fn is_full(&self) -> bool {
        self.queue.is_full()
    }

    /// Whether there is a backlog and the group is still working on it. Such a group is slow, not broken.
    pub fn has_moving_backlog(&self) -> bool {
        self.queue.has_moving_backlog()
    }

    /// Whether commands wait, and the group has not answered lately.
    pub fn is_stalled(&self) -> bool {
        self.queue.is_stalled()
    }

    /// Whether commands have waited for some seconds without any answer.
    pub fn is_silent(&self) -> bool {
        self.queue.is_silent()
    }

    /// How long commands have waited without any answer.
    pub fn silence(&self) -> Duration {
        self.queue.silence()
    }

    /// Resolves when there is capacity for more.
    pub async fn capacity(&self) {
        self.queue.capacity().await;
    }

    /// The proposed commands that have no reply yet.
    pub fn pending(&self) -> Pending {
        self.queue.pending()
    }
}

struct Service {
    core: Core<Ticket>,
    queue: Arc<Queue>,
    route: Arc<dyn Route>,
    budget: Budget,
    /// The highest sequence that was sent.
    last_sent: u64,
    /// The batch of messages that waits for its share of the budget.
    next: Fuse<BoxFuture<'static, (Batch, Share)>>,
    calls: FuturesUnordered<BoxFuture<'static, (u64, Option<BatchReply>)>>,
}

impl Service {
    async fn run(mut self) {
        let mut pause = std::pin::pin!(Fuse::terminated());
        loop {
            self.queue.drain_into(&mut self.core);
            self.send_all();
            tokio::select! {
                () = self.queue.changed() => {}
                (batch, share) = &mut self.next, if !self.next.is_terminated() => self.send(batch, share),
                Some((sequence, reply)) = self.calls.next() => match self.core.handle_answer(sequence, reply) {
                    Outcome::Applied(replies) => {
                        self.queue.note_answer();
                        replies.into_iter().for_each(|(ticket, reply)| ticket.settle(reply));
                    }
                    Outcome::Nothing => {}
                    Outcome::Pause(delay) => pause.set(tokio::time::sleep(delay).fuse()),
                    Outcome::Stale => return self.route.ended(None),
                    Outcome::Refused(why) => return self.route.ended(Some(why)),
                },
                () = &mut pause, if !pause.is_terminated() => self.core.handle_retry(),
            }
        }
    }

    fn send_all(&mut self) {
        self.core.set_scale(self.budget.factor());
        while self.next.is_terminated()
            && let Some(batch) = self.core.poll_send()
        {
            if batch.messages {
                let bytes = batch.commands.iter().map(Bytes::len).sum();
                let share = self.budget.clone().take(bytes);
                self.next = share.map(|share| (batch, share)).boxed().fuse();
            } else {
                self.send(batch, Share::default());
            }
        }
    }

    fn send(&mut self, batch: Batch, share: Share) {
        let (sequence, began) = (batch.sequence, Instant::now());
        // A repeat may be answered without a commit.
        let is_synced = !batch.lazy && sequence > self.last_sent;
        self.last_sent = self.last_sent.max(sequence);
        let (budget, load) = (self.budget.clone(), self.budget.load(&share));
        let call = share.hold_during(self.route.send(batch));
        self.calls.push(Box::pin(async move {
            let reply = call.await;
            if is_synced && reply.as_ref().is_some_and(|reply| reply.index > 0) {
                budget.handle_commit(began.elapsed(), load);
            }
            (sequence, reply)
        }));
    }
}

impl Drop for Service {
    /// Closes the queue however the task ended, so no caller waits forever.
    fn drop(&mut self) {
        self.queue.close();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use flotte_cluster_state::ledger::{Admission, Ledger};
    use flotte_cluster_types::id::NodeId;
    use flotte_proto::{Replies, batch_reply};
    use parking_lot::Mutex;

    use super::*;

    /// A leader that loses every third request and every fifth answer.
    #[derive(Default)]
    struct Flaky {
        ledger: Mutex<Ledger>,
        log: Arc<Mutex<Vec<Bytes>>>,
        calls: AtomicU64,
    }

    const ME: NodeRef = NodeRef {
        node: NodeId(1),
        incarnation: 1,
    };

    fn start(route: Arc<dyn Route>, shutdown: &CancellationToken) -> Proposer {
        let (stream, gatherer) = (BatchStream::Usual, Gatherer::start(shutdown));
        Proposer::start(
            ME,
            stream,
            Budget::default(),
            gatherer,
            route,
            shutdown.clone(),
        )
    }

    impl Route for Flaky {
        fn send(&self, batch: Batch) -> BoxFuture<'static, Option<BatchReply>> {
            let call = self.calls.fetch_add(1, Ordering::Relaxed);
            if call % 3 == 2 {
                return Box::pin(async { None });
            }
            let mut ledger = self.ledger.lock();
            let reply = match ledger.admit(ME, BatchStream::Usual, batch.sequence) {
                Admission::Take => {
                    self.log.lock().extend(batch.commands.iter().cloned());
                    let result = batch_reply::Result::Replies(Replies {
                        replies: batch.commands,
                    });
                    let reply = BatchReply {
                        index: call,
                        result: Some(result),
                    };
                    ledger.record(
                        ME,
                        BatchStream::Usual,
                        batch.sequence,
                        prost::Message::encode_to_vec(&reply).into(),
                    );
                    reply
                }
                Admission::Repeat(reply) => prost::Message::decode(reply).unwrap(),
                Admission::Gap(last) => BatchReply {
                    index: 0,
                    result: Some(batch_reply::Result::Gap(last)),
                },
                Admission::Stale => BatchReply {
                    index: 0,
                    result: Some(batch_reply::Result::Stale(true)),
                },
            };
            Box::pin(async move { (call % 5 != 4).then_some(reply) })
        }

        fn ended(&self, _refusal: Option<Refusal>) {}
    }

    #[tokio::test(start_paused = true)]
    async fn commands_survive_a_flaky_leader_once_and_in_order() {
        let log = Arc::new(Mutex::new(Vec::new()));
        let route = Flaky {
            log: Arc::clone(&log),
            ..Flaky::default()
        };
        let proposer = start(Arc::new(route), &CancellationToken::new());
        let commands: Vec<Bytes> = (0..500_u32).map(|n| Bytes::from(n.to_string())).collect();
        let mut replies = Vec::new();
        for command in &commands {
            replies.push(proposer.propose(command.clone(), None));
            tokio::task::yield_now().await;
        }
        for (reply, command) in futures::future::join_all(replies)
            .await
            .into_iter()
            .zip(&commands)
        {
            assert_eq!(&reply.unwrap().1, command);
        }
        assert_eq!(*log.lock(), commands);
    }

    #[tokio::test(start_paused = true)]
    async fn any_number_is_in_order_of_the_calls_though_futures_are_polled_late_or_never() {
        struct Steady(Arc<Mutex<Vec<Bytes>>>);
        impl Route for Steady {
            fn send(&self, batch: Batch) -> BoxFuture<'static, Option<BatchReply>> {
                self.0.lock().extend(batch.commands.iter().cloned());
                let replies = batch.commands;
                let reply = BatchReply {
                    index: 1,
                    result: Some(batch_reply::Result::Replies(Replies { replies })),
                };
                Box::pin(async { Some(reply) })
            }
            fn ended(&self, _: Option<Refusal>) {}
        }
        let log = Arc::new(Mutex::new(Vec::new()));
        let route = Arc::new(Steady(Arc::clone(&log)));
        let proposer = start(route, &CancellationToken::new());
        let numbers = 0..10_000_u32;
        let commands: Vec<Bytes> = numbers.map(|n| Bytes::from(n.to_string())).collect();
        let (early, late) = commands.split_at(9_000);
        let mut kept = Vec::new();
        // The proposer task does not run during this loop.
        for (number, command) in early.iter().enumerate() {
            let reply = proposer.propose(command.clone(), None);
            if number % 2 == 0 {
                kept.push(reply);
            }
        }
        while log.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        let last = late
            .iter()
            .map(|command| proposer.propose(command.clone(), None));
        for reply in last.collect::<Vec<_>>() {
            assert!(reply.await.is_ok());
        }
        assert_eq!(*log.lock(), commands);
        assert_eq!(proposer.pending(), Pending::default());
    }

    /// Answers at once. The reply to each command is the size of its batch, and whether that was lazy.
    struct Describing;

    impl Route for Describing {
        fn send(&self, batch: Batch) -> BoxFuture<'static, Option<BatchReply>> {
            let count = batch.commands.len();
            let replies = vec![format!("{count} {}", batch.lazy).into(); count];
            let result = Some(batch_reply::Result::Replies(Replies { replies }));
            Box::pin(async { Some(BatchReply { index: 1, result }) })
        }
        fn ended(&self, _: Option<Refusal>) {}
    }

    #[tokio::test(start_paused = true)]
    async fn patient_commands_gather_only_under_load_and_delay_no_other_command() {
        let proposer = start(Arc::new(Describing), &CancellationToken::new());
        let (lazy, window) = (Some(Patience::Lazy), Duration::from_millis(3));
        // Returns the first batch of the commands, and how long it took.
        let run = async |patient: usize, urgent: usize| {
            let (began, mut replies) = (tokio::time::Instant::now(), Vec::new());
            for number in 0..patient + urgent {
                replies.push(proposer.propose(Bytes::new(), lazy.filter(|_| number < patient)));
                tokio::task::yield_now().await;
            }
            (replies.remove(0).await.unwrap().1, began.elapsed())
        };
        assert_eq!(run(20, 0).await, ("1 true".into(), Duration::ZERO));
        tokio::time::sleep(Duration::from_millis(40)).await;
        assert_eq!(run(1, 0).await, ("1 true".into(), Duration::ZERO));
        assert_eq!(run(5, 0).await, ("5 true".into(), window));
        assert_eq!(run(32, 0).await, ("32 true".into(), Duration::ZERO));
        assert_eq!(run(2, 1).await, ("3 false".into(), Duration::ZERO));
        let (hurried, ()) = tokio::join!(biased; run(1, 0), async { proposer.hurry() });
        assert_eq!(hurried, ("1 true".into(), Duration::ZERO));
        assert_eq!(run(1, 0).await, ("1 true".into(), window));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(run(5, 0).await, ("1 true".into(), Duration::ZERO));
    }

    struct Silent;

    impl Route for Silent {
        fn send(&self, _: Batch) -> BoxFuture<'static, Option<BatchReply>> {
            Box::pin(futures::future::pending())
        }
        fn ended(&self, _: Option<Refusal>) {}
    }

    #[tokio::test]
    async fn the_task_ends_with_the_last_that_can_propose() {
        let proposer = start(Arc::new(Silent), &CancellationToken::new());
        let another = proposer.clone();
        drop(proposer);
        let reply = another.propose(Bytes::from_static(b"x"), None);
        drop(another);
        assert_eq!(reply.await, Err(Refused::NotServing));
    }

    #[tokio::test]
    async fn waiting_callers_get_an_error_on_shutdown() {
        let shutdown = CancellationToken::new();
        let proposer = start(Arc::new(Silent), &shutdown);
        let reply = proposer.propose(Bytes::from_static(b"x"), None);
        shutdown.cancel();
        assert_eq!(reply.await, Err(Refused::NotServing));
        assert_eq!(
            proposer.propose(Bytes::new(), None).await,
            Err(Refused::NotServing)
        );
    }
}

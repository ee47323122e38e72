//! The command queue of a proposer task. Commands keep their proposal order, regardless of how callers await the replies.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_process::waiters::Waiters;
use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::core::{Core, Pending, Waiting};

/// Maximum number of queued commands. Further commands are rejected. Each caller waits for its earlier proposals, so the limit is
/// reached only if callers keep coming and going while the group has no leader.
const COMMANDS_MAX: usize = 1 << 18;
/// The same limit in bytes.
const BYTES_MAX: usize = 256 << 20;
/// Maximum number of commands in the core.
const PENDING_MAX: usize = 65_536;
/// The same limit in bytes. The last command may exceed it.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// Backpressure thresholds for one group. Callers wait at either threshold, and resume at half of both.
const FULL_BYTES: usize = 2 << 20;
const FULL_COMMANDS: usize = 1 << 17;
/// After this many answers, they resume anywhere below the thresholds. Other callers may keep the queue above half for ever.
const ANSWERS_MAX: u32 = 8;
/// A backlog counts as moving if it has at least `BACKLOG_BYTES` and the last reply is newer than `MOVING`.
const BACKLOG_BYTES: usize = 256 << 10;
const MOVING: Duration = Duration::from_secs(3);

/// Index of the entry and the command's reply.
pub type Reply = (u64, Bytes);

/// Receives the reply to a command. Dropping the ticket means that no reply will come.
pub enum Ticket {
    Task(oneshot::Sender<Reply>),
    Call(Box<dyn FnOnce(Reply) + Send>),
}

impl Ticket {
    pub fn settle(self, reply: Reply) {
        match self {
            // Ignore the error: the caller has stopped waiting.
            Ticket::Task(task) => drop(task.send(reply)),
            Ticket::Call(call) => call(reply),
        }
    }
}

impl std::fmt::Debug for Ticket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Ticket")
    }
}

/// The queue between the callers and the proposer task.
#[derive(Debug, Default)]
pub struct Queue {
    state: Mutex<State>,
    /// Notified when the queue gets commands to drain.
    updates: Notify,
    /// Notified when the queue is no longer full.
    capacity: Waiters,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Waiting<Ticket>>,
    /// Total size of `waiting`.
    bytes: usize,
    /// The commands in the core: sent, or about to be sent.
    taken: Pending,
    /// Whether a caller found the queue full and may be waiting for capacity.
    was_full: bool,
    /// The answers since then.
    answers: u32,
    /// When the group last applied a batch.
    answered_at: Option<Instant>,
    /// When a command last came while none was pending.
    busy_since: Option<Instant>,
    /// All of `waiting` waits for [`Queue::release`].
    is_holding: bool,
    closed: bool,
}

impl State {
    fn pending(&self) -> Pending {
        Pending {
            commands: self.waiting.len() + self.taken.commands,
            bytes: self.bytes + self.taken.bytes,
        }
    }
}

impl Queue {
    /// Queues a command, in call order. If the command is rejected, its ticket is dropped.
    pub fn push(&self, waiting: Waiting<Ticket>) {
        self.add(waiting, false);
    }

    /// Like [`Queue::push`], but the command waits for [`Queue::release`]. It never delays a command that is not held.
    pub fn hold(&self, waiting: Waiting<Ticket>) {
        self.add(waiting, true);
    }

    fn add(&self, waiting: Waiting<Ticket>, is_held: bool) {
        let mut state = self.state.lock();
        if state.closed {
            return;
        }
        let bytes = state.bytes + waiting.command.len();
        if state.waiting.len() >= COMMANDS_MAX || bytes > BYTES_MAX {
            drop(state);
            return counter!("flotte_proposals_refused_total").increment(1);
        }
        if state.pending().commands == 0 {
            state.busy_since = Some(Instant::now());
        }
        let had_none_to_drain = state.is_holding || state.waiting.is_empty();
        state.is_holding = is_held && had_none_to_drain;
        state.bytes = bytes;
        state.waiting.push_back(waiting);
        let is_new = had_none_to_drain && !state.is_holding;
        drop(state);
        if is_new {
            self.updates.notify_one();
        }
    }

    pub fn release(&self) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.is_holding) && !state.waiting.is_empty() {
            self.updates.notify_one();
        }
    }

    /// Moves commands into the core while it has capacity.
    pub fn drain_into(&self, core: &mut Core<Ticket>) {
        let mut state = self.state.lock();
        while !state.is_holding
            && has_capacity(core)
            && let Some(waiting) = state.waiting.pop_front()
        {
            state.bytes -= waiting.command.len();
            core.push(waiting);
        }
        state.taken = core.pending();
        let Pending { commands, bytes } = state.pending();
        let part = if state.answers < ANSWERS_MAX { 2 } else { 1 };
        if state.was_full && commands < FULL_COMMANDS / part && bytes < FULL_BYTES / part {
            (state.was_full, state.answers) = (false, 0);
            self.capacity.wake();
        }
    }

    /// Whether callers should wait for [`Queue::capacity`] before proposing more.
    pub fn is_full(&self) -> bool {
        let mut state = self.state.lock();
        let Pending { commands, bytes } = state.pending();
        let is_full = !state.closed && (commands >= FULL_COMMANDS || bytes >= FULL_BYTES);
        state.was_full |= is_full;
        is_full
    }

    pub fn note_answer(&self) {
        let mut state = self.state.lock();
        state.answered_at = Some(Instant::now());
        state.answers = state.answers.saturating_add(state.was_full.into());
    }

    pub fn has_moving_backlog(&self) -> bool {
        let state = self.state.lock();
        state.pending().bytes >= BACKLOG_BYTES
            && state.answered_at.is_some_and(|at| at.elapsed() < MOVING)
    }

    /// Whether commands wait, and the group has not answered lately.
    pub fn is_stalled(&self) -> bool {
        let state = self.state.lock();
        state.pending().commands > 0 && state.answered_at.is_none_or(|at| at.elapsed() >= MOVING)
    }

    /// Like [`Queue::is_stalled`], but the time in which no command waited does not count.
    pub fn is_silent(&self) -> bool {
        self.silence() >= MOVING
    }

    /// How long commands have waited without any answer.
    pub fn silence(&self) -> Duration {
        let state = self.state.lock();
        let since = state.busy_since.max(state.answered_at);
        let since = since.filter(|_| state.pending().commands > 0);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Resolves when a full queue has room again, or is closed.
    pub async fn capacity(&self) {
        self.capacity.until(|| !self.state.lock().was_full).await;
    }

    /// Resolves when there may be commands to drain. Cancel-safe if the caller drains before each call.
    pub async fn changed(&self) {
        self.updates.notified().await;
    }

    /// Rejects all further commands. Drops the queued tickets, which notifies their callers.
    pub fn close(&self) {
        let mut state = self.state.lock();
        let state = std::mem::replace(
            &mut *state,
            State {
                closed: true,
                ..State::default()
            },
        );
        self.capacity.wake();
        drop(state);
    }

    /// The commands that have no reply yet.
    pub fn pending(&self) -> Pending {
        self.state.lock().pending()
    }
}

fn has_capacity(core: &Core<Ticket>) -> bool {
    let Pending { commands, bytes } = core.pending();
    commands < PENDING_MAX && bytes < PENDING_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotte_cluster_state::ledger::BatchStream;
    use flotte_cluster_types::id::{NodeId, NodeRef};

    use super::*;

    const COMMAND_BYTES: usize = 512 << 10;

    fn core() -> Core<Ticket> {
        let node = NodeRef {
            node: NodeId(1),
            incarnation: 1,
        };
        Core::new(node, BatchStream::Usual)
    }

    /// Pushes `count` commands that share one buffer. Returns how many were accepted.
    fn push(queue: &Queue, count: usize, command: &Bytes) -> usize {
        let taken = (0..count).filter(|_| {
            let (ticket, mut reply) = oneshot::channel();
            let (command, ticket) = (command.clone(), Ticket::Task(ticket));
            queue.push(Waiting::new(command, ticket));
            reply.try_recv() == Err(oneshot::error::TryRecvError::Empty)
        });
        taken.count()
    }

    #[tokio::test]
    async fn a_full_queue_blocks_callers_until_it_is_half_empty() {
        let (queue, mut core) = (Queue::default(), core());
        let command = Bytes::from(vec![0; COMMAND_BYTES]);
        push(&queue, FULL_BYTES / COMMAND_BYTES - 1, &command);
        assert!(!queue.is_full());
        queue.capacity().await;
        push(&queue, 1, &command);
        assert!(queue.is_full());
        let capacity = queue.capacity();
        tokio::pin!(capacity);
        assert!(futures::poll!(&mut capacity).is_pending());
        queue.drain_into(&mut core);
        assert!(
            futures::poll!(&mut capacity).is_pending(),
            "nothing is answered"
        );
        queue.drain_into(&mut Core::new(
            NodeRef {
                node: NodeId(1),
                incarnation: 1,
            },
            BatchStream::Usual,
        ));
        capacity.await;
    }

    #[tokio::test]
    async fn callers_resume_although_others_keep_the_queue_above_half() {
        let (queue, mut held) = (Queue::default(), core());
        let command = Bytes::from(vec![0; COMMAND_BYTES]);
        push(&queue, 4, &command);
        assert!(queue.is_full());
        queue.drain_into(&mut core());
        push(&queue, 3, &command);
        let mut capacity = std::pin::pin!(queue.capacity());
        for _ in 0..ANSWERS_MAX {
            assert!(futures::poll!(&mut capacity).is_pending());
            queue.note_answer();
            queue.drain_into(&mut held);
        }
        assert!(futures::poll!(capacity).is_ready());
    }

    #[test]
    fn core_and_queue_each_have_a_byte_limit() {
        let (queue, mut core) = (Queue::default(), core());
        let command = Bytes::from(vec![0; COMMAND_BYTES]);
        let all = BYTES_MAX / COMMAND_BYTES;
        assert_eq!(push(&queue, all + 10, &command), all);
        assert_eq!(queue.pending().bytes, BYTES_MAX);
        queue.drain_into(&mut core);
        assert_eq!(core.pending().bytes, PENDING_BYTES_MAX);
        assert_eq!(queue.pending().commands, all, "none is lost");
        assert_eq!(push(&queue, 1, &command), 1, "there is room again");
        queue.close();
        assert_eq!(push(&queue, 1, &command), 0);
        assert_eq!(queue.pending(), Pending::default());
    }

    #[test]
    fn the_number_of_queued_commands_is_bounded() {
        let queue = Queue::default();
        let taken = push(&queue, COMMANDS_MAX + 10, &Bytes::from_static(b"x"));
        assert_eq!(taken, COMMANDS_MAX);
        let mut core = core();
        queue.drain_into(&mut core);
        assert_eq!(core.pending().commands, PENDING_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_moves_only_while_answers_come() {
        let queue = Queue::default();
        queue.note_answer();
        assert!(!queue.has_moving_backlog());
        push(&queue, 1, &Bytes::from(vec![0; BACKLOG_BYTES]));
        assert!(queue.has_moving_backlog());
        tokio::time::advance(MOVING).await;
        assert!(!queue.has_moving_backlog());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_time_does_not_make_a_group_silent() {
        let queue = Queue::default();
        queue.note_answer();
        tokio::time::advance(MOVING).await;
        push(&queue, 1, &Bytes::from_static(b"x"));
        assert!(!queue.is_silent());
        tokio::time::advance(MOVING).await;
        assert!(queue.is_silent());
    }
}

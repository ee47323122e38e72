//! Commands on their way to the task of a proposer, in the order in which they were proposed, whoever waits for which.

use std::collections::VecDeque;
use std::time::Duration;

use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::core::{Core, Waiting};
use super::service::Reply;

/// Commands that wait, at most. Their callers stay far below that, as each of them waits for what it proposed before: so
/// this is reached where callers go and others come while the group has no leader. Those beyond are refused.
const COMMANDS_MAX: usize = 1 << 18;
/// The same in bytes.
const BYTES_MAX: usize = 256 << 20;
/// Commands that the core holds before it takes no more.
const PENDING_MAX: usize = 65_536;
/// The same in bytes; one may go beyond.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// What waits for a group before those who ask are told to wait, too; and how little that has to become before they go on.
const FULL_BYTES: usize = 2 << 20;
const FULL_COMMANDS: usize = 1 << 17;
/// A backlog is at least this large, and it moves if the last answer is no older than this.
const BACKLOG_BYTES: usize = 256 << 10;
const MOVING: Duration = Duration::from_secs(3);

/// Gets the reply to a command. Dropped, it will never come.
pub(super) enum Ticket {
    Task(oneshot::Sender<Reply>),
    Call(Box<dyn FnOnce(Reply) + Send>),
}

impl Ticket {
    pub fn settle(self, reply: Reply) {
        match self {
            // Whoever stopped waiting does not want to know.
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

/// Between the callers and the task.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    /// There is something, where there was nothing.
    news: Notify,
    /// It is no longer full.
    room: Notify,
}

/// Commands, and what they hold.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Pending {
    /// How many.
    pub commands: usize,
    /// Their encoded size.
    pub bytes: usize,
}

impl std::ops::Add for Pending {
    type Output = Pending;

    fn add(self, other: Pending) -> Pending {
        Pending {
            commands: self.commands + other.commands,
            bytes: self.bytes + other.bytes,
        }
    }
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Waiting<Ticket>>,
    /// What `waiting` holds.
    bytes: usize,
    /// What the core holds: sent, or soon to be.
    taken: Pending,
    /// Somebody was told that it is full.
    was_full: bool,
    /// When the group last took a batch.
    answered_at: Option<Instant>,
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
    /// Takes a command; whoever calls first is first. Where it is refused its ticket is dropped.
    pub(super) fn push(&self, waiting: Waiting<Ticket>) {
        let mut state = self.state.lock();
        if state.closed {
            return;
        }
        let bytes = state.bytes + waiting.command.len();
        if state.waiting.len() >= COMMANDS_MAX || bytes > BYTES_MAX {
            drop(state);
            return counter!("flotte_proposals_refused_total").increment(1);
        }
        let was_empty = state.waiting.is_empty();
        state.bytes = bytes;
        state.waiting.push_back(waiting);
        drop(state);
        if was_empty {
            self.news.notify_one();
        }
    }

    /// Gives the core what it has room for.
    pub(super) fn drain_into(&self, core: &mut Core<Ticket>) {
        let mut state = self.state.lock();
        while has_room(core)
            && let Some(waiting) = state.waiting.pop_front()
        {
            state.bytes -= waiting.command.len();
            core.push(waiting);
        }
        state.taken = core.pending();
        let Pending { commands, bytes } = state.pending();
        if state.was_full && commands <= FULL_COMMANDS / 2 && bytes <= FULL_BYTES / 2 {
            state.was_full = false;
            self.room.notify_waiters();
        }
    }

    /// Whether those who ask should wait for [`Queue::room`] before they ask for more.
    pub(super) fn is_full(&self) -> bool {
        let mut state = self.state.lock();
        let Pending { commands, bytes } = state.pending();
        let is_full = !state.closed && (commands >= FULL_COMMANDS || bytes >= FULL_BYTES);
        state.was_full |= is_full;
        is_full
    }

    pub(super) fn note_answer(&self) {
        self.state.lock().answered_at = Some(Instant::now());
    }

    pub(super) fn has_moving_backlog(&self) -> bool {
        let state = self.state.lock();
        state.pending().bytes >= BACKLOG_BYTES
            && state.answered_at.is_some_and(|at| at.elapsed() < MOVING)
    }

    /// Resolves when half of it is free, or nothing is taken any more.
    pub(super) async fn room(&self) {
        loop {
            let changed = self.room.notified();
            if !self.state.lock().was_full {
                return;
            }
            changed.await;
        }
    }

    /// Resolves when there may be something to drain. Cancel safe: nothing is lost for who drains before each call.
    pub(super) async fn news(&self) {
        self.news.notified().await;
    }

    /// Takes nothing any more. Whoever waits here is told, by the end of its ticket.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        let state = std::mem::replace(
            &mut *state,
            State {
                closed: true,
                ..State::default()
            },
        );
        self.room.notify_waiters();
        drop(state);
    }

    /// Commands that are not answered.
    pub(super) fn pending(&self) -> Pending {
        self.state.lock().pending()
    }
}

fn has_room(core: &Core<Ticket>) -> bool {
    let Pending { commands, bytes } = core.pending();
    commands < PENDING_MAX && bytes < PENDING_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::id::{NodeId, NodeRef};
    use crate::ledger::Line;

    const COMMAND_BYTES: usize = 512 << 10;

    fn core() -> Core<Ticket> {
        let node = NodeRef {
            node: NodeId(1),
            incarnation: 1,
        };
        Core::new(node, Line::Usual)
    }

    /// Pushes so many that share their memory. Returns how many were taken.
    fn push(queue: &Queue, count: usize, command: &Bytes) -> usize {
        let taken = (0..count).filter(|_| {
            let (ticket, mut reply) = oneshot::channel();
            let (command, ticket) = (command.clone(), Ticket::Task(ticket));
            queue.push(Waiting { command, ticket });
            reply.try_recv() == Err(oneshot::error::TryRecvError::Empty)
        });
        taken.count()
    }

    #[tokio::test]
    async fn who_finds_it_full_waits_until_half_of_it_is_free() {
        let (queue, mut core) = (Queue::default(), core());
        let command = Bytes::from(vec![0; COMMAND_BYTES]);
        push(&queue, FULL_BYTES / COMMAND_BYTES - 1, &command);
        assert!(!queue.is_full());
        queue.room().await;
        push(&queue, 1, &command);
        assert!(queue.is_full());
        let room = queue.room();
        tokio::pin!(room);
        assert!(futures::poll!(&mut room).is_pending());
        queue.drain_into(&mut core);
        assert!(
            futures::poll!(&mut room).is_pending(),
            "nothing is answered"
        );
        queue.drain_into(&mut Core::new(
            NodeRef {
                node: NodeId(1),
                incarnation: 1,
            },
            Line::Usual,
        ));
        room.await;
    }

    #[test]
    fn the_core_takes_no_more_than_its_bytes_and_the_queue_no_more_than_its_own() {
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
    fn what_waits_is_bounded_by_count() {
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
}

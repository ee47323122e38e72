//! The local side of a durable session: a connection's access to the replicated queue, and notifications of new messages.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use flotte_cluster::handle::{DurableSession, QueueWatcher, QueuedCopy, Refused, Repeatable};
use flotte_cluster::lease::expires_at_ms;
use flotte_cluster::wire::{Fate, OutboxKey};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::{Delivery, DropReason, Settled, Stage, Ticket};
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{PacketId, QoS};
use parking_lot::{Mutex, MutexGuard};

use super::id_blocks::IdBlocks;
use super::{Output, Session};
use crate::router::Grant;

/// A connection's handle to its durable session.
pub struct Durable {
    session: DurableSession,
    /// Notified of new messages. The cluster holds only weak references to it.
    watcher: Arc<dyn QueueWatcher>,
    /// Each copy below this sequence number needs an ACL check: its subscription or rules may no longer exist.
    check_before: AtomicU64,
    /// How many copies the full queue had dropped when [`Durable::take_overflows`] last looked.
    overflows_seen: AtomicU64,
    /// The meta index and the end of the queue at the last [`Durable::catch_up`].
    caught_up: Mutex<(u64, u64)>,
    /// A task checks whether an open message blocks the queue.
    pub(crate) is_block_watched: AtomicBool,
    /// A task asks for the messages that the queue holds back.
    pub(crate) is_asking: AtomicBool,
    pub(crate) grant: Grant,
    /// The window of the previous connection bounds it.
    pub(crate) unstored_repeats: Mutex<Vec<TopicName>>,
    /// The packet ids of each shared subscription.
    id_blocks: Mutex<IdBlocks>,
    /// See [`Durable::end_sending`]. The output forgets it if a takeover ends the session before the connection has closed.
    sent_end: OnceLock<u64>,
}

impl std::fmt::Debug for Durable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Durable").field(&self.session).finish()
    }
}

impl Durable {
    pub(super) fn new(session: DurableSession, watcher: Arc<dyn QueueWatcher>) -> Self {
        Durable {
            session,
            watcher,
            check_before: AtomicU64::new(0),
            overflows_seen: AtomicU64::new(0),
            caught_up: Mutex::default(),
            is_block_watched: AtomicBool::new(false),
            is_asking: AtomicBool::new(false),
            grant: Grant::default(),
            unstored_repeats: Mutex::default(),
            id_blocks: Mutex::default(),
            sent_end: OnceLock::new(),
        }
    }

    /// Starts the notifications of new messages.
    pub fn begin(&self) {
        self.recheck_queue();
        // What the queue dropped earlier does not belong to this connection.
        self.take_overflows();
        self.session.watch(Arc::downgrade(&self.watcher));
    }

    /// Returns how many copies the full queue has dropped since the last call. Returns 0 if no local replica has the session.
    pub fn take_overflows(&self) -> u64 {
        let (_, all) = self.session.counts_from(u64::MAX).unwrap_or_default();
        all.saturating_sub(self.overflows_seen.fetch_max(all, Ordering::Relaxed))
    }

    /// Requires an ACL check for every copy queued so far. Call this when subscriptions or rules change.
    pub fn recheck_queue(&self) {
        let end = self.session.end();
        self.check_before.fetch_max(end, Ordering::Relaxed);
    }

    /// Waits until the queue shows the messages that were retained up to a meta index. Their group must have committed them.
    pub async fn catch_up(&self, meta_index: u64) -> Result<(), Refused> {
        if self.caught_up.lock().0 < meta_index {
            let end = self.session.catch_up().await?;
            *self.caught_up.lock() = (meta_index, end);
        }
        Ok(())
    }

    /// Waits until the queue shows all that its group has committed.
    pub async fn catch_up_now(&self) -> Result<(), Refused> {
        let end = self.session.catch_up().await?;
        self.caught_up.lock().1 = end;
        Ok(())
    }

    /// Tells whether a copy needs its own ACL check.
    pub fn needs_check(&self, copy: &QueuedCopy) -> bool {
        copy.sequence < self.check_before.load(Ordering::Relaxed)
    }

    /// Returns the cluster's handle to the session.
    pub fn session(&self) -> &DurableSession {
        &self.session
    }

    /// The packet ids of the shared subscriptions. Last in the lock order.
    pub fn id_blocks(&self) -> MutexGuard<'_, IdBlocks> {
        self.id_blocks.lock()
    }

    /// Tells whether the queue has unread copies from before this connection, or from before the last catch-up.
    pub fn has_unread(&self, output: &Output) -> bool {
        let next = output.next_stored();
        // The last messages may already be settled, so `next` may never reach the end.
        next < self.known_end() && !self.session.is_empty_from(next)
    }

    /// The same for copies that are not sent yet.
    pub fn has_unsent(&self, output: &Output) -> bool {
        self.has_unread(output)
            || output.stored_sent_end() < output.next_stored().min(self.known_end())
    }

    /// The end of the queue at the start of this connection, or at the last catch-up.
    pub fn known_end(&self) -> u64 {
        self.caught_up.lock().1.max(self.session.waited_end())
    }

    /// Tells whether this connection has repeated a copy on this topic that the retained store may have refused.
    pub fn has_unstored_repeat(&self, topic: &str) -> bool {
        self.unstored_repeats
            .lock()
            .iter()
            .any(|one| one.as_str() == topic)
    }

    /// Stops sending from the queue. Returns the first sequence number that was not sent. It also counts the refused copies, so
    /// their outcomes are reported now.
    pub fn end_sending(&self, output: &mut Output) -> u64 {
        self.settle(output.take_settled());
        *self.sent_end.get_or_init(|| output.end_stored())
    }

    /// Reports the outcome of copies to the cluster. Hold the lock of the output, so that a Close cannot pass them.
    pub fn settle(&self, settled: Vec<(u64, Settled)>) {
        if settled.is_empty() {
            return;
        }
        let may_linger = settled.iter().all(|(_, one)| *one == Settled::Written);
        let with_fate = |(at, one): &(u64, Settled)| Some((*at, self.session.fit(fate_of(*one)?)));
        let fates = Vec::from_iter(settled.iter().filter_map(with_fate));
        let watcher = Arc::downgrade(&self.watcher);
        if may_linger {
            self.session.settle_lazily(&fates, &watcher);
        } else {
            self.session.settle(&fates, &watcher);
        }
        if fates.len() < settled.len() {
            let awaited = settled.iter().filter(|(_, one)| *one == Settled::Awaited);
            self.session
                .await_record(awaited.map(|(sequence, _)| *sequence), &watcher);
        }
    }

    /// Converts a stored copy to a delivery. Fails on a disk error.
    pub fn delivery(&self, copy: &QueuedCopy) -> io::Result<(Stage, Option<Delivery>)> {
        let Some(stored) = &copy.message else {
            return Ok((Stage::Received, None));
        };
        let stage = match copy.is_repeated {
            true => Stage::Repeated,
            false => Stage::New,
        };
        let message = stored.message(|end| expires_at_ms(self.session.left_ms(end)))?;
        let delivery = message.map(|message| Delivery {
            message,
            qos: QoS::try_from(copy.qos).unwrap_or(QoS::AtMostOnce),
            retain: copy.retain,
            subscription_ids: copy.subscription_ids.clone(),
            share: None,
        });
        Ok((stage, delivery))
    }
}

impl Session {
    /// Tells whether a topic, or all that an ordinary filter matches, is a device topic of this durable session. Its group then
    /// serves it at every QoS, without a route.
    pub fn owns(&self, text: &str) -> bool {
        let owns = |stored: &Durable| stored.session().owns(text);
        self.stored().is_some_and(owns)
    }

    /// Tells whether all messages that waited in the durable queue before this connection were read from it.
    pub fn has_read_backlog(&self) -> bool {
        let next = self.output().lock().next_stored();
        self.stored()
            .is_none_or(|stored| stored.session().has_had_all(next))
    }

    /// Returns the end of the durable queue, for [`Session::has_read_before`]. Without a local replica, only its end at the start
    /// of this connection or at the last [`Durable::catch_up`] is known.
    pub fn stored_end(&self) -> u64 {
        self.stored()
            .map_or(0, |stored| match stored.session().end() {
                u64::MAX => stored.session().waited_end().max(stored.caught_up.lock().1),
                end => end,
            })
    }

    /// Tells whether all messages before `end` were read from the durable queue.
    pub fn has_read_before(&self, end: u64) -> bool {
        let next = self.output().lock().next_stored();
        // The last messages may already be settled, so `next` may never reach the end.
        self.stored()
            .is_none_or(|stored| next >= end || stored.session().is_empty_from(next))
    }

    /// Frees the QoS 2 ids that previous connections began, because no PUBREL will come. Call it before the client publishes.
    pub fn release_begun(&self) {
        let Some(stored) = self.stored() else { return };
        for id in stored
            .session()
            .begun()
            .iter()
            .copied()
            .filter_map(PacketId::new)
        {
            self.inbound().lock().handle_pubrel(id);
            stored.session().release_stale(id.value());
        }
    }

    /// Adds the drops of the durable queue to the notes. The replica reports none of them, so their time is that of this call.
    pub fn note_overflows(&self) {
        if let Some(count @ 1..) = self.stored().map(Durable::take_overflows) {
            self.output().lock().notes().overflowed(count);
        }
    }

    /// Like [`Session::complete`], for a publish that the cluster may store under a key. Holds `attempt` until it no longer does.
    pub fn complete_stored(
        self: &Arc<Self>,
        key: Option<&OutboxKey>,
        attempt: Option<Arc<Repeatable>>,
        ticket: Ticket,
        reason: ReasonCode,
    ) {
        let Some((key, stored)) = key.zip(self.stored()) else {
            return self.complete(ticket, reason);
        };
        if reason.is_error() {
            // [MQTT-4.3.3-4]: free the packet id first, because no PUBREL follows and the client may reuse the id.
            let session = Arc::clone(self);
            let done = move |is_refused: bool| {
                drop(attempt);
                session.complete(
                    ticket,
                    if is_refused {
                        reason
                    } else {
                        ReasonCode::Success
                    },
                );
            };
            let window = self.inbound().lock().receive_maximum();
            let id = ticket.packet_id().value();
            stored.session().refuse(key.key, id, window, done);
        } else {
            stored.session().publish_done(key.key, attempt);
            self.complete(ticket, reason);
        }
    }
}

fn fate_of(settled: Settled) -> Option<Fate> {
    Some(match settled {
        Settled::Awaited => return None,
        Settled::Delivered | Settled::Written => Fate::Delivered,
        Settled::Received => Fate::Received,
        Settled::Withheld => Fate::Withheld,
        Settled::Expired => Fate::Expired,
        Settled::Dropped(DropReason::TooLarge) => Fate::TooLarge,
        Settled::Dropped(DropReason::Unmounted) => Fate::Unmounted,
        Settled::Dropped(DropReason::Denied) => Fate::Denied,
        Settled::Dropped(DropReason::Undeliverable) => Fate::Undeliverable,
        Settled::Dropped(_) => Fate::Invalid,
    })
}

//! Moves messages from the queue of a durable session to the output of its connected client.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotte_auth::acl::Rules;
use flotte_cluster::handle::{QueueWatcher, QueuedCopy};
use flotte_mqtt::QoS;
use flotte_mqtt::session::{Delivery, DropReason, Settled, Stage, WINDOW_MAX};
use flotte_otlp::Span;

use super::access::allowed_qos;
use super::{Router, deadline};
use crate::session::{Durable, Output, Session, Wake, now_ms};

/// How long a client may take for a message, after later ones have used up all other packet ids.
const BLOCKED_MAX: Duration = Duration::from_secs(5);
/// The next connection gets this many times as long, because the message may be a slow job that begins again.
const REPEATED_CHECKS: u32 = 120;
/// How long a client waits for held messages until its node asks for them. Repeats come ever more rarely.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// A page above this size needs a grant. A session without one reads this many copies at a time.
const SMALL_PAGE_BYTES: u64 = 8 << 10;
const THRIFTY_COPIES: usize = 32;

impl Router {
    /// Creates the watcher that feeds `session` whenever its durable queue changes.
    pub fn queue_watcher(self: &Arc<Self>, session: &Weak<Session>) -> Arc<dyn QueueWatcher> {
        let (router, session) = (Arc::clone(self), Weak::clone(session));
        Arc::new(SessionWatcher { router, session })
    }

    /// Sends from the durable queue until the client has no room or the queue is empty. Reports the outcome of copies to the
    /// cluster. Call this when the queue has grown or the client has room again.
    pub fn feed(&self, session: &Arc<Session>) {
        let Some(stored) = session.stored() else {
            return;
        };
        let leased = self.cluster().lease().held();
        let rules = self.acl().rules();
        let mut output = session.output().lock();
        // Report before writing: a client that reads an answer may reconnect at once, and its Open must come second.
        stored.settle(output.take_settled());
        if !output.wants_stored() {
            // A write may make room, and no acknowledgement follows QoS 0.
            output.flush(now_ms(), leased);
        }
        let mut is_readable = true;
        while is_readable && output.wants_stored() && !session.is_ended() {
            let mut page = stored.session().page(output.next_stored());
            if page.is_empty() {
                output.handle_stored_empty(|next| stored.session().has_had_all(next));
                break;
            }
            if is_large(&page) {
                let is_thrifty = !self.buffer_grants.take(&stored.grant);
                output.set_thrifty(is_thrifty);
                page.truncate(if is_thrifty {
                    THRIFTY_COPIES
                } else {
                    usize::MAX
                });
            }
            let mut put = |copy| self.put(stored, session, copy, rules.as_deref(), &mut output);
            // A disk error stops the node, so just stop reading.
            is_readable = page.iter().try_for_each(&mut put).is_ok();
            // With a time from before `put`, a message would have more time left than its publisher gave it.
            output.flush(now_ms(), leased);
        }
        output.answer_early_pubrecs();
        output.flush(now_ms(), leased);
        self.take_jobs(session, &mut output);
        stored.settle(output.take_settled());
        let blocked = blocked_at(stored, &output);
        let is_held_back = held_back_at(stored, &output).is_some();
        drop(output);
        if is_held_back && !stored.is_asking.swap(true, Ordering::AcqRel) {
            let session = Arc::downgrade(session);
            self.spawn(|_| ask_for_more(session));
        }
        if let Some(blocked) = blocked
            && !stored.is_block_watched.swap(true, Ordering::AcqRel)
        {
            let session = Arc::downgrade(session);
            self.spawn(|router| watch_block(router, session, blocked));
        }
    }

    fn put(
        &self,
        stored: &Durable,
        session: &Session,
        copy: &QueuedCopy,
        rules: Option<&Rules>,
        output: &mut Output,
    ) -> io::Result<()> {
        self.raise_fence(copy);
        let (stage, delivery) = stored.delivery(copy)?;
        let is_lost = delivery.is_none() && stage != Stage::Received;
        let mut delivery = delivery.unwrap_or_else(Delivery::of_nothing);
        deadline::apply(self.cluster(), &mut delivery.message);
        let mut void = is_lost.then_some(Settled::Dropped(DropReason::Invalid));
        if let Some(rules) = rules.filter(|_| stage != Stage::Received) {
            let topic = &delivery.message.topic;
            let allowed = match stored.needs_check(copy) {
                // Rules limit the QoS of a subscription, and a copy may have a lower QoS. So accept a rule for any QoS.
                true => session
                    .subject()
                    .and_then(|subject| rules.received_qos(&subject, topic, QoS::ExactlyOnce)),
                false => allowed_qos(rules, &self.notices, topic, session, delivery.qos),
            };
            match allowed {
                None if output.jobs().is_some_and(|jobs| jobs.has_taken(&delivery)) => {}
                None => void = Some(Settled::Dropped(DropReason::Denied)),
                // A copy that may already have been sent keeps its QoS.
                Some(qos) if stage == Stage::New => delivery.qos = delivery.qos.min(qos),
                Some(_) => {}
            }
        }
        let index = copy
            .message
            .as_ref()
            .map_or(0, |stored| stored.retain_index());
        if index == 0 && stage == Stage::Repeated && delivery.retain {
            stored
                .unstored_repeats
                .lock()
                .push(delivery.message.topic.compact());
        }
        let topic = delivery.message.topic.as_str();
        if index != 0 && stage == Stage::New && !output.comes_live(index, topic) {
            // The client already received this message, or a newer one, in a replay.
            void = Some(Settled::Delivered);
        }
        let delivery = self.tracer.deliver(delivery, &session.client);
        Span::handle_stored(&delivery, void);
        output.enqueue_stored(copy.sequence, stage, void, delivery);
        Ok(())
    }
}

fn is_large(page: &[QueuedCopy]) -> bool {
    let mut bytes = 0;
    page.iter().flat_map(|copy| &copy.message).any(|message| {
        bytes += message.held_bytes();
        bytes > SMALL_PAGE_BYTES
    })
}

/// The sequences of an open message that may block the queue, and of the next message to read.
fn blocked_at(stored: &Durable, output: &Output) -> Option<(u64, u64)> {
    let open = output.blocking_stored(stored.session().waited_end())?;
    Some((open, output.next_stored()))
}

/// Closes the connection if its queue stays blocked at the same place. The next connection gets the open message again.
async fn watch_block(router: Arc<Router>, session: Weak<Session>, (open, next): (u64, u64)) {
    let was_blocked_before = next - open < WINDOW_MAX.into();
    for check in 1.. {
        tokio::time::sleep(BLOCKED_MAX).await;
        let Some(session) = session.upgrade() else {
            return;
        };
        let Some(stored) = session.stored() else {
            return;
        };
        let output = session.output().lock();
        if blocked_at(stored, &output) != Some((open, next)) {
            drop(output);
            stored.is_block_watched.store(false, Ordering::Release);
            return router.feed(&session);
        }
        if !was_blocked_before || check >= REPEATED_CHECKS {
            if let Some(signal) = output.signal() {
                signal.raise(Wake::UNACKNOWLEDGED);
            }
            return;
        }
    }
}

/// The sequence of the next message, if the client could take it, but the queue holds it back.
fn held_back_at(stored: &Durable, output: &Output) -> Option<u64> {
    (stored.session().is_held_back() && output.awaits_stored()).then(|| output.next_stored())
}

/// While its memory is short, a group loads more only after an acknowledgement. But the client may wait for a whole batch.
async fn ask_for_more(session: Weak<Session>) {
    let (mut last, mut asked) = (None, 0);
    loop {
        tokio::time::sleep(ASK_EVERY * (1 + asked / 32)).await;
        let Some(session) = session.upgrade() else {
            return;
        };
        let Some(stored) = session.stored() else {
            return;
        };
        let output = session.output().lock();
        let Some(next) = held_back_at(stored, &output) else {
            return stored.is_asking.store(false, Ordering::Release);
        };
        if last.replace(next) == Some(next) {
            stored.session().ask_for(next);
            asked += 1;
        } else {
            asked = 0;
        }
    }
}

/// Moves messages from the durable queue to the client's output.
struct SessionWatcher {
    router: Arc<Router>,
    session: Weak<Session>,
}

impl QueueWatcher for SessionWatcher {
    fn wake(&self) {
        if let Some(session) = self.session.upgrade() {
            self.router.feed(&session);
        }
    }

    fn received(&self, sequences: &[u64]) {
        if let Some(session) = self.session.upgrade() {
            session.output().lock().handle_recorded(sequences);
            self.router.feed(&session);
        }
    }
}

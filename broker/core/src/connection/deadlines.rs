//! Checks the timeouts of a connection, and sets its deadline in the worker's timer wheel.

use std::time::Instant;

use flotte_cluster::clients::publisher::{Groups, Wait};
use flotte_mqtt::reason::ReasonCode;
use tracing::debug;

use super::{Connection, End, access};
use crate::session::now_ms;

/// The time until the next check of a connection that has no timeout running.
const IDLE_MS: u64 = 3_600_000;
/// How often a connection looks for progress that does not wake it.
const POLL_MS: u64 = 1_000;

impl Connection {
    /// Checks the timeouts for the login, the lease, keep-alive, stalled writes and unacknowledged publishes.
    pub(super) fn check_deadlines(&mut self) -> Result<(), End> {
        let now = self.worker.wheel.now_ms();
        // This deadline is used up. `set_deadline` sets the next one.
        self.deadline.move_to(now + IDLE_MS);
        if self
            .rare
            .as_mut()
            .is_some_and(|rare| rare.backpressure.release(now))
        {
            // The client's pings were not read.
            self.timeouts.restart_keep_alive(now);
        }
        self.adapt_pace(now);
        if self.trial_ends_ms().is_some_and(|end| end <= now) {
            self.end_trial()?;
        }
        if self.login_left_ms() == Some(0) {
            return Err(End::SentAway(ReasonCode::MaximumConnectTime));
        }
        let shared = &self.worker.shared;
        if !shared.cluster().lease().held() {
            let grace_ms = u64::from(shared.config.cluster.minority_grace_ms);
            if self.timeouts.handle_unleased(now) >= grace_ms {
                return Err(End::SentAway(ReasonCode::UseAnotherServer));
            }
            return Ok(());
        }
        self.timeouts.handle_leased(now);
        if self.is_overfull() {
            // The client's pings are not read now. Only a write shows whether the client is alive.
            self.resume_writing();
        }
        if self
            .timeouts
            .keep_alive_due_ms()
            .is_some_and(|due| due <= now)
            && self.must_keep_alive()
        {
            // [MQTT-3.1.2-22]
            return Err(End::Refused(ReasonCode::KeepAliveTimeout));
        }
        if self.stalled_at(now).is_some_and(|at| at <= now) {
            debug!("the client stopped reading a large message");
            return Err(End::Refused(ReasonCode::KeepAliveTimeout));
        }
        if self.timeouts.is_publishing() && self.worker.shared.cluster().has_moving_backlog() {
            // The cluster is slow but makes progress. That is no reason to disconnect a client.
            self.excuse_delay();
        }
        if self.publish_due_ms().is_some_and(|due| due <= now) {
            return Err(End::Refused(ReasonCode::ImplementationSpecificError));
        }
        Ok(())
    }

    /// Sets the deadline to the earliest time at which a timeout can expire. A time in the past stays as it is: a busy
    /// connection comes here more often than the wheel advances, and would postpone its timeouts forever.
    pub(super) fn set_deadline(&mut self) {
        if self.is_behind_outbox() {
            self.time_waiting();
        }
        let now = self.worker.wheel.now_ms();
        // A held lease needs no polling: the worker wakes all its connections when the lease is lost.
        let mut next = now
            + self
                .login_left_ms()
                .map_or(IDLE_MS, |left| left.min(IDLE_MS));
        if self.timeouts.keep_alive_s() > 0 {
            if !self.must_keep_alive() {
                self.timeouts.restart_keep_alive(now);
            }
            if self.is_overfull() {
                next = next.min(now + POLL_MS);
            }
            next = next.min(self.timeouts.keep_alive_due_ms().unwrap_or(next));
        }
        if self.timeouts.is_unleased() {
            // Poll the lease each time the wheel advances.
            next = now;
        }
        // The stall deadline is fixed. Other activity of the client must not postpone it.
        next = next.min(self.stalled_at(now).unwrap_or(next));
        if let Some(rare) = &self.rare {
            next = next.min(rare.backpressure.held_until_ms().unwrap_or(next));
            next = next.min(self.trial_ends_ms().unwrap_or(next));
            next = next.min(rare.pacing.as_ref().map_or(next, |one| one.due_ms()));
        }
        let Some(due) = self.publish_due_ms() else {
            return self.deadline.move_to(next);
        };
        // Other activity must not postpone the look at the backlog either.
        self.deadline
            .bring_forward(next.min(due).min(now + POLL_MS));
    }

    /// Stops the publish timeout if no publish waits, and tells whether that is so. Another thread may have sent the last
    /// acknowledgement.
    pub(super) fn stop_timeout_if_settled(&mut self) -> bool {
        let is_settled = self.publisher.is_empty()
            && !self.is_behind_outbox()
            && self.session.inbound().lock().is_settled();
        if is_settled {
            self.timeouts.stop_publish();
        }
        is_settled
    }

    /// Starts that timeout if a QoS 0 publish waits for its commit, or a publish for the outbox. A session group may be lost for good
    /// while this node keeps its lease. Without device topics, such a publish waits only for the meta group, whose loss ends the lease.
    pub(super) fn time_waiting(&mut self) {
        let waits = !self.publisher.is_empty() || self.is_behind_outbox();
        let is_untimed = waits && !self.timeouts.is_publishing();
        if is_untimed && !self.worker.shared.cluster().device_topics().is_empty() {
            self.timeouts.restart_publish(self.worker.wheel.now_ms());
        }
    }

    /// Restarts that timeout because the cluster is slow but makes progress. That progress does not help if the oldest publish waits
    /// for a session group that does not answer.
    pub(super) fn excuse_delay(&mut self) {
        let awaited = Groups(self.session.inbound().lock().oldest_destinations());
        let cluster = self.worker.shared.cluster();
        // A retained message of a device topic waits for the group of its owner, even at QoS 0. All later publishes wait behind it.
        let retained = self.publisher.retained_topic();
        let holder =
            retained.and_then(|topic| cluster.device_topics().group_of(topic.as_str().as_bytes()));
        if !cluster.has_stalled_group(|group| awaited.contains(group) || holder == Some(group)) {
            self.timeouts.restart_publish(self.worker.wheel.now_ms());
        }
    }

    #[inline]
    fn is_behind_outbox(&self) -> bool {
        self.publisher.pause(self.input.next_kind()) == Some(Wait::Outbox)
    }

    fn publish_due_ms(&self) -> Option<u64> {
        self.timeouts
            .publish_due_ms(self.worker.shared.config.mqtt.publish_timeout_ms)
    }

    /// The time until the client's login expires, if it does.
    fn login_left_ms(&self) -> Option<u64> {
        access::login_left_ms(&self.session, self.rare.as_ref()?.rights.as_ref()?)
    }

    /// Tells whether keep-alive runs. It does not while the broker itself has paused reading, or while a bridge is behind.
    fn must_keep_alive(&self) -> bool {
        let is_bridge = || self.worker.shared.is_own_client(&self.session.client);
        !(self.is_paused() || self.is_overfull() && is_bridge())
    }

    /// Returns when to disconnect a client that has stopped reading a large message.
    fn stalled_at(&self, now_ms: u64) -> Option<u64> {
        // A bridge stops reading while its connection is slow. Its own keep-alive finds a dead connection.
        let may_stall = self.blocked && !self.worker.shared.is_own_client(&self.session.client);
        let blocked = may_stall.then(|| self.session.output().lock());
        blocked.and_then(|mut output| output.stalled_at(now_ms))
    }

    /// Ends the period of the client's window if it is due.
    fn adapt_pace(&mut self, worker_ms: u64) {
        let Some(rare) = &mut self.rare else { return };
        let Some(pacing) = rare.pacing.as_mut().filter(|one| one.due_ms() <= worker_ms) else {
            return;
        };
        let mut output = self.session.output().lock();
        if !pacing.adapt(&mut output, worker_ms) {
            rare.pacing = None;
        }
        output.flush(now_ms(), self.worker.shared.cluster().lease().held());
    }

    fn trial_ends_ms(&self) -> Option<u64> {
        Some(self.rare.as_ref()?.trial_ends_ms?.get())
    }

    /// Sends the client away if the disk is still full, unless it has joined a shared queue.
    fn end_trial(&mut self) -> Result<(), End> {
        self.rare.get_or_insert_default().trial_ends_ms = None;
        let (shared, shares) = (&self.worker.shared, self.session.shares());
        let group = shared.cluster().group_of(self.session.client.as_bytes());
        if !group.is_some_and(|group| shared.cluster().is_full_for(group))
            || shares
                .iter()
                .any(|share| shared.cluster().shares().queue_route(share).is_some())
        {
            return Ok(());
        }
        shared
            .admission
            .consumer_trials
            .lock()
            .handle_failure(&self.session.client, Instant::now());
        Err(End::SentAway(ReasonCode::ServerBusy))
    }
}

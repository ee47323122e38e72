//! The inputs of a flow that concern time: probes, the pace, and messages without an answer.

use std::time::Duration;

use flotte_mqtt::packet::Packet;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{PacketId, Version};
use tokio::time::Instant;

use super::{Flow, Probe, Suspects};

/// How long a probe waits for PINGRESP.
const PONG_MAX: Duration = Duration::from_secs(2);
/// How long the rate stays low after the target has ignored messages. Each further try costs a connection.
const IGNORED_HOLD: Duration = Duration::from_secs(60);

impl Flow {
    /// The target has answered all pings.
    pub fn handle_pong(&mut self) {
        if matches!(self.probe, Probe::Pinged(_)) {
            self.probe = Probe::Ready { is_clear: true };
            self.send_waiting();
        }
        self.suspects.ignored.handle_pong(self.now);
    }

    /// The connection to the target carries something else than the message of the probe.
    pub fn handle_other_traffic(&mut self) {
        if let Probe::Sent { is_clear } = &mut self.probe {
            *is_clear = false;
        }
    }

    /// Advances time. Call it before other inputs, and at [`Flow::wakes_at`].
    pub fn handle_time(&mut self, now: Instant) {
        let was_paced = self.wakes_at().is_some();
        self.now = now;
        if was_paced {
            self.send_waiting();
        }
    }

    /// Checks the timeouts. Returns `true` if only a new connection can make the target answer a message.
    pub fn handle_tick(&mut self) -> bool {
        let now = self.now;
        if let Probe::Pinged(since) = &mut self.probe
            && now >= *since.get_or_insert(now) + PONG_MAX
        {
            self.probe = Probe::Ready { is_clear: false };
            self.send_waiting();
        }
        if !self.waiting.is_empty() && !self.is_blocked() {
            self.suspects.search.handle_idle(now);
            self.send_waiting();
        }
        self.check_ignored()
    }

    fn check_ignored(&mut self) -> bool {
        if self.wakes_at().is_none() {
            self.suspects.ignored.handle_break(self.sent);
        }
        let verdict = self.suspects.ignored.check(
            Self::unanswered(&self.in_flight),
            self.sent,
            !self.waiting.is_empty(),
            self.now,
        );
        self.outputs
            .to_target
            .extend(verdict.needs_ping.then_some(Packet::PingReq));
        let mut is_stuck = verdict.has_overtaken
            || self.suspects.ignored.lacks_witness() && !self.waiting.is_empty();
        if verdict.is_silent {
            // The target closes no connection for these messages, so they are no case for the search.
            let was_searching = std::mem::take(&mut self.suspects.search).is_on();
            self.probe = Probe::Off;
            // A new connection would fill its window with the same messages.
            if self.target.0 != Version::V5
                && !self.waiting.is_empty()
                && !self.suspects.ignored.has_answers()
            {
                self.suspects.spare += 1;
            } else {
                is_stuck |= !was_searching;
            }
        }
        let Suspects { ignored, pace, .. } = &mut self.suspects;
        if is_stuck {
            ignored.handle_reconnect();
            pace.slow_down(IGNORED_HOLD, self.now);
        }
        if (is_stuck || !verdict.to_drop.is_empty()) && !ignored.has_answered_first() {
            pace.forget();
        }
        for id in verdict.to_drop {
            self.handle_ack(id, ReasonCode::UnspecifiedError);
        }
        self.send_waiting();
        is_stuck
    }

    /// Drops ignored messages, for a source that would not send them again: those that were overtaken, or that hold others up.
    pub fn drop_ignored(&mut self) {
        let ids = Self::unanswered(&self.in_flight).map(|(id, _)| id);
        let is_given_up =
            |id: &PacketId| self.suspects.ignored.was_overtaken(*id) || self.is_window_full();
        for id in Vec::from_iter(ids.filter(is_given_up)) {
            self.handle_ack(id, ReasonCode::UnspecifiedError);
        }
    }
}

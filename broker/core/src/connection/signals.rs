//! Handles the signals with which other threads and the timers wake a connection.

use flotte_mqtt::reason::ReasonCode;

use super::{Connection, End};
use crate::session::Wake;

impl Connection {
    pub(super) fn woken(&mut self, wake: Wake) -> Result<(), End> {
        if wake.has(Wake::RESET) {
            return Err(End::Reset);
        }
        if wake.has(Wake::TAKEN_OVER) && wake.has(Wake::REVOKED) {
            return Err(End::TakenOver);
        }
        if wake.has(Wake::TAKEN_OVER) {
            return Err(self.interrupt(End::TakenOver));
        }
        if wake.has(Wake::BANNED) {
            return Err(End::SentAway(ReasonCode::Banned));
        }
        if wake.has(Wake::CLOSE) {
            return Err(End::SentAway(ReasonCode::AdministrativeAction));
        }
        if wake.has(Wake::UNAUTHORIZED) {
            return Err(End::SentAway(ReasonCode::NotAuthorized));
        }
        if wake.has(Wake::GO) || wake.has(Wake::DRAIN) && self.may_go() {
            return Err(End::Moved);
        }
        if wake.has(Wake::BROKEN) {
            return Err(self.interrupt(End::Lost));
        }
        if wake.has(Wake::UNACKNOWLEDGED) {
            return Err(self.end_unacknowledged());
        }
        if wake.has(Wake::PACED) {
            self.begin_pacing();
        }
        if wake.has(Wake::BLOCKED) {
            self.blocked = true;
            let buffers = &self.worker.shared.admission.send_buffers;
            buffers.handle_blocked(&self.socket);
        }
        if wake.has(Wake::PROGRESS) && self.unacked_since.is_set() {
            self.excuse_delay();
        }
        if wake.has(Wake::TIMER) {
            self.check_deadlines()?;
        }
        self.process()
    }

    /// Tells whether no request, publish or output is pending for this client. If one is, the drain asks again soon.
    fn may_go(&self) -> bool {
        self.requests.as_ref().is_none_or(|all| all.is_idle())
            && self.waiting.is_empty()
            && self.session.inbound().lock().is_settled()
            && !self.session.output().lock().has_unsent()
    }
}

//! What a connection needs from its output to pace the client.

use super::Output;
use crate::session::signal::Wake;

impl Output {
    /// Limits the copies in flight. Returns whether that is less than the client's window.
    pub fn set_pace(&mut self, copies: u16) -> bool {
        self.outbound.set_pace(copies)
    }

    /// Like `set_pace`, and raises [`Wake::PACED`] once when the client reaches that limit.
    pub fn begin_pace(&mut self, copies: u16) {
        if self.outbound.set_pace(copies) {
            self.outbound.watch_pace();
        }
    }

    pub(super) fn report_pace(&mut self) {
        if self.outbound.take_pace_reached()
            && let Some(signal) = self.signal()
        {
            signal.raise(Wake::PACED);
        }
    }
}

//! The size of the window. The caller may *pace* a client that sets no Receive Maximum: it then chooses a smaller window.

use super::Outbound;
use super::link::Flag;
use super::window::WINDOW_MAX;

impl Outbound {
    /// The window of a client that sets no limit. A live queue counts the copies in flight, so they cannot exceed its limit.
    pub(super) fn window_max(&self) -> u16 {
        let mut window = self.config.inflight_max;
        if self.stored.is_none() {
            window = window.min(u16::try_from(self.config.queue_max_messages).unwrap_or(u16::MAX));
        }
        window.clamp(1, WINDOW_MAX)
    }

    /// How many QoS 1 and 2 copies may be in flight, whatever the pace is. `None` while the client is offline.
    pub fn window(&self) -> Option<u16> {
        let link = self.link.as_ref()?;
        Some(match link.has(Flag::Paced) {
            true => self.window_max(),
            false => link.window() as u16,
        })
    }

    /// Limits the copies in flight. Only for a client without a Receive Maximum. Returns whether that is less than its window.
    pub fn set_pace(&mut self, copies: u16) -> bool {
        let window_max = self.window_max();
        if let Some(link) = &mut self.link {
            link.set_window(copies.clamp(1, window_max));
            link.set(Flag::Paced, true);
        }
        copies < window_max
    }

    /// Makes [`take_pace_reached`](Self::take_pace_reached) report once.
    pub fn watch_pace(&mut self) {
        if let Some(link) = &mut self.link {
            link.set(Flag::Watched, true);
        }
    }

    /// Whether the copies in flight have reached the pace since [`watch_pace`](Self::watch_pace).
    pub fn take_pace_reached(&mut self) -> bool {
        let Some(link) = self.link.as_mut().filter(|link| link.has(Flag::Watched)) else {
            return false;
        };
        let is_reached = self.flight.used() >= link.window();
        link.set(Flag::Watched, !is_reached);
        is_reached
    }
}

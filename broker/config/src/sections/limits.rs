//! `[limits]`: the connection, rate and memory limits of a node.

use crate::load::section::section;
use crate::memory;
use crate::values::size::Size;

section! {
    /// The limits of this node. A reload applies changes.
    "limits" {
        /// The maximum number of connected clients over all listeners. Further clients are rejected with 0x97 (3.x: 3). Unset: as
        /// many as the open file limit of the process allows.
        max_connections: Option<u32> = None, in 1..=100_000_000, reload Value;
        /// The maximum number of new connections per second. Further clients are rejected with 0x9F (3.x: 3). Unset: no limit.
        connect_rate: Option<u32> = None, in 1..=1_000_000, reload Value;
        /// How many messages per second a client may publish. Excess messages are read later, not dropped. Unset: no limit.
        publish_rate: Option<u32> = None, in 1..=10_000_000, reload Value;
        /// Like `publish_rate`, but in payload bytes per second. Unset: no limit.
        publish_bytes_rate: Option<Size> = None, in 1..=1_099_511_627_776, reload Value;
        /// A client that connects more often than this within the window is banned for a while (0x8A; 3.x: 5). Unset: never.
        flapping_max_connects ["flapping.max_connects"]: Option<u32> = None, in 1..=1_000_000, reload Value;
        /// The time window in which a client's connects are counted.
        flapping_window_s ["flapping.window_s"]: u32 = 60, in 1..=86_400, reload Value;
        /// How long the ban lasts.
        flapping_ban_s ["flapping.ban_s"]: u32 = 300, in 1..=604_800, reload Value;
        /// Above this much resident memory, the node rejects new subscriptions (0x97; 3.x: 0x80) and new clients without a backlog
        /// (0x89; 3.x: 3), and reads one publish per second from each client. This ends when usage is 10% below the limit. The
        /// largest queues lose messages before that. Unset: 75% of the memory of the cgroup or machine, and at least 64 MiB.
        memory_high_water: Option<Size> = None, in 1_048_576..=1_099_511_627_776, reload Value;
        /// Whether the node guards its memory. `false`: it has no `memory_high_water`, whether that key is set or not.
        memory_guard: bool = true, reload Value;
    }
}

/// An idle node has some 40 MiB of resident memory. Most of that is its program, which the kernel can evict.
const DEFAULT_HIGH_WATER_MIN: u64 = 64 << 20;

impl Config {
    /// The high-water mark in bytes: the set one, or else the default. `None` if the guard is off or the memory is unknown.
    pub fn high_water(&self) -> Option<u64> {
        self.high_water_within(memory::total())
    }

    fn high_water_within(&self, total: Option<u64>) -> Option<u64> {
        let default = total.map(|total| (total / 4 * 3).max(DEFAULT_HIGH_WATER_MIN));
        let high_water = self.memory_high_water.map(Size::value).or(default);
        high_water.filter(|_| self.memory_guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_is_the_set_one_or_a_share_of_the_memory() {
        let mut config = Config::default();
        assert_eq!(config.high_water_within(None), None);
        assert_eq!(config.high_water_within(Some(256 << 20)), Some(192 << 20));
        assert_eq!(config.high_water_within(Some(48 << 20)), Some(64 << 20));
        config.memory_high_water = Some(Size::mib(300));
        assert_eq!(config.high_water_within(Some(256 << 20)), Some(300 << 20));
        config.memory_guard = false;
        assert_eq!(config.high_water_within(Some(256 << 20)), None);
    }
}

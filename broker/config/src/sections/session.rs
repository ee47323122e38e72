//! `[session]`: the ownership and limits of sessions.

pub use super::queue_rule::QueueRule;
use super::queue_rule::{BYTES, MESSAGES};
use crate::load::section::section;
use crate::values::size::Size;
use crate::values::value::choice;

choice! {
    /// What a full queue does.
    Overflow {
        /// Drop the oldest message.
        DropOld = "drop-old",
        /// Drop the new message.
        DropNew = "drop-new",
        /// Drop the new message and report this to its publisher.
        Refuse = "refuse",
    }
}

section! {
    /// The ownership and limits of sessions. A durable session is a session that outlives its connection.
    "session" {
        /// The maximum number of messages in a queue. Unset: no limit for a durable session or shared subscription, and 10,000
        /// for a session that ends with its connection. A reload reaches such a session at its next CONNECT.
        queue_max_messages: Option<u32> = None, in MESSAGES, reload Value;
        /// The maximum size of a queue; each message counts 128 extra bytes. A single larger message may be queued alone. Unset:
        /// 1 TiB for a durable session or shared subscription, and 64 MiB for a session that ends with its connection.
        queue_max_bytes: Option<Size> = None, in BYTES, reload Value;
        /// Other limits for some durable queues: [[session.queue]] with patterns for `client` and `user`, or for `share` (the
        /// NAME in $share/NAME/FILTER), and with `max_messages`, `max_bytes` or `overflow`. In a pattern, `*` matches any text
        /// and `?` one character. The first table whose patterns all match decides. What it leaves out comes from this section.
        queue: Vec<QueueRule> = Vec::new(), reload Value;
        /// A durable queue with this many unsent messages, or twice as many KiB, keeps them on disk instead of in memory. If memory
        /// is short, any queue does that. 0 means never. The value at the leader of a session group counts.
        queue_spill_messages: u32 = 16_384, in 0..=100_000_000, reload Value;
        /// While durable queues take more memory than this on a node, it stores further payloads in files. Unset: 128 MiB. At
        /// most a quarter of `backlog_memory` counts, or about a tenth of `limits.memory_high_water` if that key is unset.
        queue_memory: Option<Size> = None, in 0..=1_099_511_627_776;
        /// The maximum memory of all durable queues on a node. As they near it, they go to the disk. If that is not
        /// possible, the largest count as full. Unset: whatever keeps the node below 7/8 of `limits.memory_high_water`.
        backlog_memory: Option<Size> = None, in 1_048_576..=1_099_511_627_776, reload Value;
        /// The maximum size of all queued messages on a node; those on disk count half. Beyond it, the largest queues count as
        /// full, and their `overflow` applies. The volume needs five times this limit.
        /// Unset: about a fifth of the space that other files leave on the volume, so queues on disk get two fifths.
        backlog_disk: Option<Size> = None, in 1_048_576..=1_125_899_906_842_624, reload Value;
        /// Whether QoS 0 messages are queued for an offline client.
        queue_qos0: bool = false;
        /// What a full queue does: "drop-old", "drop-new" or "refuse". Dropped messages are counted. "refuse" drops the new
        /// message and sends 0x97 to its publisher (3.x has no such code and gets a normal PUBACK). Other subscribers still
        /// receive the message. A session that ends with its connection treats "refuse" as "drop-new".
        overflow: Overflow = Overflow::DropOld, reload Value;
        /// How many subscriptions a session may have; more are refused (0x97, in 3.x 0x80) and counted.
        subscriptions_max: u32 = 200_000, in 1..=100_000_000;
        /// The maximum number of QoS 1 and 2 messages in flight to a client, even if the client accepts more. Unset: 1,024. A
        /// client with a keep alive and without a Receive Maximum then begins with five for each second of its keep alive, and
        /// gets more as fast as it acknowledges. So a PINGRESP does not wait behind more than the client can handle.
        inflight_max: Option<u16> = None, in 1..=65_535;
        /// Whether a client identifier belongs to the user who connects with it. Another user is rejected while that client is
        /// connected (0x85; 3.x: 2), and gets a new session afterwards. Clients without a user name own no identifier. With
        /// false, any user can take over the connection and session of any other user.
        belongs_to_user: bool = true;
        /// The maximum number of durable sessions in the cluster. Further sessions are rejected (0x97; 3.x: 3). Unset: one for each
        /// 1.5 KiB of the `limits.memory_high_water` with which the node starts, from 1 million to 10 million.
        durable_max: Option<u32> = None, in 1..=100_000_000;
        /// Like `durable_max`, but per user. All clients without a user name count as one user. Unset: 5 million, and at most three
        /// quarters of what the memory allows if `durable_max` is unset, too.
        durable_max_per_user: Option<u32> = None, in 1..=100_000_000;
        /// The maximum size of a will, including topic and properties. A client with a larger will is rejected (0x97; 3.x: 3).
        /// The default fits every 3.x will.
        will_max_bytes: Size = Size::kib(132), in 64..=1_048_576;
        /// The maximum total size of wills and client identifiers in the cluster; each client counts about 60 extra bytes. Above
        /// the limit, clients with a will or a durable session are rejected (0x97; 3.x: 3). Unset: an eighth of the
        /// `limits.memory_high_water` with which the node starts, and at most 4 GiB.
        wills_max_bytes: Option<Size> = None, in 1_024..=1_099_511_627_776;
        /// Like `wills_max_bytes`, but per user. Unset: 2 GiB. If `wills_max_bytes` is unset, too, at most three quarters of what the
        /// memory allows, but at least 128 MiB.
        wills_max_bytes_per_user: Option<Size> = None, in 1_024..=1_099_511_627_776;
    }
}

/// The limits of one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueLimits {
    /// `u32::MAX` means no limit.
    pub messages: u32,
    pub bytes: Size,
    pub overflow: Overflow,
}

/// The resident memory of a node without clients.
const PROGRAM_BYTES: u64 = 32 << 20;
/// Payloads stay in memory up to this size, however low the high-water mark is.
const PAYLOAD_MEMORY_MIN: u64 = 4 << 20;

impl Config {
    /// `inflight_max`, or its default.
    pub fn inflight_limit(&self) -> u16 {
        self.inflight_max.unwrap_or(1_024)
    }

    /// The limits of a session that ends with its connection.
    pub fn live_limits(&self) -> QueueLimits {
        self.limits_or(10_000, Size::mib(64))
    }

    /// The limits of a durable queue under a rule, or under none.
    pub fn durable_limits(&self, rule: Option<&QueueRule>) -> QueueLimits {
        let usual = self.limits_or(u32::MAX, Size::mib(1 << 20));
        rule.map_or(usual, |rule| QueueLimits {
            messages: rule.max_messages.unwrap_or(usual.messages),
            bytes: rule.max_bytes.unwrap_or(usual.bytes),
            overflow: rule.overflow.unwrap_or(usual.overflow),
        })
    }

    fn limits_or(&self, messages: u32, bytes: Size) -> QueueLimits {
        QueueLimits {
            messages: self.queue_max_messages.unwrap_or(messages),
            bytes: self.queue_max_bytes.unwrap_or(bytes),
            overflow: self.overflow,
        }
    }

    /// The most memory that all durable queues can get on a node with this high-water mark.
    pub fn backlog_memory_bytes(&self, high_water: Option<u64>) -> u64 {
        let of_node = high_water.map_or(u64::MAX, |high_water| {
            (high_water / 8 * 7).saturating_sub(PROGRAM_BYTES)
        });
        self.backlog_memory.map_or(of_node, Size::value)
    }

    /// The memory of durable queues above which payloads go into files.
    pub fn payload_memory_bytes(&self, high_water: Option<u64>) -> u64 {
        let asked = self.queue_memory.unwrap_or(Size::mib(128));
        let most = match self.backlog_memory {
            Some(set) => set.value() / 4,
            None => (self.backlog_memory_bytes(high_water) / 8).max(PAYLOAD_MEMORY_MIN),
        };
        asked.value().min(most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARK: Option<u64> = Some(400 << 20);

    #[test]
    fn backlogs_get_most_of_the_mark_unless_a_key_says_otherwise() {
        let mut config = Config::default();
        let mib = |config: &Config| {
            (
                config.backlog_memory_bytes(MARK) >> 20,
                config.payload_memory_bytes(MARK) >> 20,
            )
        };
        assert_eq!(mib(&config), (318, 39));
        config.queue_memory = Some(Size::mib(16));
        assert_eq!(mib(&config), (318, 16));
        config.backlog_memory = Some(Size::mib(8));
        assert_eq!(mib(&config), (8, 2));
    }

    #[test]
    fn a_limit_that_is_set_counts_for_all_queues_unless_a_rule_replaces_it() {
        let mut config = Config::default();
        let messages = |config: &Config| {
            (
                config.live_limits().messages,
                config.durable_limits(None).messages,
            )
        };
        assert_eq!(messages(&config), (10_000, u32::MAX));
        config.queue_max_messages = Some(7);
        assert_eq!(messages(&config), (7, 7));
        let rule = QueueRule {
            overflow: Some(Overflow::Refuse),
            ..QueueRule::default()
        };
        let ruled = config.durable_limits(Some(&rule));
        assert_eq!((ruled.messages, ruled.overflow), (7, Overflow::Refuse));
    }
}

//! `[retained]`: the limits of retained messages.

use crate::load::section::section;
use crate::values::size::Size;

section! {
    /// The limits of retained messages. Every node stores all retained messages, so use the same limits on all nodes. A message
    /// over a limit is rejected with 0x97 if a 5.0 client waits for its acknowledgement. Otherwise it is still delivered to
    /// subscribers, and its topic is left without a retained message.
    "retained" {
        /// The maximum number of retained messages. Checked when a client of this node adds one.
        max_messages: u64 = 10_000_000, in 1..=1_000_000_000;
        /// The largest payload that is retained. Unset: only `mqtt.max_packet_size` applies.
        max_payload: Option<Size> = None, in 1..=268_435_455;
        /// The maximum total size of topics, properties and payloads. Checked when a client of this node adds data. Unset: retained
        /// messages may take a quarter of the lowest `limits.memory_high_water` in the cluster. Set: at most this node's value of that key.
        max_bytes: Option<Size> = None, in 1..=1_099_511_627_776;
        /// How many retained messages per second a new subscription receives. 0: as fast as the client reads.
        delivery_rate: u32 = 0, in 0..=1_000_000;
    }
}

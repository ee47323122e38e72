//! `[sys]`: the `$SYS` topics.

use crate::load::section::section;

section! {
    /// The `$SYS` topics.
    "sys" {
        /// How often the `$SYS` topics are published. 0: never.
        interval_s: u32 = 10, in 0..=86_400;
        /// Whether this node publishes `$SYS/brokers/NODE/clients/ID/connected` and `.../disconnected` for its clients, with the
        /// fields of EMQX 5. They show client identifiers, user names and addresses to everybody who may subscribe to them.
        client_events: bool = false;
        /// Whether the cluster publishes `$SYS/presence/ID` when a client of this node connects or disconnects: at QoS 1, in order,
        /// and also if the node dies. Set it on all nodes. The events show client identifiers and user names to their subscribers.
        presence: bool = false;
    }
}

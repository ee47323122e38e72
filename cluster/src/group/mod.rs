//! Session groups: the replicated state of clients and its machine.

mod clients;
mod commands;
mod machine;
mod outbox;
mod pending_kicks;
mod queue_watchers;
mod records;
mod remote_polls;
mod sessions;
mod state;
#[cfg(test)]
mod tests;
mod users;
mod wills;

pub use clients::usage_of_open;
pub use commands::read_command;
pub use machine::{Applied, GroupMachine};
pub use outbox::{FiredWill, Held, Outbox, UNHEARD_MS};
pub use pending_kicks::{Ended, PendingKicks};
pub use queue_watchers::{QueueWatcher, QueueWatchers};
pub use records::Restoring;
pub use sessions::parse as parse_filter;
pub use sessions::{
    Absent, Counts, PayloadDir, QueuedCopy, SessionNo, Sessions, ShareQueue, Shares, Stored, Sums,
    Unwanted, Wanted,
};
pub use state::{Client, Effects, GroupState, NEVER_S, node_ref};
pub use users::{Usage, Users};

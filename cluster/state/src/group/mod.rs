//! Session groups: the replicated state of clients and its machine.

mod clients;
mod commands;
mod ended_shares;
mod frozen;
mod machine;
mod ordered_topics;
mod outbox;
mod pending_kicks;
mod presence;
mod queue_rules;
mod queue_watchers;
mod records;
mod recovery;
mod remote_polls;
mod sessions;
mod sn;
mod state;
#[cfg(any(test, feature = "testing"))]
pub use {records::Restoring, remote_polls::RemotePolls, state::Effects};

#[cfg(test)]
mod tests;
mod users;
mod wills;

pub use clients::{Client, usage_of_open};
pub use commands::read_command;
pub use machine::{Applied, GroupMachine};
pub use ordered_topics::{HANDOVER_MS, OrderedTopics};
pub use outbox::{Outbox, OutboxEntry, RETURNED_MS, UNHEARD_MS};
pub use pending_kicks::{Ended, PendingKicks};
pub use presence::PresenceEvents;
pub use queue_rules::{QueueOwner, QueueRules};
pub use queue_watchers::{QueueWatcher, QueueWatchers};
pub use sessions::{
    Absent, Backlog, BacklogSum, Broadcasts, Captured, ChunkSum, Counts, EndCause, EndedBacklog,
    Expiry, GOES_BACK, Growing, LaneSize, LaneView, Largest, Listing, MOVES, PageSize, PayloadDir,
    QueueSizes, QueuedCopy, Sessions, ShareQueue, Shares, Stored, Sums, Unwanted, WIDE_WINDOW_MIN,
    Watch, parse as parse_filter, records_of, slot_of_publisher,
};
pub use state::{
    GroupState, NEVER_S, OrphanSearch, device_version, device_will_yields, index_of_version,
    is_device_version,
};
pub use users::{Usage, Users};

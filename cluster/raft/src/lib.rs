//! Consensus groups: replicated logs that run state machines.
//!
//! Only this crate knows the consensus library, openraft. It provides the library with the journal as log store, snapshot files,
//! and the control streams to the other members. The rest of the node sees a [`Group`] that accepts entries and a `Machine`
//! that applies them. This crate never interprets an entry.
//!
//! ```text
//!  Group::submit --> openraft --> log (journal) --> peers (net) --> inbound of the others
//!                       |  committed
//!                       v
//!                    apply --> Machine::apply --> reply of submit
//! ```

mod apply;
mod codec;
mod config;
mod group;
mod heartbeats;
mod history;
mod holds;
mod host;
mod inbound;
mod log;
mod peers;
mod purges;
mod quorum_loss;
mod recovery;
mod rounds;
mod snapshot;
mod snapshot_writers;
mod status;
mod term_reuse;
mod tick_runtime;
mod types;
mod watch_channel;
mod watcher;

#[cfg(any(test, feature = "testing"))]
pub mod tests;

pub use config::GroupConfig;
pub use group::Group;
pub use host::Host;
pub use recovery::Replicas;
pub use snapshot::chunks::Repair;
pub use snapshot::{SnapshotError, SnapshotStore};
pub use status::{
    InitializeError, MembershipError, ReadError, StartError, Stopped, SubmitError, TransferError,
};
pub use types::NodeInfo;

//! Consensus groups: replicated logs that run state machines.
//!
//! Only this module knows the consensus library, openraft. It provides the library with the journal as log store, snapshot files,
//! and the control streams to the other members. The rest of the node sees a [`Group`] that accepts entries and a [`Machine`]
//! that applies them. This module never interprets an entry.
//!
//! ```text
//!  Group::submit --> openraft --> log (journal) --> peers (net) --> inbound of the others
//!                       |  committed
//!                       v
//!                    apply --> Machine::apply --> reply of submit
//! ```

mod apply;
mod beat_runtime;
mod codec;
mod config;
mod group;
mod host;
mod inbound;
mod log;
mod machine;
mod peers;
mod purges;
mod recovery;
mod rounds;
mod snapshot;
mod snapshot_writers;
mod status;
mod types;
mod watcher;

#[cfg(test)]
pub(crate) mod tests;

pub use config::GroupConfig;
pub use group::Group;
pub use host::Host;
pub use machine::{Fatal, FrozenState, Machine, RestoreError};
pub use recovery::{INDEX_STEP, Replicas};
pub use snapshot::{SnapshotError, SnapshotStore};
pub use status::{
    FatalError, FatalSignal, GroupStatus, InitializeError, Joint, MembershipError, ProposeError,
    ReadError, Role, StartError, SubmitError, TransferError,
};
pub use types::NodeInfo;

//! What each replicated state machine does, whatever its commands are: it applies a batch once, keeps time, fences old publishers,
//! and writes snapshots and digests. `flotte-cluster-state` adds the commands.

pub mod assemblies;
pub mod backup;
pub mod comparisons;
pub mod cow_deque;
pub mod digest;
pub mod entries;
pub mod fences;
pub mod ledger;
pub mod outbox_keys;
pub mod snapshot;
pub mod state_time;

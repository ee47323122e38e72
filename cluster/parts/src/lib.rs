//! The parts that the replicated state machines are built from. None of them knows a state machine.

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

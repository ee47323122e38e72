//! The replicated state machines: [`meta`] for the meta group, and [`group`] for the session groups. They apply committed
//! entries, and know neither the consensus library nor the network.

pub mod client_topics;
pub mod group;
pub mod leader;
pub mod meta;
#[cfg(test)]
mod tests;

pub use flotte_cluster_machine::{
    assemblies, backup, comparisons, fences, ledger, outbox_keys, snapshot, state_time,
};
use flotte_cluster_machine::{cow_deque, digest, entries};

//! Sends one node's commands for one group to the group's leader.

mod budget;
mod core;
mod queue;
mod service;

pub use self::budget::Budget;
pub use self::core::Refusal;
#[cfg(test)]
pub use self::core::{Core, Outcome, Waiting};
pub use self::queue::Pending;
pub use self::service::{Proposer, Reply, Route};

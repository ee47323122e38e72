//! Sends one node's commands for one group to the group's leader.

mod budget;
mod core;
mod queue;
mod service;
mod set;
mod target;

pub use self::budget::Budget;
#[cfg(test)]
pub use self::core::{Core, Outcome, Waiting};
pub use self::core::{Pending, Refusal};
pub use self::queue::Reply;
pub use self::service::{Proposer, Route};
pub use self::set::Proposers;
pub use self::target::{CALL_TIMEOUT, Target};

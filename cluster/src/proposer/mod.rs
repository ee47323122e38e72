//! The tasks that send one node's commands to the leaders of the groups.

mod budget;
mod gatherer;
mod service;
mod set;

pub use self::budget::Budget;
pub use self::gatherer::Gatherer;
pub use self::service::{Proposed, Proposer, Route};
pub use self::set::Proposers;

//! The leader's side of proposals. `core` checks batches and merges them into entries, and `service` is its task.

mod core;
#[cfg(test)]
mod garbage;
mod service;

#[cfg(test)]
pub use self::core::{Draft, responses};
pub use self::core::{Screening, not_leader};
pub use self::service::{Leader, wall_ms};

//! The barrier delays a SUBACK until all nodes know the route. `core` decides, and `service` is its task.

mod core;
mod service;

#[cfg(test)]
pub use self::core::{ASK_TIMEOUT, Barrier, RETRY};
pub use self::service::Barriers;

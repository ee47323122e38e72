//! Numbers one node's commands for one group, and decides when and where to send them.

mod core;
mod gathering;
mod queue;
mod scale;
mod target;

pub use self::core::{Core, Outcome, Pending, Refusal, SMALL_WINDOW, Waiting};
pub use self::gathering::{Gathering, Patience, Verdict};
pub use self::queue::{Queue, Reply, Ticket};
pub use self::scale::{Load, Scale};
pub use self::target::{CALL_TIMEOUT, Target};

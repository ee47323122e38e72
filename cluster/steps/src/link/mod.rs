//! Forwards published messages between nodes: what the sender and the receiver of a link decide.

mod core;
mod frames;
mod inbox;
mod large;
mod parts;
mod receiver;
mod settlements;
mod table;

pub use self::core::{Forwarded, LIMITS, LinkLimits, Pushed, Queued, Sender, SizeClass, bytes_of};
pub use self::frames::Affected;
pub use self::inbox::{Caller, Delivered, Inbox};
pub use self::settlements::Unsettled;
pub use self::table::LinkTable;

//! Forwards published messages between nodes.

mod core;
mod large;
mod meter;
mod parts;
mod receiver;
mod settlements;

pub use self::core::{Lane, LinkLimits, Placed, Pushed, Queued, Sender, bytes_of};
pub use self::meter::{Meter, received_bytes};
pub use self::parts::PartError;
pub use self::receiver::{Arrival, Receiver};
pub use self::settlements::Kept;
pub(crate) use self::settlements::{Connection, Resumed, Settlements};

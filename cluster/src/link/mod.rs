//! Forwards published messages between nodes. `service` runs the outgoing links; the other files do no IO.

mod core;
mod frames;
mod inbox;
mod large;
mod meter;
mod pace;
mod parts;
mod receiver;
mod service;
mod settlements;
mod table;

pub(crate) use self::core::bytes_of;
pub use self::core::{Lane, Placed, Pushed, Queued};
pub(crate) use self::inbox::{Caller, Inbox};
pub(crate) use self::meter::received_bytes;
pub(crate) use self::service::Links;
pub use self::service::Placement;
pub use self::settlements::Kept;
#[cfg(test)]
pub(crate) use self::{core::Sender, service::LIMITS, table::LinkTable};

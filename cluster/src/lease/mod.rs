//! Serve leases: how a node holds and renews its lease, and how the meta leader decides that a node is Down.

mod clock;
mod cuts;
mod keeper;
mod renewer;

pub use clock::{Lease, boot_ns};
pub use keeper::{Answer, Keeper, Renewal, Served, Timing};
pub use renewer::Renewer;

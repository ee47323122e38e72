//! Serve leases: how a node holds and renews its lease, and how the meta leader decides that a node is Down.

mod clock;
mod cuts;
mod keeper;
mod leader;
mod relay;
mod renewer;

pub use clock::{Lease, boot_ns};
pub(crate) use leader::LeaseLeader;
pub(crate) use renewer::{Renewed, Renewer};

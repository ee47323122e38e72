//! Serve leases: how a node holds and renews its lease, and how the meta leader decides that a node is Down.

mod clock;
mod cuts;
mod full_disks;
mod leader;
mod relay;
mod renewer;
mod sightings;
mod stalls;
mod table;

pub use clock::{Lease, expires_at_ms};
pub use flotte_cluster_process::clock::boot_ns;
pub use full_disks::full_groups;
pub use leader::LeaseLeader;
pub use renewer::{Renewed, Renewer};
pub use sightings::Sightings;
pub use stalls::{Follower, Stalls};

//! How messages reach subscribers: across nodes, retained, shared, and over bridges.

pub mod barrier;
mod bridge_remotes;
mod bridges;
pub(crate) mod durable_shares;
pub mod lanes;
mod last_publishes;
mod late_publishes;
mod many_retained;
mod messages;
mod packet_order;
mod retained;
mod senders;
mod share_members;
mod share_reassignment;
pub mod shared;
mod stalled_members;
mod topic_state;
mod unsent_jobs;
mod workers;

//! Nodes that die, hang, are cut off, or have a wrong clock or a full disk.

mod clocks;
mod damaged_files;
mod damaged_replica;
mod early_acks;
mod full_disk;
mod interruptions;
mod late_retained;
pub mod lost_group;
mod minority;
pub mod partitions;
mod quarantine;
mod restarts;
mod stale_publishes;
mod stalled_order;

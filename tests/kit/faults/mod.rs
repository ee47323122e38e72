//! Faults of networks, disks and clocks that a test can inject. [`Broker`](crate::Broker) kills and pauses processes.

pub mod disk;
pub mod netns;
pub mod preload;
pub mod relay;
pub mod slow;
pub mod volume;

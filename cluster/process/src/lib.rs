//! The resources of one process: tasks, clocks, memory, file descriptors, directories and TLS settings, and the failures that end it.
//! Nothing here knows nodes or groups.

pub mod allocator;
pub mod clock;
pub mod descriptors;
pub mod dirs;
pub mod eviction;
pub mod fatal;
pub mod log_limit;
pub mod scrub;
pub mod task;
pub mod tick;
pub mod tls;
pub mod waiters;

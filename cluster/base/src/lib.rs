//! The types and small tools that all parts of a node share. Nothing here knows the messages between nodes.

pub mod allocator;
pub mod chunk_id;
pub mod clock;
pub mod descriptors;
pub mod dirs;
pub mod eviction;
pub mod fatal;
pub mod glob;
pub mod grant;
pub mod id;
pub mod lanes;
pub mod level;
pub mod log_limit;
pub mod machine;
pub mod problem;
pub mod replica;
pub mod scrub;
pub mod task;
pub mod tick;
pub mod tls;
pub mod waiters;

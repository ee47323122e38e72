//! The ids, feature levels and interfaces that all crates of the cluster agree on. Nothing here does IO or needs a runtime.

pub mod chunk_id;
pub mod glob;
pub mod grant;
pub mod id;
pub mod lanes;
pub mod level;
pub mod machine;
pub mod problem;
pub mod replica;

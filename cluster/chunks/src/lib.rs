//! The files of chunks. A *chunk* is an immutable part of a replicated state that lies on disk. This crate never interprets one.
//!
//! A new file need not be durable, because the log can make it again. A snapshot syncs the files that it lists, and then *pins* them.
//! A file is deleted when it is not pinned, and nobody holds a [`ChunkFile`] for it.

mod file;
mod store;
#[cfg(test)]
mod tests;

pub use file::{ChunkFile, Content, REPAIR_WITHIN};
pub use flotte_cluster_types::chunk_id::ChunkId;
pub use store::{ChunkStore, Pinned};

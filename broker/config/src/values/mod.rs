//! The types that keys can have, and how each is parsed and printed.

pub mod address;
pub mod discover;
pub mod host;
pub mod network;
pub mod size;
pub mod types;
pub mod url;
pub mod value;

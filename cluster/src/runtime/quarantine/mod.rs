//! Keeps a node out of its cluster while its data is damaged, outdated, cloned or forked. Nothing here deletes data.

pub mod healing;
pub mod observations;
pub mod probes;

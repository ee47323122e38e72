//! Keeps a node out of its cluster while its data is damaged, outdated, cloned or forked.

pub mod healing;
pub mod observations;
pub mod probes;
pub mod spare_data;

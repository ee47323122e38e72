//! The commands about nodes and their membership in the cluster.

pub(crate) mod doctor;
pub(crate) mod health;
pub(crate) mod join;
pub(crate) mod leave;
pub(crate) mod nodes;
pub(crate) mod rebalance;
pub(crate) mod recover;
pub(crate) mod reshape;
pub(crate) mod status;

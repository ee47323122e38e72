//! The endpoints for the cluster and its nodes: their state, and the operations on them.

pub(crate) mod bridges;
pub(crate) mod doctor;
pub(crate) mod groups;
pub(crate) mod membership;
pub(crate) mod nodes;
pub(crate) mod orders;
pub(crate) mod overview;
pub(crate) mod recover;
pub(crate) mod reload;
pub(crate) mod shape;
pub(crate) mod status;
pub(crate) mod troubles;

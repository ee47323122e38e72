//! The endpoints, by subject. Each has its handlers, and the queries that they send to other nodes.

pub(crate) mod activity;
pub(crate) mod backup;
mod changes;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod me;
pub(crate) mod messages;
pub(crate) mod monitoring;
mod preconditions;
pub(crate) mod sinks;
pub(crate) mod sparkplug;
pub(crate) mod users;
pub(crate) mod why;

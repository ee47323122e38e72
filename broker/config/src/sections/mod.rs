//! The sections of the configuration. Each declares its keys with `section!`.

pub mod acl;
pub mod admin;
mod audiences;
pub mod auth;
pub mod bridge;
mod cert_files;
pub mod cluster;
pub mod durability;
pub mod limits;
pub mod listener;
pub mod log;
pub mod metrics;
pub mod mqtt;
pub mod node;
pub mod otlp;
mod queue_rule;
pub mod retained;
pub mod session;
pub mod shared;
pub mod sinks;
pub mod sn;
pub mod sparkplug;
pub mod sys;
mod templates;

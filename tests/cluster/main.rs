//! Real processes: single nodes and clusters of three under kill -9, pauses, cut links and bad input.
//!
//! Tests that leave the cluster as they found it share one (`common`); the others start their own.

mod access;
mod api;
mod authentication;
mod backup;
mod commands;
mod common;
mod devices;
mod failures;
mod hostile;
mod large;
mod listeners;
mod membership;
mod monitoring;
mod mqtt_sn;
mod operations;
mod otlp;
mod resources;
mod routing;
mod sessions;
mod sinks;
mod sparkplug;
mod upgrade;

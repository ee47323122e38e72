//! The test kit: starts real `flotte` processes and speaks MQTT to them byte by byte.
//!
//! The kit never uses `flotte-mqtt`. Its own small encoder builds the expected packets, so a codec bug cannot appear on both
//! sides of a comparison.

pub mod admin;
pub mod bridge;
pub mod broker;
pub mod budget;
pub mod cgroup;
pub mod client;
pub mod cluster;
pub mod dns;
pub mod faults;
pub mod log;
pub mod packets;
pub mod ports;
pub mod reaper;
pub mod release;
pub mod retries;
pub mod run;
pub mod secret;
pub mod service;
mod shared;
pub mod skip;
pub mod tls;
pub mod verify;
pub mod wire;

pub use broker::{Broker, Launch};
pub use client::Client;
pub use client::received::{Received, Value};
pub use client::websocket::WebSocket;
pub use cluster::Cluster;
pub use faults::relay::Relay;
pub use faults::volume::Volume;
pub use packets::*;
pub use retries::Retries;
pub use run::{block_on, figure, fresh, seed, until};
pub use shared::Shared;
pub use tls::Authority;
pub use verify::Verify;
pub use wire::{Props, Version, props};

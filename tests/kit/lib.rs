//! The test kit: starts real `flotte` processes and speaks MQTT to them byte by byte.
//!
//! The kit never uses `flotte-mqtt`. Its own small encoder builds the expected packets, so a codec bug cannot appear on both
//! sides of a comparison.

pub mod admin;
pub mod bridge;
pub mod broker;
pub mod client;
pub mod cluster;
pub mod dns;
pub mod line;
pub mod log;
pub mod netns;
pub mod packets;
pub mod ports;
pub mod reaper;
pub mod received;
pub mod release;
pub mod run;
pub mod secret;
pub mod skip;
pub mod slow;
pub mod tls;
pub mod verify;
pub mod volume;
pub mod websocket;
pub mod wire;

pub use broker::{Broker, Launch};
pub use client::Client;
pub use cluster::Cluster;
pub use line::Line;
pub use packets::*;
pub use received::{Received, Value};
pub use run::{block_on, fresh, until};
pub use tls::Authority;
pub use verify::Verify;
pub use volume::Volume;
pub use websocket::WebSocket;
pub use wire::{Props, Version, props};

//! A stand-in for the MQTT connections of the broker crate. It calls the cluster in the order that the design requires.

mod devices;
pub mod durable;
pub mod jobs;
pub mod opening;
pub mod publishes;
pub mod sessions;
pub mod wills;

//! The environment of the nodes: time, randomness, the network, the modelled logs, faults and clients.

pub mod ctx;
pub mod faults;
pub mod log;
pub mod message;
pub mod net;
pub mod operator;
pub mod rng;
pub mod run;
pub mod topics;
pub mod zones;

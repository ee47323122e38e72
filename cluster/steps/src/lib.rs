//! What a node decides, as steps without IO: each takes an event and returns orders. `flotte-cluster` runs the orders in tasks.
//! The simulation in the tests of this crate interprets the same orders.

pub mod barrier;
pub mod clients;
pub mod devices;
pub mod duties;
pub mod lease;
pub mod link;
pub mod membership;
pub mod proposer;
pub mod refused;
#[cfg(test)]
mod sim;

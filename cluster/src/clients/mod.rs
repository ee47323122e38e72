//! What a node decides about its own clients, as steps without IO: each takes an event and returns orders. The runtime and the
//! broker run the orders, and the simulation interprets the same ones.

pub(crate) mod acks;
pub mod announcements;
pub(crate) mod commands;
pub(crate) mod kicks;
pub(crate) mod open;
#[cfg(test)]
mod tests;
pub(crate) mod wills;

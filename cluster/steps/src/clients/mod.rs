//! What a node decides about its own clients, as steps without IO: each takes an event and returns orders. The runtime and the
//! broker run the orders, and the simulation interprets the same ones.

pub mod acks;
pub mod additions;
pub mod announcements;
pub mod backlogs;
pub mod budget;
pub mod commands;
pub mod cuts;
pub mod detour;
pub mod fitting;
pub mod intake;
pub mod kicks;
mod legacy;
pub mod member;
pub mod open;
pub mod outbox;
pub mod outgrown;
pub mod payloads;
pub mod publisher;
pub mod remote;
pub mod spilling;
#[cfg(test)]
mod tests;
mod whole_queues;

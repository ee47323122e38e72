//! The library's storage suite against our log and state machine, and groups of real nodes.
#![allow(clippy::unwrap_used)]

#[cfg(test)]
mod forks;
#[cfg(test)]
mod groups;
#[cfg(test)]
mod lazy;
pub mod nodes;
#[cfg(test)]
mod restarts;
#[cfg(test)]
mod storage;
#[cfg(test)]
mod transfers;

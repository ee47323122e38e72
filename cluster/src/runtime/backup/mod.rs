//! Runs backups and restores. The node that an operator asks coordinates them. It needs no replica of any session group.

mod bans;
mod lanes;
mod large;
pub mod needs;
pub mod replica;
pub mod restorer;
mod steps;
mod users;
pub mod writer;

//! The work of a node for clients: leader duties of session groups, remote reads, retained messages, the outbox and queries.

mod backlogs;
pub mod duties;
mod lane_leader;
pub mod member_ends;
pub mod outbox;
mod presence_leader;
pub mod queries;
pub mod quotas;
pub mod remote_read_server;
pub mod remote_reader;
pub mod retained;
pub mod session_leader;
pub mod session_listing;
pub mod share_leader;
mod sink_leader;

//! What the node, its admin API and the commands have in common: JSON types, exit codes and terminal output. Unknown fields in
//! responses are ignored, so an older `ctl` can query a newer node.

pub mod activity;
pub mod backlogs;
pub mod backup;
pub mod bans;
pub mod bridges;
pub mod clients;
mod exit;
pub mod me;
pub mod nodes;
pub mod operations;
pub mod output;
pub mod page;
pub mod parse_errors;
pub mod problem;
pub mod publish;
pub mod recovery;
pub mod requests;
pub mod retained;
pub mod sessions;
pub mod sinks;
pub mod sparkplug;
pub mod status;
pub mod subscriptions;
pub mod topic_counts;
pub mod troubles;
pub mod users;
pub mod why;

pub use exit::{Exit, Failure};

/// The name of the admin socket in the data directory.
pub const SOCKET: &str = "admin.sock";

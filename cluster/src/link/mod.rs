//! Runs the outgoing links, which forward published messages to other nodes.

mod meter;
mod pace;
mod service;

pub use flotte_cluster_steps::link::{Forwarded, Pushed, SizeClass};

pub(crate) use self::meter::received_bytes;
pub use self::service::ForwardWaiter;
pub(crate) use self::service::Links;

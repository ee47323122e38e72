//! How a cluster forms, finds and trusts its nodes, changes its members, and recovers from a lost majority.

mod bootstrap;
mod discovery;
mod founding;
mod identity;
mod joining;
mod leaders;
mod margin;
mod members;
pub mod node_tls;
pub mod recovery;
mod zones;

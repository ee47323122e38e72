//! Membership: founding, joining, draining and leaving, and the placement of replicas and leaders.

pub mod address_check;
pub mod catching_up;
pub mod discovery;
pub mod draining;
pub mod founding;
pub mod join_requests;
pub mod leader_balance;
pub mod leaving;
pub mod meta_leader;
pub mod outgrown_groups;
pub mod probes;
pub mod replicas;
pub mod shape;
pub mod superseded;
pub mod switch_cluster;
pub mod unfit_groups;
pub mod voter_change;
pub mod zone;

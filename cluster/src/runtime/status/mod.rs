//! What a node reports to operators: its status, its problems, and log lines about outages and waits.

pub mod absence;
pub mod comparisons;
pub mod model;
pub mod outages;
pub mod problems;
pub mod quorums;
pub mod reporter;
pub mod startup_log;

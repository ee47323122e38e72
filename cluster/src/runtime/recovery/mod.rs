//! Recovery from a lost majority. The running survivor makes a `plan` and saves the order. Its next start runs `rebuild`, which
//! makes the survivor a new cluster of one. `members::superseded` deals with old members that come back.

pub mod plan;
pub mod rebuild;

//! How nodes find each other and become one cluster.

mod bootstrap;
mod choice;
mod goals;
mod leaders;
mod legacy;
mod margin;
mod placement;
mod plan;
mod planner;
mod progress;
mod replicas;
mod steps;
mod survivors;
#[cfg(test)]
mod tests;

pub use bootstrap::{Bootstrap, GrantOrder, Probed, Step};
pub use goals::{member_to_forget, next_moves, taken_back};
pub use leaders::{Handovers, preferred_leaders};
pub use legacy::{next_move, preferred_leader};
pub use margin::Margin;
pub use placement::place;
pub use plan::{Move, Voting, holds_nothing, needed_by, voter_count};
pub use planner::{Planner, first_placement, first_voters};
pub use progress::{Progress, leave_waits};
pub use replicas::{Readiness, starts_replica, stops_replica};
pub use steps::{Goal, Next, next_step};
pub use survivors::{LogEnds, Survivor, rank};

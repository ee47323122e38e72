//! Sinks: sends the lanes of the session groups that this node leads to their targets. It keeps no state that another node would
//! need, because a message leaves its lane only after the target has taken it.
//!
//! ```text
//!  supervisor --starts--> pump (one for each lane) --batch--> target: HTTP, PostgreSQL, Kafka, or the cluster
//!                          |  claims, settles                  |
//!                          v                                   v refuses a record
//!                         lane                                the lane of dead letters
//! ```

mod batch;
mod course;
mod outages;
mod plan;
mod pool;
mod pump;
mod record;
mod republish;
mod secrets;
mod skips;
mod stand_ins;
mod stored;
mod supervisor;
mod targets;
mod template;
mod trial;

pub use outages::Outages;
pub use plan::{Plan, Surroundings};
pub use record::dead_letter;
pub use republish::{Outlet, Output, Unpublished, time_of_output};
pub use secrets::Secrets;
pub use skips::Skips;
pub use stand_ins::StandIns;
pub use stored::{settings_of, stored_form};
pub use supervisor::run;
pub use targets::Tested;
pub use trial::Trial;

//! Sinks: sends the lanes of the session groups that this node leads to their targets. It keeps no state that another node would
//! need, because a message leaves its lane only after the target has taken it.
//!
//! ```text
//!  supervisor --starts--> pump (one for each lane) --batch--> target: HTTP, PostgreSQL or Kafka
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
mod secrets;
mod stand_ins;
mod stored;
mod supervisor;
mod targets;
mod template;

pub use outages::Outages;
pub use plan::Plan;
pub use record::dead_letter;
pub use secrets::Secrets;
pub use stand_ins::StandIns;
pub use stored::{settings_of, stored_form};
pub use supervisor::run;
pub use targets::Tested;

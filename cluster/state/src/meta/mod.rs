//! Group 0: members, routes, retained messages, bans, users and placement, as a replicated state machine.

mod admission;
mod ban;
mod bans;
mod commands;
mod device_topics;
mod ended_queues;
mod filter_routes;
mod held_wills;
mod loading;
mod machine;
mod membership;
mod mixed_topics;
mod node_counts;
mod node_wants;
mod placement;
mod records;
mod recovery;
mod retain;
mod retained;
mod retained_budget;
mod route_commands;
mod routes;
mod shares;
mod sinks;
mod state;
#[cfg(any(test, feature = "testing"))]
mod testing;
#[cfg(test)]
mod tests;
mod users;
mod will_attempt;

pub use admission::OLDER_COPY;
pub use ban::{Ban, BanTarget, IpNetwork};
pub use bans::Bans;
pub(crate) use commands::parse_topic;
pub use commands::{check, read_command};
pub use device_topics::{DeviceGroups, DevicePatterns, TopicOwner};
pub use machine::{Branch, BranchEpochs, MetaMachine};
pub use mixed_topics::MixedTopics;
pub use node_wants::NodeWants;
pub use placement::{Layout, ReplicaSet, Zone, can_take, can_take_group};
pub(crate) use records::retained_records;
pub use retained::{Retained, RetainedLimits, RetainedSet};
pub use retained_budget::{RetainedBudget, is_ordinary_update, retained_memory};
pub use routes::{Destinations, Routes};
pub use shares::{QueueRoute, ShareMembers, ShareTarget};
pub use state::{Effects, MetaState, UnknownEntry};
#[cfg(any(test, feature = "testing"))]
pub use testing::{a_founded_machine, a_founding_entry};
pub use will_attempt::WillAttempt;

//! Feature levels let two versions run together during a rolling upgrade. Each node reports the highest level that it supports.
//! The cluster's level is the lowest level of all members, and it never falls. A feature is used only after the cluster has
//! reached its level.

use std::fmt;

/// A feature level, starting at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeatureLevel(u32);

impl FeatureLevel {
    /// The level that every node supports.
    pub const FIRST: FeatureLevel = FeatureLevel(1);

    /// When a client reconnects, its due will is published before its new messages. The will of a client that the broker
    /// disconnected is published only if the client stays away.
    pub const RETURNED_WILLS: FeatureLevel = FeatureLevel(2);

    /// A member cannot remove itself unless it is marked as leaving.
    pub const GUARDED_REMOVAL: FeatureLevel = FeatureLevel(2);

    /// Clients belong to users, wills are authorized when they are published, and operators can end sessions.
    pub const OWNED_CLIENTS: FeatureLevel = FeatureLevel(3);

    /// Session groups store durable sessions and their queued messages.
    pub const DURABLE_SESSIONS: FeatureLevel = FeatureLevel(4);

    /// A will says whether its client brought its own access rules.
    pub const OWN_RULES: FeatureLevel = FeatureLevel(5);

    /// A backup can be written and restored.
    pub const BACKUPS: FeatureLevel = FeatureLevel(5);

    /// The queue of a shared subscription gives a message that one member may not read to another member.
    pub const SHARE_REFUSALS: FeatureLevel = FeatureLevel(5);

    /// Operators can ban client ids, users and addresses.
    pub const BANS: FeatureLevel = FeatureLevel(6);

    /// A connected client can change its will.
    pub const WILL_CHANGES: FeatureLevel = FeatureLevel(7);

    /// Durable queues count exactly which copies are in flight.
    pub const EXACT_QUEUES: FeatureLevel = FeatureLevel(8);

    /// A node deletes the snapshot of a replica that has moved away.
    pub const ERASED_REPLICAS: FeatureLevel = FeatureLevel(9);

    /// Members have zones. The planner keeps zones, repairs groups, and follows changes of the cluster's shape.
    pub const ZONES: FeatureLevel = FeatureLevel(9);

    /// A node passes the barrier for other nodes. A replica answers many reads at once, and reports the usage of its group.
    pub const SHARED_REQUESTS: FeatureLevel = FeatureLevel(9);

    /// A session group whose disks are full takes no new durable sessions and wills.
    pub const FULL_GROUPS: FeatureLevel = FeatureLevel(9);

    /// Messages pass a member of a shared subscription that is stalled or busy. A full queue keeps its newest message.
    pub const FLOWING_QUEUES: FeatureLevel = FeatureLevel(9);

    /// A retained message may grow a little, although the store is at its limit.
    pub const GROWING_RETAINED: FeatureLevel = FeatureLevel(9);

    /// Members report their budget for sessions and wills, so that the default quotas are the same at all nodes.
    pub const SHARED_QUOTAS: FeatureLevel = FeatureLevel(9);

    /// The durable session of an MQTT-SN client keeps its topic ids and its will. Messages that it cannot take are counted apart.
    pub const SN_SESSIONS: FeatureLevel = FeatureLevel(9);

    /// All nodes protect Sparkplug certificates below a mountpoint.
    pub const MOUNTED_CERTIFICATES: FeatureLevel = FeatureLevel(9);

    /// Replicas compare digests of their states.
    pub const COMPARISONS: FeatureLevel = FeatureLevel(9);

    /// A durable shared subscription has a queue in each session group.
    pub const LANES: FeatureLevel = FeatureLevel(9);

    /// The filters and retained messages of a device's own topics live in its session group.
    pub const DEVICE_TOPICS: FeatureLevel = FeatureLevel(9);

    /// A group checks its ceiling once for all copies of a message.
    pub const EQUAL_CEILING: FeatureLevel = FeatureLevel(10);

    /// A ban from a backup keeps its dates.
    pub const DATED_BANS: FeatureLevel = FeatureLevel(10);

    /// The node of a member takes jobs from a shared queue, gives them back, and grants credit.
    pub const TAKEN_JOBS: FeatureLevel = FeatureLevel(10);

    /// A queued message has a hash slot, and a flag that keeps it in order at any QoS.
    pub const ORDERED_MESSAGES: FeatureLevel = FeatureLevel(10);

    /// Retained wills, and messages that are acknowledged early, have fences of their own.
    pub const SCOPED_FENCES: FeatureLevel = FeatureLevel(10);

    /// A retained outbox message keeps its version when it is repeated.
    pub const STABLE_VERSIONS: FeatureLevel = FeatureLevel(10);

    /// A reconnect does not prolong the wait of a will for the report of its previous owner.
    pub const BOUNDED_REPORTS: FeatureLevel = FeatureLevel(10);

    /// The meta group holds users and roles.
    pub const USERS: FeatureLevel = FeatureLevel(10);

    /// Session groups record when clients connect, and keep presence events.
    pub const PRESENCE: FeatureLevel = FeatureLevel(10);

    /// The meta group holds sinks, and the session groups hold their lanes.
    pub const SINKS: FeatureLevel = FeatureLevel(10);
    /// Long queues keep most of their messages in chunks on disk.
    pub const CHUNKS: FeatureLevel = FeatureLevel(10);

    /// A QoS 2 job that a session has never sent, and cannot send, goes back to its shared queue.
    pub const UNSENT_JOBS: FeatureLevel = FeatureLevel(10);

    /// In a shortage of memory, any queue goes to the disk. Short queues share files.
    pub const PACKS: FeatureLevel = FeatureLevel(11);

    /// In a shortage, the lanes of a queue count together.
    pub const WHOLE_QUEUES: FeatureLevel = FeatureLevel(11);

    /// A change to "hash-client" takes effect in a shared queue that never empties.
    pub const SLOT_SWITCH: FeatureLevel = FeatureLevel(11);

    /// The refusal of an Open says how old the connection is that it would replace.
    pub const DATED_CONFLICTS: FeatureLevel = FeatureLevel(11);

    /// Sinks have `timestamp_us` and `number` in templates, templates for addresses, the format `object`, a content type,
    /// compression, and more parameters in the URL of PostgreSQL.
    pub const SINK_OPTIONS: FeatureLevel = FeatureLevel(11);

    /// A pattern of device topics can be added over retained messages.
    pub const PATTERN_MOVES: FeatureLevel = FeatureLevel(11);

    /// An existing shared queue can get lanes.
    pub const ADDED_LANES: FeatureLevel = FeatureLevel(11);

    /// Users and roles may have rules for client ids. An older node would deny their clients everything.
    pub const CONNECT_RULES: FeatureLevel = FeatureLevel(11);

    /// A restore marks its users and roles, and replaces those that still have that mark.
    pub const RESTORED_USERS: FeatureLevel = FeatureLevel(11);

    /// A queue counts the messages that the rules have denied.
    pub const DENIED_COUNTS: FeatureLevel = FeatureLevel(11);

    /// Users and roles have versions, and a change of them or of a sink can have a precondition.
    pub const PRECONDITIONS: FeatureLevel = FeatureLevel(11);

    /// A user's replaced password can stay valid until the new one is used.
    pub const PREVIOUS_HASHES: FeatureLevel = FeatureLevel(11);

    /// Roles can change in one step with users.
    pub const ROLES_IN_BATCHES: FeatureLevel = FeatureLevel(11);

    /// The epochs of a new group begin at the time, so they are above those of a cluster that it replaces.
    pub const TIMED_EPOCHS: FeatureLevel = FeatureLevel(11);

    /// The retained store records each message that has taken the ordered way, and the repeat of a will takes the way of its first
    /// attempt.
    pub const STEADY_ORDER: FeatureLevel = FeatureLevel(11);

    /// Repeats from the outbox raise fences, and an ordered message takes its fence through the queue. A client without a
    /// session overtakes after the death of its node.
    pub const FULL_FENCES: FeatureLevel = FeatureLevel(11);

    /// A sink can have a condition, and can publish into the cluster. A change of a lane can be limited to one term.
    pub const REPUBLISHING: FeatureLevel = FeatureLevel(11);

    /// The level assumed for log entries without one. The versions that write such entries support no higher level.
    pub const UNSAID_IN_ENTRIES: FeatureLevel = FeatureLevel(3);

    /// The highest level that this version can apply. A new command, field that changes the effect of a command, or kind of
    /// snapshot record needs a level that no release has offered.
    pub const KNOWN: FeatureLevel = FeatureLevel(11);

    /// Converts the number from a message. 0 (not set) means the first level.
    pub fn from_wire(number: u32) -> FeatureLevel {
        FeatureLevel(number.max(Self::FIRST.0))
    }

    /// The level as a number, for messages and display.
    pub fn number(self) -> u32 {
        self.0
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreported_level_means_the_first_level() {
        assert_eq!(FeatureLevel::from_wire(0), FeatureLevel::FIRST);
        assert_eq!(FeatureLevel::from_wire(7).number(), 7);
    }
}

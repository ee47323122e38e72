//! What a connection leaves in flight when it ends, and who must wait for that.

use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_mqtt::QoS;

/// The publishes of a connection that are not yet with all their subscribers.
#[derive(Debug, Clone, Copy, Default)]
pub struct InFlight {
    /// Publishes were waiting at the end.
    pub had_waiting: bool,
    /// The session groups that may still have to commit its messages.
    pub unflushed: Groups,
    /// One of those messages may be ordered QoS 0, which has no acknowledgement.
    pub has_ordered_qos0: bool,
    /// The links that may still carry its messages.
    pub links: Links,

    // The driver knows the rest.
    /// A task routes some of the waiting publishes.
    pub has_orphans: bool,
    /// The last packet came within [`IN_FLIGHT_MS`](super::limits::IN_FLIGHT_MS).
    pub is_recent: bool,
    /// The next connection is there already.
    pub is_taken_over: bool,
    /// The client has a session, so it must repeat the publishes that have no acknowledgement.
    pub is_repeated: bool,
    /// A publish has no acknowledgement yet, or got it before its commit. Or an earlier connection at this node has left
    /// such publishes, and the group does not know that yet.
    pub is_uncommitted: bool,
    pub retained: RetainedInFlight,
}

/// The retained messages of a client that this node has proposed, and that are not yet enqueued everywhere.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetainedInFlight {
    #[default]
    None,
    /// All have QoS 1 or 2.
    Acknowledged,
    /// At least one has QoS 0.
    Qos0,
}

/// Who could overtake the publishes of a connection that ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Any message of a later connection. Unless this is settled, those messages raise a fence.
    Fence,
    /// The CONNACK of the next connection. It waits only for the publishes that the client will not repeat.
    Handover,
    /// The will, which the end of the connection publishes.
    Will,
    /// The will after a takeover. The handover has that wait already, but the will may come from another node.
    WillAfterTakeover,
    /// The end of a durable session, after which its group stores no QoS 2 publish.
    SessionEnd,
}

impl InFlight {
    /// Tells whether `scope` need not wait.
    pub fn is_settled(&self, scope: Scope) -> bool {
        let has_retained = self.retained != RetainedInFlight::None;
        let is_unsettled = self.had_waiting
            || self.is_uncommitted
            || self.has_ordered_qos0
            || self.retained == RetainedInFlight::Qos0;
        let must_wait = match scope {
            // QoS 0 on a link does not count. A fence would drop messages that are only slow.
            Scope::Fence => is_unsettled,
            Scope::Handover => {
                // This node cannot know whether a fence will follow: the next Open may be committed before the Close.
                let has_qos0 = self.has_ordered_qos0 && (self.is_recent || self.is_taken_over)
                    || self.links.has_qos0();
                let is_final = self.is_uncommitted && !self.is_repeated;
                self.has_orphans || has_qos0 || is_final || has_retained
            }
            Scope::Will => {
                self.has_orphans || is_unsettled && (has_retained || !self.unflushed.is_empty())
            }
            Scope::WillAfterTakeover => is_unsettled && has_retained,
            Scope::SessionEnd => self.has_orphans,
        };
        !must_wait
    }
}

/// A set of session groups. A cluster has at most 64, so a publish only sets a bit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Groups(pub u64);

impl Groups {
    #[inline]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn contains(self, group: GroupId) -> bool {
        self.0 & Self::bit_of(group) != 0
    }

    #[inline]
    pub fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub fn iter(self) -> impl Iterator<Item = GroupId> {
        let all = (1..=u64::BITS).map(GroupId);
        all.filter(move |group| self.contains(*group))
    }

    /// Removes these groups, and returns those that were in the set.
    pub(super) fn take(&mut self, other: Self) -> Self {
        let taken = self.0 & other.0;
        self.0 &= !taken;
        Self(taken)
    }

    #[inline]
    fn bit_of(group: GroupId) -> u64 {
        1 << (group.0 % u64::BITS)
    }
}

impl FromIterator<GroupId> for Groups {
    #[inline]
    fn from_iter<I: IntoIterator<Item = GroupId>>(groups: I) -> Self {
        let bits = groups.into_iter().map(Self::bit_of);
        Self(bits.fold(0, |all, bit| all | bit))
    }
}

/// A set of links, by the nodes at their ends, and whether one has got QoS 0. Nodes can share a bit, which only adds to a flush.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Links(u32);

impl Links {
    const QOS0: u32 = 1 << 31;

    /// Notes a message for a node.
    #[inline]
    pub fn insert(&mut self, node: NodeId, qos: QoS) {
        self.0 |= Self::bit_of(node) | (Self::QOS0 * u32::from(qos == QoS::AtMostOnce));
    }

    #[inline]
    pub fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn contains(self, node: NodeId) -> bool {
        self.0 & Self::bit_of(node) != 0
    }

    fn has_qos0(self) -> bool {
        self.0 & Self::QOS0 != 0
    }

    #[inline]
    fn bit_of(node: NodeId) -> u32 {
        1 << (node.0 % 31)
    }
}

//! Matches a topic to its receivers. Each publisher caches its matches, because publishers repeat topics.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flotte_cluster::id::{GroupId, NodeId, NodeRef};
use flotte_cluster::meta::{Branch, ShareMembers, ShareTarget, TopicOwner};
use flotte_cluster::sinks::MatchedLane;
use flotte_mqtt::ClientId;
use flotte_mqtt::topic::{SubscriptionFilter, TopicName};
use foldhash::quality::RandomState;
use hashbrown::HashMap;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::Router;
use super::counted::CountedBy;
use super::share::detour::{Detouring, Entry};
use super::share::node_choice::{Chooser, Criteria};
use super::subscriptions::Target;

/// The most topics and target sessions in a connection's cache. The cache is cleared when either limit is exceeded.
const TOPICS_MAX: usize = 64;
const TARGETS_MAX: usize = 8_192;
/// If the cache fills up without a hit, the publisher does not repeat its topics soon. This many publishes then bypass the cache.
const BYPASSES: u16 = 1_024;

/// The receivers of a topic.
#[derive(Debug, Default)]
pub struct Matched {
    /// Sessions of this node.
    pub targets: Vec<Target>,
    /// The number of sessions of this node that match, but may not receive the topic.
    pub denied: usize,
    /// Other nodes with ordinary subscriptions.
    pub nodes: SmallVec<[NodeRef; 2]>,
    /// Other nodes that need only QoS 0 messages.
    pub qos0_nodes: SmallVec<[NodeRef; 2]>,
    /// Session groups with ordinary subscriptions of durable sessions. The flag is set if the group also queues QoS 0.
    pub groups: SmallVec<[(GroupId, bool); 2]>,
    pub shares: Vec<MatchedShare>,
    pub sinks: Vec<MatchedLane>,
    /// `targets` is empty because No Local excludes the publisher's own subscription.
    pub is_own: bool,
    pub(super) counted_by: CountedBy,
    /// Caches [`Router::follows_ordered`].
    pub(super) follows_ordered: OnceLock<bool>,
    /// Set for a device topic. The group of the owner is among `groups`, and the owner's durable session is not in `targets`.
    pub owner: Option<TopicOwner>,
}

/// A matching shared subscription. The member is chosen separately for each message.
#[derive(Debug)]
pub struct MatchedShare {
    /// The subscription and its load-balancing state.
    pub share: Arc<Share>,
    pub members: SmallVec<[(NodeRef, ShareMembers); 2]>,
    /// The session group whose durable queue takes this publisher's messages. The flag is set if the group also queues QoS 0.
    pub queue: Option<(GroupId, bool)>,
    pub entry: Entry,
}

/// This node's state for publishing to one shared subscription.
#[derive(Debug)]
pub struct Share {
    /// Group and filter.
    pub filter: SubscriptionFilter,
    /// `filter` as text.
    pub(super) text: Bytes,
    /// Last in the lock order, and held for one choice only.
    pub(super) chooser: Mutex<Chooser>,
    pub(super) detouring: Mutex<Detouring>,
}

impl Share {
    pub(super) fn choose(
        &self,
        members: &[(NodeRef, ShareMembers)],
        tried: &[NodeRef],
        me: NodeId,
        criteria: &Criteria,
    ) -> Option<NodeRef> {
        self.chooser.lock().choose(members, tried, me, criteria)
    }
}

impl Matched {
    /// Tells whether other nodes or session groups may have to enqueue the message.
    pub fn is_remote(&self) -> bool {
        !self.nodes.is_empty()
            || !self.shares.is_empty()
            || !self.groups.is_empty()
            || !self.sinks.is_empty()
    }

    /// Divides the receivers of a QoS 1 message by the session group that stores it for them. No part is empty.
    pub(crate) fn split(mut self) -> BTreeMap<Option<GroupId>, Box<Matched>> {
        let mut parts = BTreeMap::<_, Box<Matched>>::new();
        for one in self.groups.drain(..) {
            parts.entry(Some(one.0)).or_default().groups.push(one);
        }
        for one in self.sinks.drain(..) {
            parts.entry(Some(one.group)).or_default().sinks.push(one);
        }
        for one in self.shares.extract_if(.., |one| one.queue.is_some()) {
            parts
                .entry(one.queue.map(|(group, _)| group))
                .or_default()
                .shares
                .push(one);
        }
        parts.extend((!self.is_empty()).then(|| (None, Box::new(self))));
        parts
    }

    /// Says where a message goes, for a trace.
    pub(super) fn describe(&self) -> String {
        let counts = [
            ("sessions here", self.targets.len()),
            ("sessions here that the rules deny", self.denied),
            ("other nodes", self.nodes.len() + self.qos0_nodes.len()),
            ("groups of durable sessions", self.groups.len()),
            ("shared subscriptions", self.shares.len()),
            ("sinks", self.sinks.len()),
        ];
        let counts = counts.iter().filter(|(_, count)| *count > 0);
        let parts = Vec::from_iter(counts.map(|(what, count)| format!("{what}: {count}")));
        match parts.is_empty() {
            true => "no subscription matches".to_owned(),
            false => format!("matches {}", parts.join(", ")),
        }
    }

    /// Tells whether the only destination is the group of the topic's owner. Only that group knows whether anybody subscribes.
    pub(super) fn has_only_owner(&self) -> bool {
        let has_nodes = !self.nodes.is_empty() || !self.qos0_nodes.is_empty();
        let has_others = has_nodes || !self.targets.is_empty() || !self.shares.is_empty();
        self.owner.is_some() && self.groups.len() == 1 && !has_others && self.sinks.is_empty()
    }

    /// Tells whether the topic has no receiver.
    pub fn is_empty(&self) -> bool {
        self.targets.is_empty() && self.qos0_nodes.is_empty() && !self.is_remote()
    }
}

/// Removes the durable session of a device topic's owner. Its group serves it at every QoS, for all its filters together.
pub(super) fn leave_to_group(targets: &mut Vec<Target>, topic: &TopicName) {
    targets.retain(|one| !one.session.owns(topic.as_str()));
}

/// The cached matches of one publisher. An entry is valid until an epoch of its topic branch changes.
#[derive(Debug, Default)]
pub struct MatchCache {
    /// `None` before the first publish. This saves memory, because most clients rarely publish.
    topics: Option<Box<Topics>>,
}

#[derive(Debug, Default)]
struct Topics {
    /// Each match with the epochs of its branch at the time of matching.
    matches: HashMap<TopicName, (Epochs, Rc<Matched>), RandomState>,
    /// The number of targets in all matches, including matches that were replaced.
    targets: usize,
    /// Whether a match was used since the cache was last cleared.
    had_hit: bool,
    /// How many more publishes bypass the cache.
    bypasses: u16,
}

/// The counters that invalidate the matches of a topic branch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Epochs {
    local: u64,
    routes: u64,
}

impl Topics {
    fn insert(&mut self, topic: &TopicName, epochs: Epochs, matched: &Rc<Matched>) {
        let targets = matched.targets.len();
        if targets > TARGETS_MAX {
            // Do not cache this match: matching costs less than delivering to so many targets.
            self.matches.remove(topic);
            return;
        }
        if self.matches.len() >= TOPICS_MAX && !self.had_hit {
            *self = Self {
                bypasses: BYPASSES,
                ..Self::default()
            };
            return;
        }
        if self.matches.len() >= TOPICS_MAX || self.targets + targets > TARGETS_MAX {
            self.matches.clear();
            (self.targets, self.had_hit) = (0, false);
        }
        self.targets += targets;
        self.matches
            .insert(topic.compact(), (epochs, Rc::clone(matched)));
    }
}

impl Router {
    /// Returns the receivers of a topic that this client publishes.
    pub fn matched(&self, topic: &TopicName, publisher: &ClientId) -> Matched {
        let subscriptions = self.subscriptions.read();
        let mut targets = subscriptions.targets(topic.as_str(), publisher);
        let is_own = targets.is_empty() && subscriptions.is_own(topic.as_str(), publisher);
        drop(subscriptions);
        let (mut destinations, owner) = self.cluster.destinations(topic.as_str());
        if let Some(owner) = owner {
            leave_to_group(&mut targets, topic);
            destinations
                .groups
                .retain(|(group, _)| *group != owner.group);
            destinations.groups.push((owner.group, true));
        }
        let denied = self.keep_allowed(topic, &mut targets);
        let me = self.cluster.node_id();
        destinations.nodes.retain(|node| node.node != me);
        destinations.qos0_nodes.retain(|node| node.node != me);
        Matched {
            targets,
            denied,
            nodes: destinations.nodes,
            qos0_nodes: destinations.qos0_nodes,
            groups: destinations.groups,
            shares: destinations
                .shares
                .into_iter()
                .map(|target| self.matched_share(target, publisher))
                .collect(),
            sinks: self
                .cluster
                .sinks()
                .matching_lanes(topic, publisher.as_bytes()),
            is_own,
            counted_by: self.topic_counters.matching(topic),
            follows_ordered: OnceLock::new(),
            owner,
        }
    }

    fn matched_share(&self, target: ShareTarget, publisher: &ClientId) -> MatchedShare {
        let filter = SubscriptionFilter {
            share: Some(target.group),
            filter: target.filter,
        };
        MatchedShare {
            share: self.share(&filter),
            members: target.members,
            queue: target
                .queue_route
                .map(|queue_route| queue_route.queue_of(publisher.as_bytes())),
            entry: target.queue_route.map_or(Entry::Direct, |queue_route| {
                Entry::of(queue_route, publisher, &self.cluster)
            }),
        }
    }

    /// Like [`Router::matched`], but uses the cached match if it is still valid.
    pub fn matched_cached(
        &self,
        cache: &mut MatchCache,
        topic: &TopicName,
        publisher: &ClientId,
    ) -> Rc<Matched> {
        let topics = cache.topics.get_or_insert_default();
        if topics.bypasses > 0 {
            topics.bypasses -= 1;
            return Rc::new(self.matched(topic, publisher));
        }
        // Read the epochs before matching, so that a concurrent change invalidates the entry.
        let branch = Branch::of(topic.as_str());
        let epochs = Epochs {
            local: self.epochs.of(branch),
            routes: self.cluster.route_epoch(branch),
        };
        if let Some((cached, matched)) = topics.matches.get(topic)
            && *cached == epochs
        {
            topics.had_hit = true;
            return Rc::clone(matched);
        }
        let matched = Rc::new(self.matched(topic, publisher));
        topics.insert(topic, epochs, &matched);
        matched
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::subscriptions::testing::session;

    fn matched(targets: usize) -> Rc<Matched> {
        let target = Target {
            session: session("c"),
            qos: flotte_mqtt::QoS::AtMostOnce,
            retain_as_published: false,
            ids: SmallVec::new(),
        };
        Rc::new(Matched {
            targets: vec![target; targets],
            ..Matched::default()
        })
    }

    #[test]
    fn the_cache_is_bounded_by_topics_and_targets() {
        let topic = |number: usize| TopicName::try_from(format!("t/{number}").as_str()).unwrap();
        let mut topics = Topics::default();
        for number in 0..=TOPICS_MAX {
            topics.insert(&topic(number), Epochs::default(), &matched(1));
        }
        assert_eq!((topics.matches.len(), topics.bypasses), (0, BYPASSES));
        topics.had_hit = true;
        for number in 0..=TOPICS_MAX {
            topics.insert(&topic(number), Epochs::default(), &matched(1));
        }
        assert_eq!((topics.matches.len(), topics.targets), (1, 1));
        topics.insert(&topic(1), Epochs::default(), &matched(TARGETS_MAX));
        assert_eq!((topics.matches.len(), topics.targets), (1, TARGETS_MAX));
        topics.insert(
            &topic(1),
            Epochs {
                local: 1,
                routes: 0,
            },
            &matched(TARGETS_MAX + 1),
        );
        assert!(topics.matches.is_empty(), "too many targets to cache");
    }
}

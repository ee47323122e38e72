//! Which sessions of a group have subscribed to what, and what the group wants for each filter therefore. It knows sessions by number.

use std::collections::BTreeMap;

use flotte_mqtt::QoS;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::{TopicFilter, TopicTree};
use flotte_proto::Wants;
use smallvec::SmallVec;

/// So many subscribers of a filter stand in a list at most.
const FEW: usize = 64;

/// A session and how it has subscribed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Subscriber {
    pub session: u32,
    /// 0 = none.
    pub id: u32,
    /// As in a SUBSCRIBE packet of MQTT 5.
    pub options: u8,
    /// QoS 0 waits for it, too.
    pub queues_qos0: bool,
    /// That of the filter when this subscription was made.
    pub version: u64,
}

impl Subscriber {
    pub fn options(&self) -> SubscribeOptions {
        let options = SubscribeOptions::from_byte(self.options);
        options.unwrap_or(SubscribeOptions::with_qos(QoS::AtMostOnce))
    }

    fn wants(&self) -> Wants {
        match (self.queues_qos0, self.options & 3) {
            (true, _) => Wants::All,
            (false, 0) => Wants::Nothing,
            _ => Wants::Reliable,
        }
    }
}

/// What a group wants for a filter, and since which of its indexes. A route that is no older serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    pub wants: Wants,
    pub version: u64,
}

impl Wanted {
    const NOTHING: Wanted = Wanted {
        wants: Wants::Nothing,
        version: 0,
    };
}

/// Most filters have one. One that a whole fleet subscribes to has a tree, so that no change looks at all of them.
#[derive(Debug)]
enum Subscribers {
    Few(SmallVec<[Subscriber; 1]>),
    /// By session.
    Many(BTreeMap<u32, Subscriber>),
}

impl Default for Subscribers {
    fn default() -> Self {
        Self::Few(SmallVec::new())
    }
}

impl Subscribers {
    fn iter(&self) -> impl Iterator<Item = &Subscriber> {
        let (list, tree) = match self {
            Self::Few(list) => (&list[..], None),
            Self::Many(tree) => (&[][..], Some(tree.values())),
        };
        list.iter().chain(tree.into_iter().flatten())
    }

    fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    fn push(&mut self, one: Subscriber) {
        match self {
            Self::Few(list) if list.len() < FEW => list.push(one),
            Self::Few(list) => {
                let all = list.iter().copied().chain([one]);
                *self = Self::Many(all.map(|one| (one.session, one)).collect());
            }
            Self::Many(tree) => {
                tree.insert(one.session, one);
            }
        }
    }

    fn take(&mut self, session: u32) -> Option<Subscriber> {
        match self {
            Self::Few(list) => {
                let at = list.iter().position(|one| one.session == session)?;
                Some(list.swap_remove(at))
            }
            Self::Many(tree) => tree.remove(&session),
        }
    }
}

#[derive(Debug, Default)]
struct Filter {
    subscribers: Subscribers,
    /// How many want how much, by [`Wants`].
    wanting: [u32; 3],
    /// The highest of its subscribers: the index at which one of them wanted more than those before it.
    version: u64,
}

impl Filter {
    fn wanted(&self) -> Wanted {
        let wants = match self.wanting {
            [_, 0, 0] => return Wanted::NOTHING,
            [_, _, 0] => Wants::Reliable,
            _ => Wants::All,
        };
        Wanted {
            wants,
            version: self.version,
        }
    }

    fn add(&mut self, one: Subscriber) {
        self.wanting[one.wants() as usize] += 1;
        self.version = self.version.max(one.version);
        self.subscribers.push(one);
    }

    fn take(&mut self, session: u32) -> Option<Subscriber> {
        let taken = self.subscribers.take(session)?;
        self.wanting[taken.wants() as usize] -= 1;
        // Others have joined under the same version, nearly always.
        let mut versions = self.subscribers.iter().map(|one| one.version);
        if taken.version == self.version && !versions.any(|version| version == self.version) {
            let versions = self.subscribers.iter().map(|one| one.version);
            self.version = versions.max().unwrap_or(0);
        }
        Some(taken)
    }
}

#[derive(Debug, Default)]
pub(super) struct Filters {
    tree: TopicTree<Filter>,
}

impl Filters {
    /// Adds a subscriber at an index of the group, or replaces it. Returns what is wanted now.
    pub fn insert(&mut self, filter: &TopicFilter, mut one: Subscriber, index: u64) -> Wanted {
        let entry = self.tree.entry_or_insert_with(filter, Filter::default);
        let before = entry.wanted();
        entry.take(one.session);
        let is_more = one.wants() as i32 > before.wants as i32;
        one.version = if is_more { index } else { before.version };
        entry.add(one);
        entry.wanted()
    }

    /// One that is taken back from a snapshot.
    pub fn restore(&mut self, filter: &TopicFilter, one: Subscriber) {
        self.tree
            .entry_or_insert_with(filter, Filter::default)
            .add(one);
    }

    /// Removes a subscriber. True = nothing is wanted for the filter any more.
    pub fn remove(&mut self, filter: &TopicFilter, session: u32) -> bool {
        let Some(entry) = self.tree.get_mut(filter) else {
            return false;
        };
        let before = entry.wanted();
        entry.take(session);
        let after = entry.wanted();
        if entry.subscribers.is_empty() {
            self.tree.remove(filter);
        }
        before.wants != Wants::Nothing && after.wants == Wants::Nothing
    }

    /// Visits all subscribers of a topic: a session once for each of its filters that match.
    pub fn for_each_match(&self, topic: &str, mut visit: impl FnMut(&Subscriber)) {
        self.tree.for_each_match(topic, |filter| {
            filter.subscribers.iter().for_each(&mut visit)
        });
    }

    /// Visits filters for which something is wanted, as [`TopicTree::for_some`].
    pub fn for_some_wanted(
        &self,
        from: usize,
        count: usize,
        mut visit: impl FnMut(&str, Wanted),
    ) -> Option<usize> {
        self.tree.for_some(from, count, |text, filter| {
            let wanted = filter.wanted();
            if wanted.wants != Wants::Nothing {
                visit(text, wanted);
            }
        })
    }

    /// What is wanted for one filter.
    pub fn wanted(&self, filter: &TopicFilter) -> Wanted {
        self.tree
            .get(filter)
            .map_or(Wanted::NOTHING, Filter::wanted)
    }
}

//! Maps each filter to the subscribed sessions of a group and to the route they need. Sessions are known only by number.

use std::collections::BTreeMap;

use flotte_mqtt::QoS;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::{TopicFilter, TopicTree};
use flotte_proto::Wants;
use smallvec::SmallVec;

/// A filter stores up to this many subscribers in a list.
const FEW: usize = 64;

/// A session and its subscription options.
#[derive(Debug, Clone, Copy)]
pub(super) struct Subscriber {
    pub session: u32,
    /// The subscription identifier, or 0 if there is none.
    pub id: u32,
    /// The subscription options, encoded as in an MQTT 5 SUBSCRIBE.
    pub options: u8,
    /// Whether the session also queues QoS 0 messages.
    pub queues_qos0: bool,
    /// The filter's version when this subscription was made.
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

/// The messages that a group wants for a filter, and since which log index. A route of at least that version is sufficient.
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

/// A filter with many subscribers uses a tree, so that a change does not scan them all.
#[derive(Debug, Clone)]
enum Subscribers {
    Few(SmallVec<[Subscriber; 1]>),
    /// Keyed by session number.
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

/// The subscribers of a filter in their general form.
#[derive(Debug, Clone, Default)]
struct Filter {
    subscribers: Subscribers,
    /// The number of subscribers for each value of [`Wants`].
    wanting: [u32; 3],
    /// The highest version among the subscribers: the log index at which a subscriber wanted more than the earlier ones.
    version: u64,
}

impl Filter {
    fn of(one: Subscriber) -> Self {
        let mut filter = Self::default();
        filter.add(one);
        filter
    }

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
        // Other subscribers nearly always have the same version, so this scan ends early.
        let mut versions = self.subscribers.iter().map(|one| one.version);
        if taken.version == self.version && !versions.any(|version| version == self.version) {
            let versions = self.subscribers.iter().map(|one| one.version);
            self.version = versions.max().unwrap_or(0);
        }
        Some(taken)
    }
}

/// The subscribers of a filter as the tree stores them. Most filters have one, which needs no allocation.
#[derive(Debug, Clone)]
enum Stored {
    One(Subscriber),
    Several(Box<Filter>),
}

impl Stored {
    fn wanted(&self) -> Wanted {
        match self {
            Self::One(one) => Filter::of(*one).wanted(),
            Self::Several(filter) => filter.wanted(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Filters {
    tree: TopicTree<Stored>,
}

impl Filters {
    /// Adds or replaces a subscriber at log index `index`. Returns what the group now wants for the filter.
    pub fn insert(&mut self, filter: &TopicFilter, mut one: Subscriber, index: u64) -> Wanted {
        self.change(filter, |entry| {
            let before = entry.wanted();
            entry.take(one.session);
            let is_more = one.wants() as i32 > before.wants as i32;
            one.version = if is_more { index } else { before.version };
            entry.add(one);
            entry.wanted()
        })
    }

    pub fn restore(&mut self, filter: &TopicFilter, one: Subscriber) {
        self.change(filter, |entry| entry.add(one));
    }

    /// Removes a subscriber. Returns `true` if this ends the group's need for a route for the filter.
    pub fn remove(&mut self, filter: &TopicFilter, session: u32) -> bool {
        self.change(filter, |entry| {
            let before = entry.wanted();
            entry.take(session);
            before.wants != Wants::Nothing && entry.wanted().wants == Wants::Nothing
        })
    }

    /// Visits all subscribers of a topic. A session is visited once per matching filter.
    pub fn for_each_match(&self, topic: &str, mut visit: impl FnMut(&Subscriber)) {
        self.tree.for_each_match(topic, |stored| match stored {
            Stored::One(one) => visit(one),
            Stored::Several(filter) => filter.subscribers.iter().for_each(&mut visit),
        });
    }

    pub fn has_match(&self, topic: &str) -> bool {
        let mut has_match = false;
        self.tree.for_each_match(topic, |_| has_match = true);
        has_match
    }

    /// Visits the filters that need a route, in steps like [`TopicTree::for_some`].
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

    /// The messages that the group wants for a filter.
    pub fn wanted(&self, filter: &TopicFilter) -> Wanted {
        self.tree
            .get(filter)
            .map_or(Wanted::NOTHING, Stored::wanted)
    }

    /// Lets `change` edit the subscribers in their general form, and stores the result in the smallest form.
    fn change<R>(&mut self, filter: &TopicFilter, change: impl FnOnce(&mut Filter) -> R) -> R {
        self.tree.update(filter, |stored| {
            let (mut few, mut boxed) = (Filter::default(), None);
            match stored.take() {
                Some(Stored::One(one)) => few.add(one),
                Some(Stored::Several(entry)) => boxed = Some(entry),
                None => {}
            }
            let entry = boxed.as_deref_mut().unwrap_or(&mut few);
            let result = change(entry);
            // A tree stays until it is empty. It orders later subscribers differently from a list, and all versions must agree.
            *stored = match &entry.subscribers {
                subscribers if subscribers.is_empty() => None,
                Subscribers::Few(list) if list.len() == 1 => Some(Stored::One(list[0])),
                _ => Some(Stored::Several(boxed.unwrap_or_else(|| Box::new(few)))),
            };
            result
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_last_subscriber_is_stored_inline_and_keeps_its_version() {
        assert_eq!(size_of::<Option<Stored>>(), 24);
        let subscriber = |session, queues_qos0| Subscriber {
            session,
            id: 0,
            options: 1,
            queues_qos0,
            version: 0,
        };
        let wanted = |wants, version| Wanted { wants, version };
        let (mut filters, filter) = (Filters::default(), TopicFilter::try_from("a/+").unwrap());
        filters.insert(&filter, subscriber(1, false), 5);
        filters.insert(&filter, subscriber(2, true), 9);
        assert_eq!(filters.wanted(&filter), wanted(Wants::All, 9));
        assert!(!filters.remove(&filter, 2));
        assert!(matches!(filters.tree.get(&filter), Some(Stored::One(_))));
        assert_eq!(filters.wanted(&filter), wanted(Wants::Reliable, 5));
        assert!(filters.remove(&filter, 1) && filters.tree.is_empty());
    }
}

//! The subscriptions of this node's sessions, by filter. The code is pure. It finds the local receivers of a topic, and reports
//! when a filter gains its first subscriber or loses its last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotte_cluster::meta::{NodeWants, ShareMembers};
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::{ShareName, SubscriptionFilter, TopicFilter, TopicTree};
use flotte_mqtt::{ClientId, QoS};
use smallvec::SmallVec;

use super::share::members::{Members, Subscriber};
use crate::session::Session;

/// A session that receives a copy, with the delivery options.
#[derive(Debug, Clone)]
pub struct Target {
    pub session: Arc<Session>,
    /// The highest QoS granted among the matching subscriptions.
    pub qos: QoS,
    /// Keep the publisher's RETAIN flag.
    pub retain_as_published: bool,
    /// Identifiers of all subscriptions that match.
    pub ids: SmallVec<[u32; 1]>,
}

/// The effect of a subscription change on the routes to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The route is unchanged.
    None,
    Members(ShareMembers),
    /// The messages that the ordinary subscribers now need.
    Wants(NodeWants),
}

/// The subscriptions of a filter as the tree stores them. Most filters have one ordinary subscriber, which needs no allocation.
#[derive(Debug, Clone)]
enum Stored {
    One(Subscriber),
    Other(Box<FilterSubscribers>),
}

/// The subscriptions of a filter in their general form.
#[derive(Debug, Clone, Default)]
struct FilterSubscribers {
    subscribers: SmallVec<[Subscriber; 1]>,
    /// How many subscribers need messages of every QoS routed to this node, because no session group delivers them.
    wanting_all: u32,
    /// How many subscribers need any route. The owner of a device topic needs none.
    routed: u32,
    shares: BTreeMap<ShareName, Members>,
}

/// All subscriptions of this node.
#[derive(Debug, Default)]
pub struct Subscriptions {
    tree: TopicTree<Stored>,
    count: usize,
    /// The number of ordinary `$SYS` subscriptions.
    sys: usize,
    /// The shared subscriptions that have members here, for operators.
    shared: BTreeSet<SubscriptionFilter>,
}

impl Change {
    /// Returns the new value of the route as bits, or `None` if it is unchanged.
    pub(super) fn wanted(self) -> Option<u32> {
        match self {
            Change::None => None,
            Change::Wants(wants) => Some(wants.to_bits()),
            Change::Members(members) => Some(members.to_bits()),
        }
    }
}

impl Subscriptions {
    /// Adds a subscription, or replaces the session's subscription to the same filter [MQTT-3.8.4-3]. Returns the route change.
    pub fn insert(
        &mut self,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
        options: SubscribeOptions,
        id: u32,
    ) -> Change {
        let subscriber = Subscriber {
            session: Arc::clone(session),
            options,
            id,
        };
        change(&mut self.tree, &filter.filter, |entry| {
            let Some(name) = &filter.share else {
                let before = entry.wants();
                let new = usize::from(entry.put(subscriber, &filter.filter));
                self.count += new;
                if new > 0 && super::is_sys_filter(&filter.filter) {
                    self.sys += 1;
                }
                return entry.change_since(before);
            };
            let share = entry.shares.entry(name.clone()).or_insert_with(|| {
                self.shared.insert(filter.clone());
                Members::new(filter)
            });
            self.count += usize::from(share.insert(subscriber));
            Change::Members(share.summary())
        })
    }

    /// Removes a subscription. Returns `None` if it did not exist.
    pub fn remove(
        &mut self,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
    ) -> Option<Change> {
        let change = change(&mut self.tree, &filter.filter, |entry| {
            let Some(name) = &filter.share else {
                let before = entry.wants();
                entry.take(session, &filter.filter)?;
                return Some(entry.change_since(before));
            };
            let share = entry.shares.get_mut(name)?;
            share.remove(session).then_some(())?;
            let left = share.summary();
            if share.is_empty() {
                entry.shares.remove(name);
                self.shared.remove(filter);
            }
            Some(Change::Members(left))
        })?;
        self.count -= 1;
        if filter.share.is_none() && super::is_sys_filter(&filter.filter) {
            self.sys -= 1;
        }
        Some(change)
    }

    /// Returns the sessions whose ordinary subscriptions match a topic. Each appears once, with the highest QoS and all
    /// identifiers [MQTT-3.3.4-2], [MQTT-3.3.4-3]. The publisher's No Local subscriptions are skipped [MQTT-3.8.3-3].
    pub fn targets(&self, topic: &str, publisher: &ClientId) -> Vec<Target> {
        let mut targets: Vec<Target> = Vec::new();
        let mut filters = 0;
        self.tree.for_each_match(topic, |entry| {
            filters += usize::from(!entry.subscribers().is_empty());
            targets.extend(
                entry
                    .subscribers()
                    .iter()
                    .filter(|s| !is_own(s, publisher))
                    .map(Subscriber::target),
            );
        });
        // A single filter never lists a session twice.
        if filters > 1 {
            merge(&mut targets);
        }
        targets
    }

    /// Whether the publisher of a topic has subscribed to it with No Local.
    pub fn is_own(&self, topic: &str, publisher: &ClientId) -> bool {
        let mut found = false;
        self.tree.for_each_match(topic, |entry| {
            found |= entry.subscribers().iter().any(|s| is_own(s, publisher));
        });
        found
    }

    /// Returns the local members of a shared subscription. Returns `None` if there are none or the filter is not shared.
    pub fn members(&self, filter: &SubscriptionFilter) -> Option<&Members> {
        let name = filter.share.as_ref()?;
        match self.tree.get(&filter.filter)? {
            Stored::One(_) => None,
            Stored::Other(entry) => entry.shares.get(name),
        }
    }

    /// The shared subscriptions that have members here.
    pub fn shared(&self) -> Vec<SubscriptionFilter> {
        self.shared.iter().cloned().collect()
    }

    /// Records that a member's client connected or disconnected.
    pub fn set_connected(
        &mut self,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
        connected: bool,
    ) -> Change {
        change(&mut self.tree, &filter.filter, |entry| {
            let name = filter.share.as_ref();
            let Some(members) = name.and_then(|name| entry.shares.get_mut(name)) else {
                return Change::None;
            };
            members.set_connected(session, connected);
            Change::Members(members.summary())
        })
    }

    pub fn len(&self) -> usize {
        self.count
    }

    /// Tells whether there is an ordinary `$SYS` subscription.
    pub fn has_sys(&self) -> bool {
        self.sys > 0
    }

    /// Tells whether there are no subscriptions.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl Stored {
    fn subscribers(&self) -> &[Subscriber] {
        match self {
            Stored::One(one) => std::slice::from_ref(one),
            Stored::Other(entry) => &entry.subscribers,
        }
    }
}

impl FilterSubscribers {
    fn wants(&self) -> NodeWants {
        match (self.wanting_all, self.routed) {
            (_, 0) => NodeWants::Nothing,
            (0, _) => NodeWants::Qos0,
            _ => NodeWants::All,
        }
    }

    fn change_since(&self, before: NodeWants) -> Change {
        match self.wants() {
            same if same == before => Change::None,
            wants => Change::Wants(wants),
        }
    }

    /// Adds or replaces a subscriber. Returns whether it is new.
    fn put(&mut self, subscriber: Subscriber, filter: &TopicFilter) -> bool {
        let previous = self.take(&subscriber.session, filter);
        if !subscriber.session.owns(filter.as_str()) {
            self.routed += 1;
            self.wanting_all += u32::from(subscriber.wants_all());
        }
        self.subscribers.push(subscriber);
        previous.is_none()
    }

    fn take(&mut self, session: &Arc<Session>, filter: &TopicFilter) -> Option<Subscriber> {
        let mut all = self.subscribers.iter();
        let at = all.position(|one| Arc::ptr_eq(&one.session, session))?;
        let taken = self.subscribers.swap_remove(at);
        if !session.owns(filter.as_str()) {
            self.routed -= 1;
            self.wanting_all -= u32::from(taken.wants_all());
        }
        Some(taken)
    }
}

impl Subscriber {
    /// Tells whether messages of every QoS must be routed to this node. A durable session gets QoS 1 and 2 from its group.
    fn wants_all(&self) -> bool {
        !self.session.is_durable() || self.options.qos == QoS::AtMostOnce
    }

    fn target(&self) -> Target {
        Target {
            session: Arc::clone(&self.session),
            qos: self.options.qos,
            retain_as_published: self.options.retain_as_published,
            ids: self.ids(),
        }
    }

    /// The subscription identifier, if there is one.
    pub(super) fn ids(&self) -> SmallVec<[u32; 1]> {
        (self.id != 0).then_some(self.id).into_iter().collect()
    }
}

/// Lets `edit` change the subscriptions of a filter in their general form, and stores the result in the smallest form.
fn change<R>(
    tree: &mut TopicTree<Stored>,
    filter: &TopicFilter,
    edit: impl FnOnce(&mut FilterSubscribers) -> R,
) -> R {
    tree.update(filter, |stored| {
        let (mut few, mut boxed) = (FilterSubscribers::default(), None);
        match stored.take() {
            Some(Stored::One(one)) => _ = few.put(one, filter),
            Some(Stored::Other(entry)) => boxed = Some(entry),
            None => {}
        }
        let entry = boxed.as_deref_mut().unwrap_or(&mut few);
        let result = edit(entry);
        *stored = match entry.subscribers.len() <= 1 && entry.shares.is_empty() {
            true => entry.subscribers.pop().map(Stored::One),
            false => Some(Stored::Other(boxed.unwrap_or_else(|| Box::new(few)))),
        };
        result
    })
}

fn is_own(subscriber: &Subscriber, publisher: &ClientId) -> bool {
    subscriber.options.no_local && subscriber.session.client == *publisher
}

fn merge(targets: &mut Vec<Target>) {
    targets.sort_by_key(|target| Arc::as_ptr(&target.session) as usize);
    targets.dedup_by(|next, first| {
        let same = Arc::ptr_eq(&next.session, &first.session);
        if same {
            first.qos = first.qos.max(next.qos);
            first.retain_as_published |= next.retain_as_published;
            first.ids.extend(next.ids.drain(..));
        }
        same
    });
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod testing {
    use super::*;
    use crate::session::Limits;

    pub fn session(name: &str) -> Arc<Session> {
        let limits = Limits::default();
        Arc::new(Session::new(ClientId::try_from(name).unwrap(), &limits))
    }
}

#[cfg(test)]
mod tests {
    use super::testing::session;
    use super::*;

    fn filter(text: &str) -> SubscriptionFilter {
        SubscriptionFilter::try_from(text).unwrap()
    }

    fn options(qos: QoS) -> SubscribeOptions {
        SubscribeOptions::with_qos(qos)
    }

    fn names(subscriptions: &Subscriptions, topic: &str) -> Vec<String> {
        let publisher = ClientId::try_from("publisher").unwrap();
        let mut names: Vec<String> = subscriptions
            .targets(topic, &publisher)
            .iter()
            .map(|t| t.session.client.as_str().to_owned())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn the_first_and_the_last_subscriber_change_the_route() {
        let (mut subscriptions, a, b) = (Subscriptions::default(), session("a"), session("b"));
        let f = filter("x/+");
        assert_eq!(
            subscriptions.insert(&a, &f, options(QoS::AtMostOnce), 0),
            Change::Wants(NodeWants::All)
        );
        assert_eq!(
            subscriptions.insert(&b, &f, options(QoS::AtMostOnce), 0),
            Change::None
        );
        assert_eq!(
            subscriptions.insert(&b, &f, options(QoS::AtLeastOnce), 0),
            Change::None
        );
        assert_eq!(
            (subscriptions.len(), names(&subscriptions, "x/1")),
            (2, vec!["a".into(), "b".into()])
        );
        assert_eq!(subscriptions.remove(&a, &f), Some(Change::None));
        assert_eq!(subscriptions.remove(&a, &f), None);
        assert_eq!(
            subscriptions.remove(&b, &f),
            Some(Change::Wants(NodeWants::Nothing))
        );
        assert!(subscriptions.is_empty() && names(&subscriptions, "x/1").is_empty());
    }

    #[test]
    fn a_short_filter_with_one_subscriber_takes_less_than_80_bytes() {
        const FILTERS: usize = 5_000;
        let (mut subscriptions, a, b) = (Subscriptions::default(), session("a"), session("b"));
        for number in 0..FILTERS {
            let f = filter(&format!("site/{number}/+/state"));
            subscriptions.insert(&a, &f, options(QoS::AtMostOnce), 0);
            subscriptions.insert(&b, &f, options(QoS::AtMostOnce), 0);
            subscriptions.remove(&a, &f);
        }
        let tree = &subscriptions.tree;
        assert!(tree.values().all(|entry| matches!(entry, Stored::One(_))));
        assert!(tree.allocated_bytes() / FILTERS < 80);
        assert_eq!(names(&subscriptions, "site/7/x/state"), ["b"]);
    }

    #[test]
    fn overlapping_subscriptions_give_one_copy_at_the_highest_qos_with_all_ids() {
        let (mut subscriptions, a) = (Subscriptions::default(), session("a"));
        subscriptions.insert(&a, &filter("x/#"), options(QoS::AtMostOnce), 7);
        subscriptions.insert(&a, &filter("x/1"), options(QoS::ExactlyOnce), 9);
        subscriptions.insert(&a, &filter("+/1"), options(QoS::AtLeastOnce), 0);
        let targets = subscriptions.targets("x/1", &ClientId::try_from("p").unwrap());
        assert_eq!(targets.len(), 1);
        assert_eq!(targets[0].qos, QoS::ExactlyOnce);
        let mut ids = targets[0].ids.to_vec();
        ids.sort_unstable();
        assert_eq!(ids, [7, 9]);
    }

    #[test]
    fn no_local_affects_only_its_own_subscription() {
        let (mut subscriptions, a) = (Subscriptions::default(), session("a"));
        let no_local = SubscribeOptions {
            no_local: true,
            ..options(QoS::ExactlyOnce)
        };
        subscriptions.insert(&a, &filter("x/1"), no_local, 1);
        assert!(subscriptions.targets("x/1", &a.client).is_empty());
        assert!(subscriptions.is_own("x/1", &a.client) && !subscriptions.is_own("x", &a.client));
        assert_eq!(names(&subscriptions, "x/1"), ["a"]);
        subscriptions.insert(&a, &filter("x/+"), options(QoS::AtMostOnce), 2);
        let own = subscriptions.targets("x/1", &a.client);
        assert_eq!(
            (own[0].qos, own[0].ids.as_slice()),
            (QoS::AtMostOnce, [2].as_slice())
        );
    }

    #[test]
    fn subscribers_of_sys_are_known() {
        let (mut subscriptions, a) = (Subscriptions::default(), session("a"));
        for other in ["#", "+/broker", "$share/g/$SYS/#"] {
            subscriptions.insert(&a, &filter(other), options(QoS::AtMostOnce), 0);
        }
        assert!(!subscriptions.has_sys());
        let f = filter("$SYS/broker/#");
        subscriptions.insert(&a, &f, options(QoS::AtMostOnce), 0);
        subscriptions.insert(&a, &f, options(QoS::AtLeastOnce), 0);
        assert!(subscriptions.has_sys());
        subscriptions.remove(&a, &filter("$share/g/$SYS/#"));
        assert!(subscriptions.has_sys());
        subscriptions.remove(&a, &f);
        assert!(!subscriptions.has_sys());
    }

    #[test]
    fn shares_count_total_and_connected_members() {
        let members = |count, away| Change::Members(ShareMembers { count, away });
        let (mut subscriptions, a, b) = (Subscriptions::default(), session("a"), session("b"));
        let f = filter("$share/g/x");
        let qos1 = options(QoS::AtLeastOnce);
        assert_eq!(subscriptions.insert(&a, &f, qos1, 0), members(1, false));
        assert_eq!(subscriptions.insert(&b, &f, qos1, 0), members(2, false));
        assert_eq!(subscriptions.insert(&b, &f, qos1, 7), members(2, false));
        assert_eq!(subscriptions.len(), 2);
        assert!(
            names(&subscriptions, "x").is_empty(),
            "no ordinary subscription"
        );
        assert_eq!(
            subscriptions.set_connected(&a, &f, false),
            members(1, false)
        );
        assert_eq!(subscriptions.set_connected(&b, &f, false), members(2, true));
        assert_eq!(subscriptions.set_connected(&b, &f, true), members(1, false));
        assert!(subscriptions.members(&f).is_some());
        assert!(subscriptions.members(&filter("x")).is_none());
        assert_eq!(subscriptions.remove(&a, &f), Some(members(1, false)));
        assert_eq!(subscriptions.remove(&a, &f), None);
        assert_eq!(subscriptions.remove(&b, &f), Some(members(0, false)));
        assert!(subscriptions.members(&f).is_none() && subscriptions.is_empty());
        assert_eq!(subscriptions.set_connected(&b, &f, true), Change::None);
    }
}

//! The local members of one shared subscription, and the choice of the member for the next message. The code is pure: a callback
//! tells whether a member takes the message.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use flotte_cluster::meta::ShareMembers;
use flotte_config::shared::Strategy;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::session::{InflightGuard, Readiness, SharedCopy};
use flotte_mqtt::topic::SubscriptionFilter;

use super::node_choice::{Criteria, Round, key_of, mixed};
use super::stall::Stall;
use crate::session::Session;

/// The most members that are offered one message. If all of them decline, probably no member has room.
const ASKED_MAX: usize = 64;

/// All members of one shared subscription on this node.
#[derive(Debug)]
pub struct Members {
    filter: Arc<SubscriptionFilter>,
    connected: Vec<Member>,
    /// Durable sessions that wait for their clients.
    away: Vec<Member>,
    /// The round-robin counter.
    turn: AtomicU32,
    /// The id of the current member of the "sticky" strategy; 0 if there is none yet.
    stuck_to: AtomicU64,
    next_id: u64,
}

/// The matching tree asks for this of its values.
impl Clone for Members {
    fn clone(&self) -> Self {
        Self {
            filter: Arc::clone(&self.filter),
            connected: self.connected.clone(),
            away: self.away.clone(),
            turn: self.turn.load(Ordering::Relaxed).into(),
            stuck_to: self.stuck_to.load(Ordering::Relaxed).into(),
            next_id: self.next_id,
        }
    }
}

/// A session and how it subscribed.
#[derive(Debug, Clone)]
pub struct Subscriber {
    pub session: Arc<Session>,
    /// The granted options.
    pub options: SubscribeOptions,
    /// The subscription identifier; 0 if there is none.
    pub id: u32,
}

/// A member of a shared subscription.
#[derive(Debug, Clone)]
pub struct Member {
    /// Session and options.
    pub subscriber: Subscriber,
    /// The number of its unfinished QoS 1 and 2 copies from this subscription. A copy decrements it on drop.
    load: Arc<AtomicU32>,
    pub(super) stall: Arc<Stall>,
    /// Unique within this subscription.
    id: u64,
    /// The hash of the client id, the same on every node.
    key: u64,
}

/// The result of offering a message to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offered {
    /// The member took the message.
    Taken,
    /// The member declined, because it has only this readiness.
    Not(Readiness),
    /// The session has ended, or may not receive the topic.
    Gone,
}

/// Ties a queued copy to its shared subscription and member.
#[derive(Debug)]
pub struct ShareCopy {
    filter: Arc<SubscriptionFilter>,
    load: Arc<AtomicU32>,
    guard: Option<DebugGuard>,
}

/// Wraps a guard to implement `Debug`.
struct DebugGuard(InflightGuard);

impl std::fmt::Debug for DebugGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InflightGuard")
    }
}

impl Members {
    pub fn new(filter: &SubscriptionFilter) -> Members {
        Members {
            filter: Arc::new(filter.clone()),
            connected: Vec::new(),
            away: Vec::new(),
            turn: AtomicU32::new(0),
            stuck_to: AtomicU64::new(0),
            next_id: 1,
        }
    }

    pub(super) fn filter(&self) -> &SubscriptionFilter {
        &self.filter
    }

    /// Returns the summary that is announced to other nodes.
    pub fn summary(&self) -> ShareMembers {
        let away = self.connected.is_empty();
        let list = if away { &self.away } else { &self.connected };
        ShareMembers {
            count: u32::try_from(list.len()).unwrap_or(u32::MAX),
            away: away && !self.away.is_empty(),
        }
    }

    /// Tells whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.connected.is_empty() && self.away.is_empty()
    }

    /// Adds a connected member, or replaces its options. Returns whether the member is new.
    pub fn insert(&mut self, subscriber: Subscriber) -> bool {
        let session = &subscriber.session;
        if let Some(at) = position_of(&self.away, session) {
            let member = self.away.swap_remove(at);
            self.connected.push(Member {
                subscriber,
                ..member
            });
            return false;
        }
        if let Some(at) = position_of(&self.connected, session) {
            self.connected[at].subscriber = subscriber;
            return false;
        }
        let key = key_of(session.client.as_str());
        self.connected.push(Member {
            subscriber,
            load: Arc::default(),
            stall: Arc::default(),
            id: self.next_id,
            key,
        });
        self.next_id += 1;
        true
    }

    /// Removes a member. Returns whether it existed.
    pub fn remove(&mut self, session: &Arc<Session>) -> bool {
        for list in [&mut self.connected, &mut self.away] {
            if let Some(at) = position_of(list, session) {
                list.swap_remove(at);
                return true;
            }
        }
        false
    }

    /// Records that a member's client connected or disconnected.
    pub fn set_connected(&mut self, session: &Arc<Session>, connected: bool) {
        let (from, to) = if connected {
            (&mut self.away, &mut self.connected)
        } else {
            (&mut self.connected, &mut self.away)
        };
        if let Some(at) = position_of(from, session) {
            to.push(from.swap_remove(at));
        }
    }

    /// Returns the subscription of a connected member.
    pub fn find(&self, session: &Arc<Session>) -> Option<&Subscriber> {
        let at = position_of(&self.connected, session)?;
        Some(&self.connected[at].subscriber)
    }

    pub fn connected(&self) -> impl Iterator<Item = &Subscriber> {
        self.connected.iter().map(|member| &member.subscriber)
    }

    /// Returns the session of each member, with the number of unfinished copies that it has from this subscription.
    pub fn loads(&self) -> Vec<(Arc<Session>, u32)> {
        let all = self.connected.iter().chain(&self.away);
        all.map(|one| {
            (
                Arc::clone(&one.subscriber.session),
                one.load.load(Ordering::Relaxed),
            )
        })
        .collect()
    }

    /// Whether a member other than this session is connected.
    pub fn has_other(&self, session: &Arc<Session>) -> bool {
        self.connected
            .iter()
            .any(|member| !Arc::ptr_eq(&member.subscriber.session, session))
    }

    /// Offers a message to the members, starting with the preferred member, until one takes it. `offer` receives the worst
    /// acceptable readiness. Returns `false` if no member took the message.
    pub fn give(
        &self,
        criteria: &Criteria,
        mut offer: impl FnMut(&Member, Readiness) -> Offered,
    ) -> bool {
        let first = self.first(criteria);
        let is_bound = matches!(
            criteria.strategy,
            Strategy::HashClient | Strategy::HashTopic | Strategy::Sticky
        );
        // A message that is bound to a member waits in that member's queue. Otherwise a burst would split its topic.
        let enough = if is_bound {
            Readiness::Waiting
        } else {
            Readiness::Ready
        };
        // Without a bond, the substitutes take turns. Otherwise the member after a slow one would get twice its part.
        let next = if is_bound {
            first + 1
        } else {
            self.turn.load(Ordering::Relaxed) as usize
        };
        let preferred = in_order(&self.connected, first).take(1);
        let order = preferred.chain(in_order(&self.connected, next));
        let mut fallback: Option<(Readiness, u32, &Member)> = None;
        let is_preferred =
            |member: &Member| member.id == self.connected[first % self.connected.len()].id;
        let order = (0..)
            .zip(order)
            .filter(|(skipped, member)| *skipped == 0 || !is_preferred(member));
        for (skipped, member) in order.take(ASKED_MAX) {
            match offer(member, enough) {
                Offered::Taken => {
                    self.pass_turns(skipped);
                    return true;
                }
                Offered::Not(readiness) if fallback.is_none_or(|(best, ..)| readiness < best) => {
                    fallback = Some((readiness, skipped, member));
                }
                Offered::Not(_) | Offered::Gone => {}
            }
        }
        let worst = match criteria.round {
            Round::First => Readiness::Waiting,
            Round::Last => Readiness::Full,
        };
        if let Some((readiness, skipped, member)) = fallback
            && readiness <= worst
            && offer(member, Readiness::Full) == Offered::Taken
        {
            self.pass_turns(skipped);
            return true;
        }
        criteria.round == Round::Last
            && in_order(&self.away, first)
                .take(ASKED_MAX)
                .any(|member| offer(member, Readiness::Away) == Offered::Taken)
    }

    fn pass_turns(&self, count: u32) {
        if count > 0 {
            self.turn.fetch_add(count, Ordering::Relaxed);
        }
    }

    /// Returns the position of the preferred member, to be taken modulo the member count.
    fn first(&self, criteria: &Criteria) -> usize {
        let turn = || self.turn.fetch_add(1, Ordering::Relaxed) as usize;
        let draw = usize::try_from(criteria.draw >> 32).unwrap_or_default();
        if self.connected.is_empty() {
            return turn();
        }
        match criteria.strategy {
            Strategy::RoundRobin | Strategy::LocalFirst => turn(),
            Strategy::Random => draw,
            Strategy::LeastInflight => self.least(turn()),
            Strategy::HashClient | Strategy::HashTopic => {
                let score = |member: &Member| (mixed(criteria.key ^ member.key), member.id);
                let best = (0..self.connected.len()).max_by_key(|at| score(&self.connected[*at]));
                best.unwrap_or(0)
            }
            Strategy::Sticky => {
                let stuck = self.stuck_to.load(Ordering::Relaxed);
                if let Some(at) = self.connected.iter().position(|member| member.id == stuck) {
                    return at;
                }
                let at = draw % self.connected.len();
                self.stuck_to
                    .store(self.connected[at].id, Ordering::Relaxed);
                at
            }
        }
    }

    /// Returns the member with the fewest messages in flight. Ties are broken round-robin.
    fn least(&self, turn: usize) -> usize {
        let count = self.connected.len();
        let in_turn = (0..count).map(|step| (turn % count + step) % count);
        let least = in_turn.min_by_key(|at| self.connected[*at].load.load(Ordering::Relaxed));
        least.unwrap_or(0)
    }

    /// Creates the handle for a queued copy. It counts toward the member's load until it is dropped.
    pub fn copy(&self, member: &Member, guard: Option<InflightGuard>) -> Arc<ShareCopy> {
        member.load.fetch_add(1, Ordering::Relaxed);
        Arc::new(ShareCopy {
            filter: Arc::clone(&self.filter),
            load: Arc::clone(&member.load),
            guard: guard.map(DebugGuard),
        })
    }
}

impl SharedCopy for ShareCopy {
    fn filter(&self) -> &SubscriptionFilter {
        &self.filter
    }

    fn guard(&self) -> Option<InflightGuard> {
        self.guard.as_ref().map(|guard| Arc::clone(&guard.0))
    }
}

impl Drop for ShareCopy {
    fn drop(&mut self) {
        self.load.fetch_sub(1, Ordering::Relaxed);
    }
}

fn position_of(list: &[Member], session: &Arc<Session>) -> Option<usize> {
    list.iter()
        .position(|member| Arc::ptr_eq(&member.subscriber.session, session))
}

fn in_order(list: &[Member], first: usize) -> impl Iterator<Item = &Member> {
    let (before, from) = list.split_at(first % list.len().max(1));
    from.iter().chain(before)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flotte_mqtt::QoS;

    use super::*;
    use crate::router::subscriptions::testing::session;

    fn members(names: &[&str]) -> (Members, Vec<Arc<Session>>) {
        let filter = SubscriptionFilter::try_from("$share/g/t").unwrap();
        let mut members = Members::new(&filter);
        let sessions: Vec<_> = names.iter().map(|name| session(name)).collect();
        for session in &sessions {
            assert!(members.insert(subscriber(session)));
        }
        (members, sessions)
    }

    fn subscriber(session: &Arc<Session>) -> Subscriber {
        Subscriber {
            session: Arc::clone(session),
            options: SubscribeOptions::with_qos(QoS::AtLeastOnce),
            id: 0,
        }
    }

    fn criteria(strategy: Strategy, key: u64, draw: u64) -> Criteria {
        Criteria {
            strategy,
            key,
            draw,
            round: Round::First,
            now_ms: 0,
        }
    }

    fn last() -> Criteria {
        Criteria {
            round: Round::Last,
            ..criteria(Strategy::RoundRobin, 0, 0)
        }
    }

    /// Returns the member that takes a message. `of` gives the readiness of each member.
    fn taker(
        members: &Members,
        criteria: &Criteria,
        of: impl Fn(&str) -> Option<Readiness>,
    ) -> Option<String> {
        let mut taker = None;
        let taken = members.give(criteria, |member, worst| {
            let name = member.subscriber.session.client.as_str();
            match of(name) {
                None => Offered::Gone,
                Some(readiness) if readiness > worst => Offered::Not(readiness),
                Some(_) => {
                    taker = Some(name.to_owned());
                    Offered::Taken
                }
            }
        });
        assert_eq!(taken, taker.is_some());
        taker
    }

    fn ready(_: &str) -> Option<Readiness> {
        Some(Readiness::Ready)
    }

    #[test]
    fn members_take_turns() {
        let (members, _sessions) = members(&["a", "b", "c"]);
        let mut count: BTreeMap<String, u32> = BTreeMap::new();
        for _ in 0..9 {
            let taker = taker(&members, &criteria(Strategy::RoundRobin, 0, 0), ready).unwrap();
            *count.entry(taker).or_default() += 1;
        }
        assert!(count.values().all(|count| *count == 3), "{count:?}");
    }

    #[test]
    fn a_key_keeps_its_member_and_few_keys_move_when_a_member_leaves() {
        let (mut members, sessions) = members(&["a", "b", "c", "d"]);
        let of = |members: &Members, number: u64| {
            let criteria = criteria(Strategy::HashTopic, key_of(&number.to_string()), 0);
            taker(members, &criteria, ready).unwrap()
        };
        let before: Vec<_> = (0..400).map(|number| of(&members, number)).collect();
        for name in ["a", "b", "c", "d"] {
            let count = before.iter().filter(|taker| *taker == name).count();
            assert!(count.abs_diff(100) < 50, "{name}: {count}");
        }
        assert!(members.remove(&sessions[1]));
        for (number, previous) in (0..).zip(&before) {
            assert!(previous == "b" || of(&members, number) == *previous);
        }
    }

    #[test]
    fn sticky_keeps_its_member_until_the_member_leaves() {
        let (mut members, sessions) = members(&["a", "b", "c"]);
        let of = |members: &Members, draw: u64| {
            taker(members, &criteria(Strategy::Sticky, 0, draw << 32), ready).unwrap()
        };
        assert_eq!(of(&members, 1), "b");
        assert_eq!(of(&members, 2), "b");
        members.remove(&sessions[0]);
        assert_eq!(of(&members, 0), "b", "another member left");
        members.remove(&sessions[1]);
        assert_eq!(of(&members, 0), "c");
    }

    #[test]
    fn the_member_with_the_fewest_in_flight_is_next() {
        let (members, _sessions) = members(&["a", "b"]);
        let copies: Vec<_> = (0..3)
            .map(|_| members.copy(&members.connected[0], None))
            .collect();
        let one = members.copy(&members.connected[1], None);
        let criteria = criteria(Strategy::LeastInflight, 0, 0);
        for _ in 0..3 {
            assert_eq!(taker(&members, &criteria, ready).unwrap(), "b");
        }
        drop(copies);
        for _ in 0..3 {
            assert_eq!(taker(&members, &criteria, ready).unwrap(), "a");
        }
        drop(one);
        let takers: Vec<_> = (0..2)
            .map(|_| taker(&members, &criteria, ready).unwrap())
            .collect();
        assert_ne!(takers[0], takers[1], "equals take turns");
    }

    #[test]
    fn a_member_without_capacity_is_skipped() {
        let (members, _sessions) = members(&["full", "waits", "gone"]);
        let of = |name: &str| match name {
            "full" => Some(Readiness::Full),
            "waits" => Some(Readiness::Waiting),
            _ => None,
        };
        for _ in 0..6 {
            let taker = taker(&members, &criteria(Strategy::RoundRobin, 0, 0), of);
            assert_eq!(taker.as_deref(), Some("waits"));
        }
    }

    #[test]
    fn the_other_members_share_the_part_of_a_slow_member_evenly() {
        let (members, _sessions) = members(&["slow", "a", "b"]);
        let of = |name: &str| match name {
            "slow" => Some(Readiness::Waiting),
            _ => Some(Readiness::Ready),
        };
        let takers = (0..30).map(|_| taker(&members, &criteria(Strategy::RoundRobin, 0, 0), of));
        assert_eq!(takers.flatten().collect::<String>(), "ab".repeat(15));
    }

    #[test]
    fn a_bound_message_waits_for_the_window_of_its_member() {
        let (members, _sessions) = members(&["a", "b"]);
        for strategy in [Strategy::HashTopic, Strategy::HashClient, Strategy::Sticky] {
            let criteria = criteria(strategy, 7, 0);
            let own = taker(&members, &criteria, ready).unwrap();
            let taker_with = |readiness| {
                let of = |name: &str| {
                    Some(if name == own {
                        readiness
                    } else {
                        Readiness::Ready
                    })
                };
                taker(&members, &criteria, of).unwrap()
            };
            assert_eq!(taker_with(Readiness::Waiting), own);
            assert_ne!(taker_with(Readiness::Full), own);
        }
    }

    #[test]
    fn a_full_or_blocked_member_is_the_last_resort() {
        let (members, _sessions) = members(&["full", "blocked"]);
        let of = |name: &str| match name {
            "full" => Some(Readiness::Full),
            _ => Some(Readiness::Blocked),
        };
        assert_eq!(
            taker(&members, &criteria(Strategy::RoundRobin, 0, 0), of),
            None,
            "another node may have a ready member"
        );
        for _ in 0..4 {
            assert_eq!(taker(&members, &last(), of).as_deref(), Some("blocked"));
        }
        let full = |_: &str| Some(Readiness::Full);
        assert!(taker(&members, &last(), full).is_some());
    }

    #[test]
    fn an_offline_member_comes_last() {
        let (mut members, sessions) = members(&["a", "b"]);
        members.set_connected(&sessions[0], false);
        let counted = |members: &Members| (members.summary().count, members.summary().away);
        assert_eq!(counted(&members), (1, false));
        assert!(members.has_other(&sessions[0]) && !members.has_other(&sessions[1]));
        let of = |name: &str| match name {
            "a" => Some(Readiness::Away),
            _ => Some(Readiness::Full),
        };
        assert_eq!(taker(&members, &last(), of).as_deref(), Some("b"));
        members.set_connected(&sessions[1], false);
        assert_eq!(counted(&members), (2, true));
        let away = |_: &str| Some(Readiness::Away);
        assert_eq!(
            taker(&members, &criteria(Strategy::Random, 0, 0), away),
            None
        );
        assert!(taker(&members, &last(), away).is_some());
        members.set_connected(&sessions[1], true);
        assert!(!members.insert(subscriber(&sessions[0])), "duplicate");
        assert_eq!(counted(&members), (2, false));
        for session in &sessions {
            assert!(members.remove(session) && !members.remove(session));
        }
        assert!(members.is_empty());
        assert_eq!(counted(&members), (0, false));
        assert_eq!(taker(&members, &last(), ready), None);
    }
}

//! Routes a message to one member of a shared subscription, on any node. The choosing node keeps the message until the member has
//! acknowledged it. If the member leaves first, another member gets the message.
//!
//! ```text
//!   publish --> choose a node --> a member here takes it ---------------------------------> done with the member
//!                ^  ^   |                                                                        |
//!                |  |   +--> forward --> no member there, or none with room: the next node       |
//!                |  |             |                                                              |
//!                |  |             +----> enqueued there: acknowledged, but the link keeps it     |
//!                |  |                         |                    |                             |
//!                |  +-- the node goes: again <-+      its member has done it: forgotten          |
//!                |                                                                               |
//!                +--- the member goes first: what it was not sent, and QoS 1 it did not acknowledge
//! ```
//!
//! QoS 2 that was sent, or may have been, goes to no other member [MQTT-4.8.2-5].

mod consumer;
pub(super) mod dedup;
mod delivery;
pub(super) mod detour;
mod fetched_bytes;
pub(super) mod jobs;
mod lanes;
pub(super) mod members;
mod membership;
pub(super) mod node_choice;
mod pick;
pub(super) mod queue;
mod reviews;
mod rights;
mod stall;

pub(super) use fetched_bytes::FetchedBytes;
pub(super) use lanes::LaneChoice;
pub(super) use reviews::Reviews;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotte_cluster::handle::ForwardWaiter;
use flotte_cluster::id::{NodeId, NodeRef};
use flotte_cluster::link::{Forwarded, Pushed};
use flotte_cluster::meta::ShareMembers;
use flotte_cluster::wire::{Forward, SharePick};
use flotte_config::shared::Strategy;
use flotte_mqtt::QoS;
use flotte_mqtt::session::{Delivery, DropReason, InflightGuard, Message, Tally};
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_otlp::{Outcome, Span};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::completion::Completion;
use super::matched::{MatchedShare, Share};
use super::publish::Frames;
use super::{Outgoing, Router};
use crate::metrics;
use crate::session::{Session, flush_dirty, now_ms};
use delivery::Handoff;
use node_choice::{Criteria, Round, Tried, key_of};
use pick::Pick;

/// Unused entries are removed from `Router::shares` only once it has this many entries.
const SHARES_MIN: usize = 1_024;

/// An attempt to enqueue a pick on another node.
struct Attempt {
    pick: Arc<Pick>,
    /// Nodes that were asked before.
    tried: Tried,
    round: Round,
    /// Counts toward that node's load while the message is in flight there.
    _given: Option<Given>,
}

/// What has become of the member that held a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Holder {
    Gone,
    /// It can take the message again, which is better than a full queue elsewhere.
    Stalled,
}

/// Counts one in-flight message for a node until it is dropped.
struct Given {
    share: Arc<Share>,
    node: NodeId,
}

impl Router {
    /// Gives a locally published message to one member. If it is forwarded, returns the link's result and the node.
    pub(super) fn publish_to_share(
        self: &Arc<Self>,
        message: &Outgoing,
        matched: &MatchedShare,
        completion: Option<&Arc<Completion>>,
    ) -> Option<(Pushed, NodeRef)> {
        let (share, criteria) = (&matched.share, self.criteria(message, Round::First));
        let mut tried = Tried::new();
        let me = self.cluster().node_id();
        let mut chosen = share.choose(&matched.members, &tried, me, &for_node(message, criteria));
        if let Some(node) = chosen.filter(|node| node.node == me) {
            let guard = self
                .given(share, me)
                .map(|given| Arc::new(given) as InflightGuard);
            if self.give(message, &share.filter, &criteria, guard) {
                return None;
            }
            tried.push(node);
            chosen = None;
        }
        let pick = Pick::new(self, message.compact(), share, completion);
        pick.routing.lock().clone_from(&message.routing);
        match chosen {
            Some(node) => Some((self.forward_pick(&pick, node, tried, Round::First), node)),
            None => self.advance(&pick, tried, Round::First),
        }
    }

    /// Gives a message from another node to a local member. Returns whether a member took it.
    pub fn deliver_share(
        &self,
        message: &Outgoing,
        filter: &SubscriptionFilter,
        round: Round,
        guard: Option<InflightGuard>,
    ) -> bool {
        self.give(message, filter, &self.criteria(message, round), guard)
    }

    /// Gives a member's undelivered messages to other members. `completion` waits for each message.
    pub fn redeliver(self: &Arc<Self>, taken: Vec<Delivery>, completion: Option<&Arc<Completion>>) {
        self.redeliver_from(Holder::Gone, taken, completion);
    }

    fn redeliver_from(
        self: &Arc<Self>,
        holder: Holder,
        taken: Vec<Delivery>,
        completion: Option<&Arc<Completion>>,
    ) {
        for delivery in taken {
            let Some(copy) = delivery.share else { continue };
            Span::of(&delivery.message).end(Outcome::Moved);
            if copy.goes_back() {
                metrics::count(&Tally::of_dropped(DropReason::ShareMoved, 1));
                continue;
            }
            if self.cluster().me().is_none() {
                // The incarnation has ended. A node that keeps the message sees that too, and redelivers it.
                metrics::count(&Tally::of_dropped(DropReason::SessionEnd, 1));
                continue;
            }
            let share = self.share(copy.filter());
            let pick = Pick::again(
                self,
                Outgoing::from(Message::clone(&delivery.message)),
                share,
                copy.guard(),
                holder,
            );
            drop(copy);
            if let Some(completion) = completion {
                pick.wait(completion);
            }
            self.advance(&pick, Tried::new(), Round::First);
        }
        flush_dirty(self.cluster().lease());
    }

    /// Updates a session's shared subscriptions after its client connects or disconnects. A connected client joins the durable
    /// queues, and is preferred over disconnected members. The undelivered messages of a disconnected client go to a connected
    /// member, if there is one.
    pub fn refresh_shares(self: &Arc<Self>, session: &Arc<Session>) {
        let filters = session.shares();
        if filters.is_empty() {
            return;
        }
        self.join_shares(session, &filters);
        let mut moving = Vec::new();
        for filter in filters {
            let mut subscriptions = self.subscriptions.write();
            // Read the state under the subscriptions lock, so that the last update is the correct one.
            let connected = session.output().lock().version().is_some();
            let change = subscriptions.set_connected(session, &filter, connected);
            self.announce_later(&filter, change);
            drop(subscriptions);
            if !connected && self.has_connected_member(&filter) {
                moving.push(filter);
            }
        }
        let taken = session
            .output()
            .lock()
            .take_undelivered_shared(|filter| moving.contains(filter));
        self.redeliver(taken, None);
    }

    /// After UNSUBSCRIBE, gives unsent messages to other members. The client completes those already sent [MQTT-3.10.4-3].
    pub fn leave_share(self: &Arc<Self>, session: &Arc<Session>, filter: &SubscriptionFilter) {
        if filter.share.is_some() {
            let taken = session.output().lock().take_unsent_shared(filter);
            self.redeliver(taken, None);
        }
    }

    /// Prefers members on other nodes from now on, because this node is draining.
    pub fn leave(&self) {
        self.leaving.store(true, Ordering::Release);
    }

    /// Undoes `leave`.
    pub fn stay(&self) {
        self.leaving.store(false, Ordering::Release);
    }

    /// Returns this node's state for publishing to a shared subscription, and creates it if needed.
    pub(super) fn share(&self, filter: &SubscriptionFilter) -> Arc<Share> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(filter) {
            return Arc::clone(share);
        }
        if shares.len() >= SHARES_MIN && shares.len() == shares.capacity() {
            // Remove the entries that no publisher has cached. They are created again when needed.
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let share = Arc::new(Share {
            filter: filter.clone(),
            text: filter.to_string().into(),
            chooser: Mutex::default(),
            detouring: Mutex::default(),
        });
        shares.insert(filter.clone(), Arc::clone(&share));
        share
    }

    /// Tries nodes until a member or a link takes the message, or none is left. Returns the link's result and node, if any.
    fn advance(
        self: &Arc<Self>,
        pick: &Arc<Pick>,
        mut tried: Tried,
        mut round: Round,
    ) -> Option<(Pushed, NodeRef)> {
        if let Some((group, entry)) = pick.queue() {
            self.enter_queue(pick, group, entry);
            return None;
        }
        loop {
            let members = self.members_now(&pick.share.filter, round);
            let criteria = self.criteria(&pick.message, round);
            let me = self.cluster().node_id();
            let for_node = for_node(&pick.message, criteria);
            let Some(node) = pick.share.choose(&members, &tried, me, &for_node) else {
                if round == Round::Last {
                    pick.fail();
                    return None;
                }
                round = Round::Last;
                tried.clear();
                if pick.holder == Some(Holder::Stalled) {
                    let criteria = self.criteria(&pick.message, round);
                    if self.give(&pick.message, &pick.share.filter, &criteria, pick.guard()) {
                        pick.succeed();
                        return None;
                    }
                }
                continue;
            };
            if node.node == me {
                if pick.origin().is_some() && self.is_overtaken(&pick.message) {
                    return None;
                }
                let guard = pick.guard();
                if self.give(&pick.message, &pick.share.filter, &criteria, guard) {
                    pick.succeed();
                    return None;
                }
                pick.refused(node);
                tried.push(node);
                continue;
            }
            return Some((self.forward_pick(pick, node, tried, round), node));
        }
    }

    fn forward_pick(
        self: &Arc<Self>,
        pick: &Arc<Pick>,
        node: NodeRef,
        tried: Tried,
        round: Round,
    ) -> Pushed {
        let text = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let filter = &pick.share.filter;
        let waits = pick.message.qos > QoS::AtMostOnce;
        let shares = vec![SharePick {
            group: text(filter.share.as_ref().map_or("", |group| group.as_str())),
            filter: text(filter.filter.as_str()),
            // QoS 0 gets no reply and no retry, so this attempt is the last.
            last: round == Round::Last || !waits,
        }];
        let forward = Forward {
            all: false,
            shares,
            origin: pick.origin(),
            ..pick.message.forward(now_ms())
        };
        if !waits {
            pick.succeed();
            return self.push(node, forward, None);
        }
        let attempt = Attempt {
            pick: Arc::clone(pick),
            tried,
            round,
            _given: self.given(&pick.share, node.node),
        };
        self.push(node, forward, Some(Arc::new(attempt)))
    }

    /// Returns the current members by node. Remote counts come from the routes, and the local count is exact.
    fn members_now(
        &self,
        filter: &SubscriptionFilter,
        round: Round,
    ) -> SmallVec<[(NodeRef, ShareMembers); 2]> {
        let (Some(group), Some(me)) = (&filter.share, self.cluster().me()) else {
            return SmallVec::new();
        };
        let mut members = self.cluster().share_members(group, &filter.filter);
        members.retain(|(node, _)| node.node != me.node);
        if round == Round::First && self.leaving.load(Ordering::Acquire) {
            return members;
        }
        if let Some(own) = self.subscriptions.read().members(filter) {
            members.push((me, own.summary()));
        }
        members
    }

    fn has_connected_member(&self, filter: &SubscriptionFilter) -> bool {
        let members = self.members_now(filter, Round::First);
        members
            .iter()
            .any(|(_, share)| share.count > 0 && !share.away)
    }

    fn criteria(&self, message: &Outgoing, round: Round) -> Criteria {
        let strategy = self.strategy;
        Criteria {
            strategy,
            key: match strategy {
                Strategy::HashClient => key_of(message.publisher.as_str()),
                Strategy::HashTopic => key_of(message.topic.as_str()),
                _ => 0,
            },
            draw: match strategy {
                Strategy::Random | Strategy::Sticky => rand::random(),
                _ => 0,
            },
            round,
            now_ms: now_ms(),
        }
    }

    fn given(&self, share: &Arc<Share>, node: NodeId) -> Option<Given> {
        (self.strategy == Strategy::LeastInflight).then(|| {
            share.chooser.lock().handle_given(node);
            Given {
                share: Arc::clone(share),
                node,
            }
        })
    }

    /// Puts a message into the queue of one local member. A repeated outbox message is dropped.
    fn give(
        &self,
        message: &Outgoing,
        filter: &SubscriptionFilter,
        criteria: &Criteria,
        guard: Option<InflightGuard>,
    ) -> bool {
        let Some(key) = &message.dedup_key else {
            return self.give_one(message, filter, criteria, guard);
        };
        // Hold the lock during delivery: a thread that finds the key goes on with later messages.
        let mut keys = self.shared_keys.lock();
        if !keys.insert(key, filter) {
            return true;
        }
        let given = self.give_one(message, filter, criteria, guard);
        if !given {
            keys.remove(key, filter);
        }
        given
    }

    fn give_one(
        &self,
        message: &Outgoing,
        filter: &SubscriptionFilter,
        criteria: &Criteria,
        guard: Option<InflightGuard>,
    ) -> bool {
        let mut handoff = Handoff {
            message,
            guard,
            rules: self.acl().rules(),
            router: self,
            frames: Frames::default(),
            queued: None,
        };
        let subscriptions = self.subscriptions.read();
        subscriptions.members(filter).is_some_and(|members| {
            members.give(criteria, |member, worst| {
                handoff.offer(members, member, worst, criteria.now_ms)
            })
        })
    }
}

/// The criteria for the choice of a node. A new leader may publish a message with a key again. It must reach the same node, which
/// drops the duplicate. So that choice depends on the message alone.
fn for_node(message: &Outgoing, criteria: Criteria) -> Criteria {
    let key = match (&message.dedup_key, criteria.strategy) {
        (None, _) | (_, Strategy::HashClient | Strategy::HashTopic) => return criteria,
        (Some(_), Strategy::Sticky) => key_of(message.publisher.as_str()),
        (Some(key), _) => key_of(&format!("{}/{}", key.group, key.key)),
    };
    Criteria {
        strategy: Strategy::HashTopic,
        key,
        ..criteria
    }
}

impl Drop for Given {
    fn drop(&mut self) {
        self.share.chooser.lock().handle_done(self.node);
    }
}

impl ForwardWaiter for Attempt {
    fn forwarded(&self, node: NodeRef, forwarded: Forwarded) {
        let pick = &self.pick;
        let mut tried = self.tried.clone();
        tried.push(node);
        match forwarded {
            Forwarded::Queued => pick.succeed(),
            Forwarded::NoMember => {
                pick.refused(node);
                pick.router.advance(pick, tried, self.round);
            }
            Forwarded::Overtaken => {}
            Forwarded::NodeGone => {
                pick.router.advance(pick, tried, self.round);
            }
            // The message may have been sent to a member on that node [MQTT-4.8.2-5].
            Forwarded::Unknown if pick.message.qos == QoS::ExactlyOnce => pick.give_up(),
            Forwarded::Lost if pick.message.dedup_key.is_some() => {
                pick.router
                    .advance(&pick.without_key(), tried, Round::First);
            }
            Forwarded::Unknown | Forwarded::Lost => {
                pick.router.advance(pick, tried, Round::First);
            }
        }
        flush_dirty(pick.router.cluster().lease());
    }

    fn progressed(&self) {
        self.pick.progressed();
    }
}

//! Tells the cluster which filters this node wants. One proposal of a filter is under way at a time, so that the last
//! one is always what is wanted last. What is settled stands in this node's replica of the routes, and nowhere else.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use flotte_cluster::handle::Refused;
use flotte_cluster::meta::{NodeWants, ShareMembers};
use flotte_mqtt::topic::SubscriptionFilter;
use foldhash::quality::RandomState;
use futures::FutureExt;
use futures::future::BoxFuture;
use hashbrown::HashMap;
use tokio::sync::oneshot;

use super::Router;
use super::subscriptions::Change;

/// Proposals under way, beyond which those wait that nobody waits for. Thousands of clients may come back at once, each with thousands of
/// filters; a SUBSCRIBE must not wait behind them.
const UNDER_WAY_MAX: usize = 1_024;

/// What this node has proposed of its routes and not seen applied.
#[derive(Default)]
pub struct Announcements {
    /// Filters and shares with a change that is not settled.
    unsettled: HashMap<SubscriptionFilter, Unsettled, RandomState>,
    /// Those that are proposed once there are fewer under way. Some may be proposed already.
    later: VecDeque<SubscriptionFilter>,
    /// Proposals in the order in which they are applied. One task waits for them in turn: with a task for each, every entry would wake
    /// thousands, and a replica that is behind would fall further behind.
    proposals: VecDeque<Proposal>,
    /// These, and the one that the task waits for.
    under_way: usize,
    has_task: bool,
    /// Starts of the node, so that an answer to an earlier one is told from others.
    resets: u64,
}

struct Proposal {
    filter: SubscriptionFilter,
    value: u32,
    applied: BoxFuture<'static, Result<u64, Refused>>,
}

struct Unsettled {
    /// What is wanted for subscribers, or members, as bits, as last seen here.
    wanted: u32,
    is_proposed: bool,
    /// Who waits until what is wanted is committed.
    waiters: Vec<oneshot::Sender<Result<u64, Refused>>>,
}

impl Announcements {
    /// This start of the node is over, and its routes with it.
    pub fn reset(&mut self) {
        *self = Self {
            resets: self.resets + 1,
            ..Self::default()
        };
    }
}

impl Router {
    /// Notes a change and proposes it. Resolves to the meta index of the route that serves the filter, once it is applied
    /// here.
    pub(super) fn announce(
        self: &Arc<Self>,
        filter: &SubscriptionFilter,
        change: Change,
    ) -> BoxFuture<'static, Result<u64, Refused>> {
        let (waiter, answer) = oneshot::channel();
        let mut announcements = self.announcements.lock();
        match announcements.unsettled.get_mut(filter) {
            Some(known) => {
                known.wanted = change.wanted().unwrap_or(known.wanted);
                known.waiters.push(waiter);
                let wanted = known.wanted;
                if !mem::replace(&mut known.is_proposed, true) {
                    self.propose(&mut announcements, filter, wanted);
                }
            }
            None => {
                let settled = self.cluster().own_route(filter);
                let known = settled.filter(|(value, _)| *value > 0);
                let wanted = change.wanted().or(known.map(|(value, _)| value));
                match (wanted, settled) {
                    // It was there, and went with the start of the node that this subscription was made in.
                    (None, _) => {
                        return futures::future::ready(Err(Refused::NotServing)).boxed();
                    }
                    (Some(wanted), Some((value, index))) if wanted == value => {
                        return futures::future::ready(Ok(index)).boxed();
                    }
                    (Some(wanted), _) => {
                        let change = Unsettled {
                            wanted,
                            is_proposed: true,
                            waiters: vec![waiter],
                        };
                        announcements.unsettled.insert(filter.clone(), change);
                        self.propose(&mut announcements, filter, wanted);
                    }
                }
            }
        }
        async move { answer.await.unwrap_or(Err(Refused::NotServing)) }.boxed()
    }

    /// Notes a change that nobody waits for.
    pub(super) fn announce_later(self: &Arc<Self>, filter: &SubscriptionFilter, change: Change) {
        let Some(wanted) = change.wanted() else {
            return;
        };
        let mut announcements = self.announcements.lock();
        if let Some(known) = announcements.unsettled.get_mut(filter) {
            known.wanted = wanted;
            return;
        }
        let settled = self.cluster().own_route(filter);
        if settled.is_none_or(|(value, _)| value == wanted) {
            return;
        }
        let change = Unsettled {
            wanted,
            is_proposed: false,
            waiters: Vec::new(),
        };
        announcements.unsettled.insert(filter.clone(), change);
        announcements.later.push_back(filter.clone());
        self.propose_next(&mut announcements);
    }

    /// Proposes what was put off, as far as there is room.
    fn propose_next(self: &Arc<Self>, announcements: &mut Announcements) {
        while announcements.under_way < UNDER_WAY_MAX
            && let Some(filter) = announcements.later.pop_front()
        {
            let change = announcements.unsettled.get_mut(&filter);
            let Some(change) = change.filter(|change| !change.is_proposed) else {
                continue;
            };
            let wanted = change.wanted;
            // A client may have come and gone meanwhile. Nobody waits: who does has it proposed.
            let settled = self.cluster().own_route(&filter);
            if settled.is_some_and(|(value, _)| value == wanted) {
                announcements.unsettled.remove(&filter);
                continue;
            }
            change.is_proposed = true;
            self.propose(announcements, &filter, wanted);
        }
    }

    fn propose(
        self: &Arc<Self>,
        announcements: &mut Announcements,
        filter: &SubscriptionFilter,
        value: u32,
    ) {
        announcements.under_way += 1;
        let applied = match &filter.share {
            None => {
                let wants = NodeWants::from_bits(value);
                self.cluster().set_route(&filter.filter, wants)
            }
            Some(group) => {
                let members = ShareMembers::from_bits(value);
                self.cluster()
                    .set_share(group.as_str(), &filter.filter, members)
            }
        };
        announcements.proposals.push_back(Proposal {
            filter: filter.clone(),
            value,
            applied,
        });
        if !mem::replace(&mut announcements.has_task, true) {
            tokio::spawn(Arc::clone(self).follow_proposals(announcements.resets));
        }
    }

    /// Ends when no proposal of this start of the node is left.
    async fn follow_proposals(self: Arc<Self>, resets: u64) {
        let next = || {
            let mut announcements = self.announcements.lock();
            if announcements.resets != resets {
                return None;
            }
            announcements.has_task = !announcements.proposals.is_empty();
            announcements.proposals.pop_front()
        };
        while let Some(proposal) = next() {
            let result = proposal.applied.await;
            self.proposed(proposal.filter, (proposal.value, resets), result);
        }
    }

    fn proposed(
        self: &Arc<Self>,
        filter: SubscriptionFilter,
        (value, resets): (u32, u64),
        result: Result<u64, Refused>,
    ) {
        let mut announcements = self.announcements.lock();
        if announcements.resets != resets {
            return;
        }
        announcements.under_way -= 1;
        let wanted = announcements.unsettled.get(&filter).map(|one| one.wanted);
        // Refused: this start of the node is over; the next one announces anew.
        if let Some(wanted) = wanted.filter(|wanted| result.is_ok() && value != *wanted) {
            return self.propose(&mut announcements, &filter, wanted);
        }
        let settled = announcements.unsettled.remove(&filter);
        self.propose_next(&mut announcements);
        drop(announcements);
        for waiter in settled.into_iter().flat_map(|entry| entry.waiters) {
            let _ = waiter.send(result);
        }
    }
}

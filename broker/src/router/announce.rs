//! Announces this node's routes to the cluster. At most one proposal per filter is in flight, so the last proposal always has the
//! latest value. Committed routes are read from this node's replica; there is no second copy.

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

/// Background changes are deferred while this many proposals are in flight. Thousands of clients may reconnect at once, each with
/// thousands of filters, and a SUBSCRIBE must not wait behind them.
const UNDER_WAY_MAX: usize = 1_024;

/// The changes to this node's routes that are not applied yet.
#[derive(Default)]
pub struct Announcements {
    /// Ordinary and shared filters with a pending change.
    unsettled: HashMap<SubscriptionFilter, Unsettled, RandomState>,
    /// Deferred filters, proposed once fewer proposals are in flight. Some may have been proposed already.
    later: VecDeque<SubscriptionFilter>,
    /// Proposals in the order in which they are applied. One task awaits them in turn. With a task per proposal, each log entry
    /// would wake thousands of tasks, and a lagging replica would fall further behind.
    proposals: VecDeque<Proposal>,
    /// The length of `proposals`, plus the proposal that the task awaits.
    under_way: usize,
    has_task: bool,
    /// Counts incarnations, so that replies to an earlier incarnation are ignored.
    resets: u64,
}

struct Proposal {
    filter: SubscriptionFilter,
    value: u32,
    applied: BoxFuture<'static, Result<u64, Refused>>,
}

struct Unsettled {
    /// The latest value for the route: `NodeWants` or `ShareMembers` as bits.
    wanted: u32,
    is_proposed: bool,
    /// The callers that wait until `wanted` is committed.
    waiters: Vec<oneshot::Sender<Result<u64, Refused>>>,
}

impl Announcements {
    /// Forgets all pending changes, because routes end with the node's incarnation.
    pub fn reset(&mut self) {
        *self = Self {
            resets: self.resets + 1,
            ..Self::default()
        };
    }
}

impl Router {
    /// Proposes a change. Resolves to the meta index of the filter's route, once the route is applied on this node.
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
                    // The route existed, but ended with the incarnation in which this subscription was made.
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

    /// Queues a background change, for which no caller waits.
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

    /// Proposes deferred changes, up to the in-flight limit.
    fn propose_next(self: &Arc<Self>, announcements: &mut Announcements) {
        while announcements.under_way < UNDER_WAY_MAX
            && let Some(filter) = announcements.later.pop_front()
        {
            let change = announcements.unsettled.get_mut(&filter);
            let Some(change) = change.filter(|change| !change.is_proposed) else {
                continue;
            };
            let wanted = change.wanted;
            // The change may have been undone meanwhile. It has no waiter, because a waiter would have proposed it.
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

    /// Awaits the proposals in order, until none of this incarnation is left.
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
        // Do not retry after an error: the incarnation has ended, and the next one announces its own routes.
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

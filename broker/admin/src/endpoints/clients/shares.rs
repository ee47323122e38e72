//! The API for shared subscriptions. A node reports its own members, and the queues in its replicas with their offline members.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Query, State};
use flotte_api::page::{Page, PageQuery};
use flotte_api::subscriptions::{Lane, Member, Share};
use flotte_cluster::handle::ShareQueue;
use flotte_cluster::id::GroupId;
use flotte_core::state::Shared;
use flotte_mqtt::topic::SubscriptionFilter;
use serde::{Deserialize, Serialize};

use crate::backlogs::Estimates;
use crate::context::Context;
use crate::queries::paging::{self, First, Listed, Part, Window};
use crate::reading::Reading;
use crate::{erased, queries};

/// How many members of a subscription are listed, and the size of their ids.
const MEMBERS_MAX: usize = 100;
const MEMBER_BYTES_MAX: usize = 32 << 10;

pub(crate) async fn shares(
    State(context): State<Context>,
    Query(query): Query<PageQuery>,
) -> Json<Page<Share>> {
    let window = Window::after(query.cursor.as_deref(), query.limit);
    let page = paging::page(&context.shared, None, window, |window| FindShares {
        window,
    });
    let (mut page, estimates) = tokio::join!(page, Estimates::gather(&context.shared));
    for share in &mut page.items {
        share.full_in_s = estimates.of_share(&share.filter);
    }
    add_offline_backlogs(&context.shared, &mut page.items).await;
    Json(page)
}

/// An offline member keeps the QoS 2 jobs that it was sent. Only the group of its session knows them.
async fn add_offline_backlogs(shared: &Shared, shares: &mut [Share]) {
    let members = shares.iter_mut().flat_map(|share| &mut share.members);
    let offline: Vec<&mut Member> = members.filter(|one| one.node.is_none()).collect();
    let ids = offline.iter().map(|one| one.client_id.clone()).collect();
    let queues = super::stored_queues::read(shared, ids).await;
    for (member, queue) in offline.into_iter().zip(queues) {
        member.backlog = queue.map_or(0, |(_, messages)| messages);
    }
    for share in shares {
        sort_by_backlog(&mut share.members);
    }
}

fn sort_by_backlog(members: &mut [Member]) {
    erased::sort_by_key(members, |member| {
        Reverse((member.backlog, member.connected))
    });
}

/// The queue of one shared subscription, with all its lanes.
pub(crate) async fn queue_of(shared: &Shared, filter: &str) -> Option<Share> {
    let mut window = Window::after(None, Some(1));
    filter.clone_into(&mut window.from);
    let mut page = paging::page(shared, None, window, |window| FindShares { window }).await;
    page.items
        .pop()
        .filter(|share| share.durable && share.filter == filter)
}

/// Asks a node for what it knows about shared subscriptions.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindShares {
    window: Window,
}

impl queries::Query for FindShares {
    const NAME: &'static str = "shares";
    type Answer = Part<Share>;

    async fn answer(self, context: Context) -> Part<Share> {
        let find = move || self.find(&context.shared);
        erased::spawn_blocking(find).await.unwrap_or_default()
    }
}

impl FindShares {
    fn find(&self, shared: &Shared) -> Part<Share> {
        let mut queues: BTreeMap<String, Share> = BTreeMap::new();
        for (group, queue, age_ms) in shared.cluster().shares().all() {
            // A lane outlives its queue by a moment.
            if queue.connected + queue.away > 0 {
                let known = queues.entry(queue.share.clone()).or_default();
                known.merge(of_queue(group, queue, age_ms));
            }
        }
        let local = shared.router.shared_filters();
        let filters = local
            .iter()
            .map(ToString::to_string)
            .chain(queues.keys().cloned());
        let mut first = First::new(&self.window);
        for filter in filters.filter(|filter| *filter >= self.window.from) {
            first.insert(filter.clone(), filter);
        }
        let ((filters, end), node) = (first.finish(), shared.cluster().nodes().node_name());
        let shares = filters.into_iter().map(|filter| {
            let mut queue = queues.remove(&filter).unwrap_or_default();
            let absent = shared
                .cluster()
                .queues()
                .absent_members(&filter, MEMBERS_MAX);
            queue
                .members
                .extend(absent.into_iter().map(|client_id| Member {
                    client_id,
                    node: None,
                    connected: false,
                    backlog: 0,
                }));
            let mut share = of_members(shared, &node, filter);
            share.merge(queue);
            share
        });
        Part::new(shares, end)
    }
}

fn of_queue(group: GroupId, queue: ShareQueue, age_ms: u64) -> Share {
    let oldest_s = queue.oldest_ms.map(|_| age_ms / 1_000);
    let lane = queue.lane.map(|lane| Lane {
        group: group.0,
        home: lane.home,
        messages: queue.messages,
        waiting: queue.waiting,
        bytes: queue.bytes,
        oldest_s,
        dropped: queue.overflowed + queue.denied,
    });
    Share {
        filter: queue.share,
        connected: queue.connected as u64,
        away: queue.away as u64,
        messages: queue.messages,
        waiting: queue.waiting,
        bytes: queue.bytes,
        oldest_s,
        dropped: queue.overflowed + queue.denied,
        full_in_s: None,
        durable: true,
        lanes: lane.into_iter().collect(),
        old_jobs: queue.old_jobs,
        members: Vec::new(),
    }
}

/// A subscription as far as this node's members show it.
fn of_members(shared: &Shared, node: &str, filter: String) -> Share {
    let parsed = SubscriptionFilter::try_from(filter.as_str());
    let loads = parsed.map_or(Vec::new(), |filter| shared.router.member_loads(&filter));
    let members = loads.iter().map(|(session, _)| Member {
        client_id: session.client.as_str().to_owned(),
        node: Some(node.to_owned()),
        connected: session.is_connected(),
        backlog: Reading::of(session).queued,
    });
    let members: Vec<Member> = members.collect();
    let connected = members.iter().filter(|member| member.connected).count();
    Share {
        filter,
        connected: connected as u64,
        away: (members.len() - connected) as u64,
        messages: loads.iter().map(|(_, load)| u64::from(*load)).sum(),
        members,
        ..Share::default()
    }
}

/// Adds the lanes of `other` to a queue, and sums them. Several replicas report each lane.
fn add_lanes(share: &mut Share, other: Share) {
    if other.lanes.iter().any(|lane| lane.home) {
        (share.connected, share.away) = (other.connected, other.away);
        share.old_jobs = other.old_jobs;
    }
    for lane in other.lanes {
        match share
            .lanes
            .binary_search_by_key(&lane.group, |known| known.group)
        {
            Ok(at) => share.lanes[at].dropped = share.lanes[at].dropped.max(lane.dropped),
            Err(at) => share.lanes.insert(at, lane),
        }
    }
    let sum = |figure: fn(&Lane) -> u64| share.lanes.iter().map(figure).sum();
    (share.messages, share.waiting) = (sum(|lane| lane.messages), sum(|lane| lane.waiting));
    (share.bytes, share.dropped) = (sum(|lane| lane.bytes), sum(|lane| lane.dropped));
    share.oldest_s = share.lanes.iter().filter_map(|lane| lane.oldest_s).max();
}

impl Listed for Share {
    fn key(&self) -> String {
        self.filter.clone()
    }

    /// A queue, or its lanes together, have the figures of the whole subscription. Without a queue, the figures of the nodes add up.
    fn merge(&mut self, mut other: Self) {
        let mut members = std::mem::take(&mut self.members);
        members.append(&mut other.members);
        match (self.durable, other.durable) {
            // A replica may not know yet that the queue has got lanes.
            (true, true) if self.lanes.is_empty() && !other.lanes.is_empty() => *self = other,
            (true, true) if !self.lanes.is_empty() => add_lanes(self, other),
            (true, _) => self.dropped = self.dropped.max(other.dropped),
            (false, true) => *self = other,
            (false, false) => {
                self.connected += other.connected;
                self.away += other.away;
                self.messages += other.messages;
            }
        }
        // Each replica names the offline members, and may not know yet that one is back.
        erased::sort_by(&mut members, |a, b| {
            (&a.client_id, b.connected).cmp(&(&b.client_id, a.connected))
        });
        members.dedup_by(|next, first| next.client_id == first.client_id);
        sort_by_backlog(&mut members);
        let mut bytes = 0;
        let listed = members.into_iter().take(MEMBERS_MAX).take_while(|member| {
            let fits = bytes < MEMBER_BYTES_MAX;
            bytes += member.client_id.len();
            fits
        });
        self.members = listed.collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lane_counts_once_and_the_home_group_counts_the_members() {
        let report = |group: u32, messages: u64| Share {
            connected: group.into(),
            messages,
            durable: true,
            lanes: vec![Lane {
                group,
                home: group == 2,
                messages,
                oldest_s: Some(messages),
                ..Lane::default()
            }],
            ..Share::default()
        };
        let mut share = Share::default();
        for (group, messages) in [(3, 100), (2, 20), (3, 100), (1, 3), (2, 20)] {
            share.merge(report(group, messages));
        }
        assert_eq!(
            (share.messages, share.connected, share.oldest_s),
            (123, 2, Some(100))
        );
        assert!(share.lanes.iter().map(|lane| lane.group).eq(1..=3));
    }
}

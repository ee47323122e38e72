//! Ranks the queues that belong to no connection: those of offline durable sessions, shared subscriptions and sinks. The leader of
//! each group ranks them, so each queue counts once.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flotte_api::backlogs::Backlog;
use flotte_api::clients::{NodeTotals, TopOrder};
use flotte_cluster::sinks::{LaneId, PREFIX};

use crate::backlogs::described;
use crate::context::Context;
use crate::erased;
use crate::queries::paging::fitting;

/// Returns this node's first queues in this order, and adds all of them to `totals`. May block for a while.
pub(super) fn rank(
    context: &Context,
    by: TopOrder,
    limit: usize,
    totals: &mut NodeTotals,
) -> Vec<Backlog> {
    let (cluster, findings) = (context.shared.cluster(), context.vitals.outlook.own());
    let urgent = findings.urgent.iter();
    let urgent: BTreeMap<_, _> = urgent
        .map(|one| ((one.shared, one.name.as_bytes()), one))
        .collect();
    totals.rates.dropped_per_s += findings.unattended_dropped_per_s;
    // A queue needs a score above `floor` to get into the list.
    let (mut first, mut floor) = (Vec::new(), (0, 0));
    // Lanes compete only with each other, because their sum over all nodes decides.
    let mut lanes = Vec::new();
    let groups = cluster.queues().group_copies().into_iter();
    for led in groups.filter(|one| one.is_led && one.copies.queued() + one.copies.overflowed() > 0)
    {
        cluster.queues().visit_backlogs(led.group, &mut |queue| {
            if queue.is_connected && !queue.is_shared {
                return;
            }
            // The messages that a member has count with that member.
            totals.queued += if queue.is_shared {
                queue.unsent
            } else {
                queue.messages
            };
            let known = urgent.get(&(queue.is_shared, queue.name));
            let dropped_per_s = known.map_or(0.0, |one| one.dropped_per_s);
            let (list, least) = match queue.is_lane {
                true => (&mut lanes, &mut (0, 0)),
                false => (&mut first, &mut floor),
            };
            if score(by, queue.messages, dropped_per_s, queue.overflowed) <= *least {
                return;
            }
            list.push(Backlog {
                dropped_per_s,
                full_in_s: known.and_then(|one| one.full_in_s),
                limit: known.and_then(|one| one.limit),
                ..described(&queue)
            });
            if list.len() >= 2 * limit {
                keep_first(list, by, limit);
                *least = list.last().map_or(*least, |last| score_of(by, last));
            }
        });
    }
    keep_first(&mut first, by, limit);
    keep_first(&mut lanes, by, limit);
    fitting(lanes.into_iter().chain(first)).0
}

/// Sorts the queues, worst first, and keeps `limit` of them. The lanes of a shared subscription or sink count as one queue.
pub(super) fn keep_first(all: &mut Vec<Backlog>, by: TopOrder, limit: usize) {
    all.iter_mut().for_each(name_after_sink);
    erased::sort_by(all, |a, b| {
        (a.shared, &a.sink, &a.name).cmp(&(b.shared, &b.sink, &b.name))
    });
    all.dedup_by(|lane, sum| {
        let is_same = (lane.shared || lane.sink.is_some())
            && (lane.shared, &lane.sink, &lane.name) == (sum.shared, &sum.sink, &sum.name);
        if is_same {
            add_lane(sum, lane);
        }
        is_same
    });
    let key = |one: &Backlog| Reverse(score_of(by, one));
    erased::sort_by(all, |a, b| (key(a), &a.name).cmp(&(key(b), &b.name)));
    all.truncate(limit);
}

fn name_after_sink(queue: &mut Backlog) {
    if let Some(lane) = LaneId::parse(queue.name.as_bytes()) {
        queue.sink = Some(lane.sink.to_owned());
        queue.name = format!(
            "{PREFIX}{}{}",
            lane.sink,
            lane.number.map_or("/dead", |_| "")
        );
    }
}

/// Each lane has its own limits, so these add up, too.
fn add_lane(sum: &mut Backlog, lane: &Backlog) {
    sum.connected |= lane.connected;
    sum.messages += lane.messages;
    sum.bytes += lane.bytes;
    sum.messages_max = sum.messages_max.zip(lane.messages_max).map(|(a, b)| a + b);
    sum.bytes_max = sum.bytes_max.saturating_add(lane.bytes_max);
    sum.dropped += lane.dropped;
    sum.dropped_per_s += lane.dropped_per_s;
    if lane.full_in_s.unwrap_or(u64::MAX) < sum.full_in_s.unwrap_or(u64::MAX) {
        (sum.full_in_s, sum.limit) = (lane.full_in_s, lane.limit);
    }
}

fn score_of(by: TopOrder, queue: &Backlog) -> (u64, u64) {
    score(by, queue.messages, queue.dropped_per_s, queue.dropped)
}

/// The highest score comes first. A queue with zeros is left out.
fn score(by: TopOrder, messages: u64, dropped_per_s: f64, dropped: u64) -> (u64, u64) {
    let hundredths = (dropped_per_s * 100.0).round() as u64;
    match by {
        TopOrder::Rate => (0, 0),
        TopOrder::Backlog => (messages, hundredths),
        TopOrder::Drops => (hundredths, dropped),
    }
}

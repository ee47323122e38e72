//! Gauges that are computed from the current state on each scrape.

use std::sync::atomic::Ordering;

use flotte_cluster::handle::{Role, Status};
use flotte_cluster::problem::Kind;
use flotte_core::metrics::ShareLags;
use flotte_core::state::Shared;
use flotte_core::sys::Census;
use metrics::{counter, gauge};

use crate::checks::survival::Losses;
use crate::context::Context;
use crate::context::lasting::nearly_full_queues;

/// The time left if nothing grows: a day.
const LEFT_MAX_S: u64 = 86_400;

/// Sets the gauges that are not updated anywhere else.
pub(crate) fn record(shared: &Shared) {
    sessions(shared);
    crate::endpoints::cluster::bridges::record(shared);
    let usage = shared.cluster().nodes().usage();
    gauge!("flotte_kept_sessions").set(usage.sessions as f64);
    gauge!("flotte_kept_wills_bytes").set(usage.bytes as f64);
    let clients = shared.connections.load(Ordering::Relaxed);
    let admission = &shared.admission;
    let short = admission.descriptors.are_short(clients) || admission.shortage.lasts();
    gauge!("flotte_open_files_short").set(f64::from(u8::from(short)));
    gauge!("flotte_events_bytes").set(shared.events.bytes() as f64);
    gauge!("flotte_live_views").set(shared.router.taps().view_count() as f64);
    let status = shared.cluster().status();
    gauge!("flotte_lease_seconds_left").set(status.lease_left.as_secs_f64());
    gauge!("flotte_groups_without_quorum").set(status.without_quorum.len() as f64);
    let differing = status
        .comparisons
        .iter()
        .filter(|(_, one)| !one.differing.is_empty());
    gauge!("flotte_replicas_differing").set(differing.count() as f64);
    let quarantined = status
        .problems
        .iter()
        .filter(|one| one.kind == Kind::Quarantine);
    gauge!("flotte_quarantined_nodes").set(quarantined.count() as f64);
    gauge!("flotte_feature_level").set(f64::from(status.feature_level.number()));
    gauge!("flotte_routes", "kind" => "node").set(status.routes.0 as f64);
    gauge!("flotte_routes", "kind" => "share").set(status.routes.1 as f64);
    gauge!("flotte_routes", "kind" => "group").set(status.routes.2 as f64);
    gauge!("flotte_retained_messages").set(status.retained.0 as f64);
    gauge!("flotte_retained_bytes").set(status.retained.1 as f64);
    let budget = status
        .retained_budget
        .as_ref()
        .map_or(0, |(.., bytes)| *bytes);
    gauge!("flotte_retained_memory_bytes").set(status.retained_memory as f64);
    gauge!("flotte_retained_memory_limit_bytes").set(budget as f64);
    access(shared);
    let coming = status.retained_coming;
    gauge!("flotte_retained_coming_messages").set(coming.0 as f64);
    gauge!("flotte_retained_coming_bytes").set(coming.1 as f64);
    members(&status);
    for group in &status.groups {
        let label = group.id.to_string();
        let role = match group.role {
            Role::Stopped => -1.0,
            Role::Learner => 0.0,
            Role::Follower => 1.0,
            Role::Candidate => 2.0,
            Role::Leader => 3.0,
        };
        gauge!("flotte_raft_role", "group" => label.clone()).set(role);
        gauge!("flotte_raft_term", "group" => label.clone()).set(group.term as f64);
        gauge!("flotte_raft_commit_index", "group" => label.clone()).set(group.committed as f64);
        gauge!("flotte_raft_applied_index", "group" => label).set(group.applied as f64);
    }
    for (peer, queued) in &status.links {
        let set = |name: &'static str, value: usize| {
            gauge!(name, "peer" => peer.to_string()).set(value as f64);
        };
        set("flotte_link_queue_messages", queued.messages);
        set("flotte_link_queue_bytes", queued.bytes);
        set("flotte_link_kept_messages", queued.unsettled);
        set("flotte_link_kept_bytes", queued.unsettled_bytes);
    }
    for (peer, bytes) in &status.link_parts {
        gauge!("flotte_link_parts_bytes", "peer" => peer.to_string()).set(*bytes as f64);
    }
    for (group, pending) in &status.proposals {
        let label = group.to_string();
        gauge!("flotte_proposer_commands", "group" => label.clone()).set(pending.commands as f64);
        gauge!("flotte_proposer_bytes", "group" => label).set(pending.bytes as f64);
    }
}

fn access(shared: &Shared) {
    let cluster = shared.cluster();
    gauge!("flotte_bans").set(cluster.bans().count() as f64);
    let (count, memory) = cluster
        .users()
        .read(|users| (users.user_count(), users.memory()));
    gauge!("flotte_users").set(count as f64);
    gauge!("flotte_users_memory_bytes").set(memory as f64);
    gauge!("flotte_users_memory_limit_bytes").set(cluster.users().memory_max() as f64);
}

/// Sets the budget for backlogs, and the time until a queue is full.
pub(crate) fn backlogs(context: &Context) {
    let budget = context.shared.cluster().queues().backlog_budget();
    gauge!("flotte_backlog_memory_bytes").set(budget.memory_bytes as f64);
    gauge!("flotte_backlog_memory_max_bytes").set(budget.memory_max as f64);
    gauge!("flotte_backlog_disk_bytes").set(budget.disk_bytes as f64);
    gauge!("flotte_backlog_disk_max_bytes").set(budget.disk_max as f64);
    gauge!("flotte_unspread").set(context.vitals.unspread.all().len() as f64);
    let findings = context.vitals.outlook.own();
    let of_queues = findings.urgent.iter().filter_map(|one| one.full_in_s);
    let of_budget = findings
        .bulletin
        .pressure
        .as_ref()
        .and_then(|one| one.full_in_s);
    let left_s = of_queues.chain(of_budget).fold(LEFT_MAX_S, u64::min);
    gauge!("flotte_backlog_seconds_left").set(left_s as f64);
    let (mut age_ms, mut expiry_ms) = (0, LEFT_MAX_S * 1_000);
    for (group, ages) in &findings.ages {
        let now_ms = context.shared.cluster().queues().state_time_ms(*group);
        age_ms = age_ms.max(now_ms.saturating_sub(ages.oldest_ms.unwrap_or(now_ms)));
        expiry_ms = expiry_ms.min(
            ages.warned_due_ms()
                .unwrap_or(u64::MAX)
                .saturating_sub(now_ms),
        );
    }
    gauge!("flotte_backlog_oldest_seconds").set(age_ms as f64 / 1_000.0);
    gauge!("flotte_backlog_expiry_seconds_left").set(expiry_ms as f64 / 1_000.0);
    // An alert on its increase needs the series before the first event.
    counter!("flotte_backlog_expired_total").increment(0);
    counter!("flotte_backlog_taken_total").increment(0);
}

/// Measures the queues of shared subscriptions. Only the leader of a group reports that group's queues.
pub(crate) fn share_queues(shared: &Shared) -> ShareLags {
    let (status, mut lags) = (shared.cluster().status(), ShareLags::default());
    let (mut messages, mut oldest_ms) = (0, 0);
    for (group, queue, age_ms) in shared.cluster().shares().all() {
        let mut groups = status.groups.iter();
        if groups.any(|known| known.id == group && known.role == Role::Leader) {
            lags.add(&queue.share, queue.messages, age_ms);
            messages += queue.messages;
            oldest_ms = oldest_ms.max(age_ms);
        }
    }
    gauge!("flotte_shared_queued").set(messages as f64);
    gauge!("flotte_shared_oldest_seconds").set(oldest_ms as f64 / 1_000.0);
    lags
}

fn members(status: &Status) {
    let up = status.nodes.iter().filter(|node| node.up).count();
    gauge!("flotte_nodes", "state" => "up").set(up as f64);
    gauge!("flotte_nodes", "state" => "down").set((status.nodes.len() - up) as f64);
    let survival = Losses::of(status).map(|losses| losses.model());
    let (nodes, any_zone, zones) = survival.map_or((None, false, 0), |survival| {
        (survival.nodes, survival.any_zone, survival.zones.len())
    });
    gauge!("flotte_survives_nodes").set(nodes.map_or(-1.0, f64::from));
    gauge!("flotte_survives_zone").set(f64::from(u8::from(any_zone)));
    gauge!("flotte_zones").set(zones as f64);
}

fn sessions(shared: &Shared) {
    let census = Census::take(shared);
    for (durable, kind) in [(0, "live"), (1, "durable")] {
        for (connected, state) in [(0, "offline"), (1, "connected")] {
            gauge!("flotte_sessions", "kind" => kind, "state" => state)
                .set(census.sessions[durable][connected] as f64);
        }
    }
    gauge!("flotte_copies_queued").set(census.copies as f64);
    let led = shared.cluster().led_sessions();
    gauge!("flotte_queues_nearly_full").set(nearly_full_queues(shared, &census) as f64);
    let lag_ms = led.iter().map(|group| group.presence_lag_ms).max();
    gauge!("flotte_presence_lag_seconds").set(lag_ms.unwrap_or(0) as f64 / 1e3);
    let coming = led.iter().map(|group| group.coming);
    let (messages, bytes) = coming.fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1));
    gauge!("flotte_kept_coming_messages").set(messages as f64);
    gauge!("flotte_kept_coming_bytes").set(bytes as f64);
    let offline: u64 = led.iter().map(|group| group.sums.subscriptions).sum();
    gauge!("flotte_subscriptions").set(shared.router.subscription_count() as f64 + offline as f64);
}

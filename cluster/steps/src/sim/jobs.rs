//! Runs the simulation with the [load](super::broker::jobs) for QoS 2 and shared subscriptions. With odd seeds, queues have lanes.
//! With every fourth seed, they get lanes during the faults.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use flotte_cluster_types::level::FeatureLevel;

use super::broker::jobs::client::{CLIENTS, Client};
use super::world::net::MS;
use super::world::run::{Outcome, World};
use super::{LINES_MAX, number};

fn simulate(seed: u64, traced: bool) -> Outcome {
    let mut world = World::new(seed, None);
    let ctx = &mut world.ctx;
    ctx.trace = traced.then(Vec::new);
    ctx.job_clients.resize_with(CLIENTS, Client::default);
    ctx.oracle.jobs.is_on = true;
    ctx.oracle.jobs.has_lanes = seed % 2 == 1;
    ctx.oracle.jobs.is_newest = seed % 4 < 2;
    ctx.oracle.jobs.grows_at = seed
        .is_multiple_of(4)
        .then(|| ctx.rng.range(1_000, 8_000) * MS);
    // Levels before lanes keep neither the packet ids nor the topics of a member.
    let level = match ctx.oracle.jobs.is_newest {
        true => FeatureLevel::KNOWN,
        false => FeatureLevel::LANES,
    };
    for machine in &mut ctx.machines {
        machine.level = level.number();
    }
    world.run()
}

#[test]
fn promises_hold_for_qos_2_and_shares() {
    let usual = if super::is_long() { 1_000 } else { 30 };
    let (first, seeds) = match number("FLOTTE_SIM_SEED") {
        Some(seed) => (seed, 1),
        None => (0, number("FLOTTE_SIM_SEEDS").unwrap_or(usual)),
    };
    let mut total = BTreeMap::new();
    for seed in first..first + seeds {
        let outcome = catch_unwind(AssertUnwindSafe(|| simulate(seed, false)));
        let outcome = outcome.unwrap_or_else(|_| panic!("seed {seed}: the simulation panicked"));
        if let Some(violation) = outcome.violation {
            let trace = simulate(seed, true).trace;
            let lines = number("FLOTTE_SIM_LINES").map_or(LINES_MAX, |lines| lines as usize);
            eprintln!("{}", trace[trace.len().saturating_sub(lines)..].join("\n"));
            panic!("seed {seed}: {violation} (reproduce with FLOTTE_SIM_SEED={seed})");
        }
        for (name, count) in outcome.jobs.named() {
            *total.entry(name).or_insert(0) += count;
        }
    }
    eprintln!("{seeds} seeds: {total:?}");
    // A job is given up only if its worker returns between the death of its node and the Down.
    let least = |name: &str| seeds / if name == "given_up" { 10 } else { 4 };
    assert!(
        !super::is_long() || seeds == 1 || total.iter().all(|(name, count)| *count > least(name)),
        "too few events: {total:?}"
    );
}

/// In these seeds, a queue with added lanes ends and begins again while a QoS 2 job is repeated.
#[test]
fn no_job_is_doubled_when_a_queue_ends_soon_after_it_got_lanes() {
    for seed in [140, 336] {
        assert!(simulate(seed, false).violation.is_none(), "seed {seed}");
    }
}

#[test]
fn a_seed_with_jobs_is_replayed_exactly() {
    let (one, two) = (simulate(3, true), simulate(3, true));
    assert!(one.jobs.qos2_received > 0);
    assert_eq!((one.digest, one.trace), (two.digest, two.trace));
}

//! A deterministic simulation of a cluster: the cores of this crate (meta, session groups, ledger, proposers, lease, barrier, links, state
//! time) as they run in production, over modelled logs, with simulated time, network, disks and clients, all by one seed. After each step an
//! oracle that sees everything asks whether the promises hold. openraft is not in it: what consensus promises is assumed, and all that it
//! leaves open is up to chance.
//!
//! `FLOTTE_SIM_SEED=N` runs one seed and prints its steps; `FLOTTE_SIM_SEEDS=M` runs so many. A safety that the wiring leaves out
//! ([`ctx::Broken`]) has to be found: that shows that the oracle can see.

mod broker;
mod founding;
mod node;
mod oracle;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use world::ctx::Broken;
use world::run::{Outcome, World};

/// Lines of a trace that are printed.
const LINES_MAX: usize = 250;
/// A safety that is left out has to be found by this many seeds.
const SEEDS_BROKEN: u64 = 200;

fn simulate(seed: u64, broken: Option<Broken>, traced: bool) -> Outcome {
    let mut world = World::new(seed, broken);
    world.ctx.trace = traced.then(Vec::new);
    world.run()
}

/// A panic of a core is a violation, too.
fn judge(seed: u64, broken: Option<Broken>) -> Result<Outcome, String> {
    let outcome = catch_unwind(AssertUnwindSafe(|| simulate(seed, broken, false)));
    match outcome {
        Ok(outcome) => match &outcome.violation {
            None => Ok(outcome),
            Some(violation) => Err(violation.clone()),
        },
        Err(_) => Err("a core panicked".into()),
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn fail(seed: u64, violation: &str) -> ! {
    let again = catch_unwind(AssertUnwindSafe(|| simulate(seed, None, true)));
    if let Ok(again) = again {
        let skipped = again.trace.len().saturating_sub(LINES_MAX);
        eprintln!("seed {seed}: the last of {} steps", again.steps);
        for line in &again.trace[skipped..] {
            eprintln!("{line}");
        }
    }
    panic!("seed {seed}: {violation} (again with FLOTTE_SIM_SEED={seed})");
}

#[test]
fn promises_hold_whatever_happens() {
    let usual = if number("FLOTTE_LONG") == Some(1) {
        3_000
    } else {
        110
    };
    let (first, seeds) = match number("FLOTTE_SIM_SEED") {
        Some(seed) => (seed, 1),
        None => (0, number("FLOTTE_SIM_SEEDS").unwrap_or(usual)),
    };
    let mut total = oracle::Counts::default();
    let mut steps = 0;
    for seed in first..first + seeds {
        match judge(seed, None) {
            Ok(outcome) => {
                let counts = outcome.counts;
                steps += outcome.steps;
                total.acks += counts.acks;
                total.subacks += counts.subacks;
                total.deliveries += counts.deliveries;
                total.entries += counts.entries;
                total.downs += counts.downs;
                total.wills += counts.wills;
                total.takeovers += counts.takeovers;
                total.levels += counts.levels;
                total.kept += counts.kept;
            }
            Err(violation) => fail(seed, &violation),
        }
    }
    eprintln!("{seeds} seeds, {steps} steps: {total:?}");
    let happened = [
        total.acks,
        total.subacks,
        total.deliveries,
        4 * total.downs,
        total.wills,
        total.takeovers,
        total.kept,
    ];
    // Nodes go down in every third seed, and all else happens far more often.
    assert!(
        seeds == 1 || total.levels > 0 && happened.iter().all(|count| *count > seeds / 2),
        "too little happens: {total:?}"
    );
}

#[test]
fn a_seed_is_replayed_exactly() {
    for seed in [3, 4] {
        let (one, two) = (simulate(seed, None, true), simulate(seed, None, true));
        assert!(!one.trace.is_empty());
        assert_eq!((one.steps, one.digest), (two.steps, two.digest));
        assert_eq!(one.trace, two.trace);
    }
}

/// The seed that finds an omitted safety, and the violated promise. The search starts at `first`, to skip seeds that are known to find
/// nothing, and wraps around.
fn found(broken: Broken, first: u64) -> Option<(u64, String)> {
    (first..SEEDS_BROKEN)
        .chain(0..first)
        .find_map(|seed| Some((seed, judge(seed, Some(broken)).err()?)))
}

macro_rules! finds {
    ($($name:ident: $broken:ident by $($promise:literal)|+ $(, from $first:literal)?;)*) => {$(
        #[test]
        fn $name() {
            let found = found(Broken::$broken, 0 $(+ $first)?);
            let (seed, violation) = found.expect("no seed finds it");
            eprintln!("seed {seed}: {violation}");
            assert!([$($promise),+].iter().any(|promise| violation.starts_with(promise)), "{violation}");
        }
    )*};
}

finds! {
    finds_a_suback_without_a_barrier: Barrier by "P3";
    finds_nodes_that_serve_without_a_lease: Lease by "P7" | "P3";
    finds_retained_messages_that_are_matched_early: RetainedEarly by "P6" | "P3";
    finds_publishes_that_overtake_wills: WillsFirst by "P5";
}

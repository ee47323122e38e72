//! The model test of shared queues: a seed combines features, workers and faults. It uses only MQTT and the API.
//!
//! `FLOTTE_TEST_SEED` sets the first seed, and `FLOTTE_WORKER_SEEDS` their number.

mod checks;
mod plan;
mod run;
mod scenarios;
mod worker;

use flotte_tests::release::Release;
use flotte_tests::{block_on, seed};
use plan::{Kind, Plan, Speed, Step};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use run::Run;

const STEPS: usize = 14;

fn seeds(usual: u64) -> impl Iterator<Item = StdRng> {
    let count = std::env::var("FLOTTE_WORKER_SEEDS").map_or(usual, |text| text.parse().unwrap());
    (seed()..seed() + count)
        .inspect(|seed| println!("--- seed {seed}"))
        .map(StdRng::seed_from_u64)
}

async fn walk(mut run: Run, random: &mut StdRng) {
    while run.workers.len() < run.plan.workers {
        run.step(Step::AddWorker, random).await;
    }
    for _ in 0..STEPS {
        run.step(run.plan.draw_step(random), random).await;
    }
    run.finish().await;
}

#[test]
fn any_mix_of_workers_gets_each_job() {
    for mut random in seeds(if crate::large::is_long() { 50 } else { 6 }) {
        block_on(async {
            walk(Run::start(Plan::draw(&mut random), None).await, &mut random).await
        });
    }
}

#[test]
fn any_mix_of_workers_goes_on_while_its_queues_get_lanes() {
    for mut random in seeds(if crate::large::is_long() { 25 } else { 2 }) {
        let mut plans = std::iter::repeat_with(|| Plan::draw(&mut random));
        let plan = plans.find(Plan::grows).unwrap();
        block_on(async {
            let mut run = Run::start(plan, None).await;
            for step in [Step::AddWorker, Step::Publish(100), Step::AddLanes] {
                run.step(step, &mut random).await;
            }
            walk(run, &mut random).await;
        });
    }
}

/// The first workers are durable, because 0.4.0 drops unsent QoS 2 jobs of clean ones.
#[test]
#[ignore = "builds 0.4.0: tests/run --long runs it"]
fn workers_go_on_through_a_rolling_upgrade() {
    let Some(old) = Release::V0_4_0.binary_or_skip() else {
        return;
    };
    for mut random in seeds(4) {
        let plan = Plan::draw(&mut random);
        let plan = Plan {
            nodes: 4,
            lanes: plan.lanes.min(8),
            has_faults: true,
            ..plan
        };
        block_on(async {
            let mut run = Run::start(plan, Some(&old)).await;
            for node in 0..plan.nodes {
                let kind = Kind {
                    is_durable: true,
                    ..Kind::draw(&mut random)
                };
                run.add(kind, Speed::Slow(20), node).await;
            }
            for node in 0..plan.nodes {
                run.publish(60).await;
                run.cluster.nodes[node].stop();
                run.cluster.nodes[node].take_binary_under_test();
                run.restart(node).await;
                run.connect(node, node).await;
            }
            run.finish().await;
            walk(run, &mut random).await;
        });
    }
}

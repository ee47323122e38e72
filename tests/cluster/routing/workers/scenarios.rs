//! Fixed plans for the combinations that are hardest to get right.

use std::time::Instant;

use flotte_tests::wire::prop;
use flotte_tests::{Version, block_on, connect, fresh, props, publish, unsubscribe, until};

use super::plan::{Kind, Plan, Speed};
use super::run::{LIMIT, Run};
use crate::backup::leave_session;
use crate::common::{ctl, durable, on_shared, reconnect};

const PLAN: Plan = Plan {
    nodes: 1,
    lanes: 8,
    strategy: "round-robin",
    session_limit: 100_000,
    filters: 1,
    qos: 1,
    workers: 0,
    has_faults: false,
};
const USUAL: Kind = Kind {
    version: Version::V5,
    is_durable: true,
    receive_maximum: None,
    keep_alive_s: 60,
};

async fn await_open(run: &Run, count: usize) {
    let is_full = async || (run.workers[0].record().open.len() >= count).then_some(());
    until(LIMIT, "the first worker is full", is_full).await;
}

#[test]
fn workers_that_come_later_share_the_backlog() {
    block_on(async {
        let mut run = Run::start(Plan { nodes: 4, ..PLAN }, None).await;
        run.publish(250).await;
        run.add(USUAL, Speed::Slow(2_000), 0).await;
        await_open(&run, 200).await;
        run.add(USUAL, Speed::Fast, 1).await;
        run.await_all_sent().await;
        assert!(run.workers[0].record().got.len() < 350);
        run.finish().await;
    });
}

#[test]
fn one_job_in_each_lane_reaches_each_idle_worker() {
    block_on(async {
        let mut run = Run::start(PLAN, None).await;
        for _ in 0..8 {
            run.add(USUAL, Speed::Hung, 0).await;
        }
        run.publish(1).await;
        run.await_all_sent().await;
        assert_eq!(
            Vec::from_iter(run.workers.iter().map(|one| one.record().got.len())),
            [1; 8]
        );
    });
}

#[test]
fn a_session_gets_no_more_qos_2_jobs_than_its_pace_and_its_limit_allow() {
    for (lanes, session_limit, keep_alive_s, speed) in [
        (0, 100_000, 10, Speed::Slow(200)),
        (0, 100, 60, Speed::Hung),
        (8, 100, 0, Speed::Hung),
    ] {
        block_on(async {
            let mut run = Run::start(
                Plan {
                    lanes,
                    session_limit,
                    qos: 2,
                    ..PLAN
                },
                None,
            )
            .await;
            run.publish(125).await;
            run.add(
                Kind {
                    keep_alive_s,
                    ..USUAL
                },
                speed,
                0,
            )
            .await;
            await_open(&run, 50).await;
            run.add(USUAL, Speed::Fast, 0).await;
            run.await_all_sent().await;
            assert!(run.workers[0].record().acknowledged.len() < 150);
            run.finish().await;
        });
    }
}

#[test]
fn a_dead_node_costs_no_qos_2_job_that_its_worker_had_no_room_for() {
    block_on(async {
        let mut run = Run::start(
            Plan {
                nodes: 3,
                qos: 2,
                has_faults: true,
                ..PLAN
            },
            None,
        )
        .await;
        run.add(
            Kind {
                is_durable: false,
                receive_maximum: Some(1),
                ..USUAL
            },
            Speed::Hung,
            1,
        )
        .await;
        run.publish(8).await;
        await_open(&run, 1).await;
        run.cluster.nodes[1].kill9();
        run.restart(1).await;
        assert_eq!(run.excused, 0);
        run.finish().await;
    });
}

#[test]
fn hash_client_keeps_all_topics_of_a_publisher_at_one_worker() {
    block_on(async {
        let mut run = Run::start(
            Plan {
                strategy: "hash-client",
                ..PLAN
            },
            None,
        )
        .await;
        for _ in 0..3 {
            run.add(USUAL, Speed::Fast, 0).await;
        }
        run.publish(20).await;
        run.finish().await;
        assert!(run.workers.iter().all(|one| one.record().got.len() < 160));
    });
}

#[test]
fn least_inflight_counts_the_qos_2_jobs_in_a_session() {
    block_on(async {
        let mut run = Run::start(
            Plan {
                lanes: 0,
                qos: 2,
                strategy: "least-inflight",
                ..PLAN
            },
            None,
        )
        .await;
        for (rounds, open) in [(5, 40), (2, 16)] {
            run.add(USUAL, Speed::Hung, 0).await;
            run.publish(rounds).await;
            run.await_all_sent().await;
            assert_eq!(run.workers.last().unwrap().record().open.len(), open);
        }
    });
}

#[test]
fn the_last_member_gets_the_qos_2_job_that_it_publishes_before_it_unsubscribes() {
    on_shared(async |cluster| {
        for node in [0, 1, 2] {
            let topic = fresh("own");
            let filter = format!("$share/g/{topic}");
            let mut member = reconnect(
                cluster.mqtt(node),
                Version::V5,
                durable(Version::V5, &topic),
            )
            .await;
            member.subscribe(&filter, 2).await;
            member.send(publish(&topic).qos2(1)).await;
            member.send(unsubscribe(2).from(&filter)).await;
            while !member.next().await.is_publish() {}
        }
    });
}

#[test]
fn a_worker_that_stays_behind_on_another_subscription_still_gets_jobs() {
    on_shared(async |cluster| {
        for (expiry_s, qos) in [(0, 1), (0, 2), (60, 1), (60, 2)] {
            let (own, jobs) = (fresh("own"), fresh("jobs"));
            let filter = format!("$share/g/{jobs}");
            leave_session(&cluster.nodes[0], &jobs, &filter, qos).await;
            let limits = props()
                .u16(prop::RECEIVE_MAXIMUM, 1)
                .u32(prop::SESSION_EXPIRY, expiry_s);
            let mut worker =
                reconnect(cluster.mqtt(0), Version::V5, connect(&own).props(limits)).await;
            worker.subscribe(&own, 1).await;
            worker.subscribe(&filter, qos).await;
            let mut sender = cluster.client(1, Version::V5).await;
            for _ in 0..20 {
                sender.publish(publish(&own).qos1(1)).await;
            }
            let mut open = worker.recv_publish().await;
            for job in ["a", "b", "c"] {
                sender
                    .publish(publish(&jobs).qos_bits(qos, 1).payload(job))
                    .await;
            }
            let (began, mut got) = (Instant::now(), Vec::new());
            while got.len() < 3 {
                assert!(
                    began.elapsed() < LIMIT,
                    "expiry {expiry_s}, QoS {qos}: {got:?}"
                );
                sender.publish(publish(&own).qos1(1)).await;
                worker.acknowledge(&open).await;
                open = worker.recv_publish().await;
                got.extend(open.payload());
            }
            assert_eq!(got, b"abc");
        }
    });
}

#[test]
fn ctl_shows_the_qos_2_jobs_that_an_offline_worker_holds() {
    block_on(async {
        let mut run = Run::start(
            Plan {
                nodes: 4,
                qos: 2,
                ..PLAN
            },
            None,
        )
        .await;
        run.add(USUAL, Speed::Hung, 0).await;
        run.publish(2).await;
        await_open(&run, 16).await;
        run.workers[0].cut().await;
        for node in &run.cluster.nodes {
            let shows = async || {
                ctl(node.admin(), &["shares"])
                    .0
                    .contains("worker-0 (away, 16), anchor (away)")
                    .then_some(())
            };
            until(LIMIT, "the jobs show", shows).await;
        }
    });
}

//! A queue gets its lanes while it works.

use std::sync::atomic::{AtomicU64, Ordering};

use flotte_tests::cluster::steady;
use flotte_tests::{Cluster, Launch, Version, admin, block_on, connect, publish, until};
use futures::future::join_all;
use serde_json::Value;

use super::{DEVICES, STEP, addresses, assert_rounds, lanes_of, report, worker};
use crate::backup::{backup, come_back, leave_session, restore};
use crate::common::{ctl, numbers, reconnect, take};
use crate::routing::shared::RECOVERY;

const FILTER: &str = "$share/g/reports";

fn add_lanes(cluster: &Cluster, filter: &str) -> (String, Option<i32>) {
    ctl(cluster.nodes[0].admin(), &["shares", "lanes", filter])
}

/// The devices never pause, so the cut meets messages in flight.
#[test]
fn each_publisher_keeps_its_order_while_the_queue_gets_lanes() {
    for qos in [1, 2] {
        block_on(async {
            let cluster = Cluster::start_with(steady);
            let nodes = addresses(&cluster);
            let mut member = worker(nodes[0], "worker", 20).await;
            member.subscribe(FILTER, qos).await;
            report(&nodes, "reports", qos, 0..20).await;
            let end = AtomicU64::new(STEP);
            let devices = (0..DEVICES).zip(nodes.iter().cycle());
            let devices = devices.map(async |(device, node)| {
                let id = format!("device-{device}");
                let mut client = reconnect(*node, Version::V5, connect(id)).await;
                client.patience = RECOVERY;
                let mut round = 20;
                while round < end.load(Ordering::Relaxed) {
                    let report = publish("reports").payload((device * STEP + round).to_string());
                    client.publish(report.qos_bits(qos, 1)).await;
                    round += 1;
                }
                round
            });
            let admin = cluster.nodes[0].admin();
            let change = async {
                let added =
                    tokio::task::spawn_blocking(move || ctl(admin, &["shares", "lanes", FILTER]));
                let (said, code) = added.await.unwrap();
                assert!(code == Some(0) && said.contains("8 lanes"), "{said}");
                end.store(0, Ordering::Relaxed);
            };
            let (rounds, ()) = tokio::join!(join_all(devices), change);
            let got = numbers(&take(&mut member, rounds.iter().sum::<u64>() as usize).await);
            for (device, end) in (0..).zip(rounds) {
                let own = got.iter().filter(|number| *number / STEP == device);
                assert_eq!(
                    Vec::from_iter(own.map(|number| number % STEP)),
                    Vec::from_iter(0..end)
                );
            }
            report(&nodes, "reports", qos, 0..1).await;
            assert_rounds(&numbers(&take(&mut member, DEVICES as usize).await), 0..1);
            lanes_of(admin, FILTER, 0, 8).await;
        });
    }
}

#[test]
fn old_jobs_stay_ahead_through_a_kill_of_all_nodes_and_in_a_backup() {
    block_on(async {
        let mut cluster = Cluster::start_with(steady);
        leave_session(&cluster.nodes[0], "member", FILTER, 1).await;
        report(&addresses(&cluster), "reports", 1, 0..30).await;
        let (said, _) = add_lanes(&cluster, FILTER);
        assert!(said.contains("yes, 8 lanes, 720 old jobs"), "{said}");
        report(&addresses(&cluster), "reports", 1, 30..32).await;
        let file = backup(&cluster.nodes[1]);
        cluster.nodes.iter_mut().for_each(|node| node.kill9());
        cluster.nodes.iter_mut().for_each(|node| node.respawn());
        cluster.wait_ready();
        let restored = Launch::new("restored").start();
        restore(&restored, &file);
        for (node, lanes) in [(&cluster.nodes[2], 8), (&restored, 0)] {
            report(&[node.mqtt()], "reports", 1, 32..33).await;
            lanes_of(node.admin(), FILTER, 33 * DEVICES, lanes).await;
            let mut member = come_back(node, "member").await;
            let got = numbers(&take(&mut member, 33 * DEVICES as usize).await);
            assert_rounds(&got, 0..33);
        }
        assert_eq!(add_lanes(&cluster, FILTER).1, Some(0));
        let (said, code) = add_lanes(&cluster, "$share/other/reports");
        assert!(code == Some(1) && said.contains("has no queue"), "{said}");
    });
}

#[test]
fn after_a_join_a_new_queue_gets_lanes_by_itself_and_the_status_names_a_restored_one() {
    const RESTORED: &str = "$share/g/it's";
    let small = |launch: Launch| {
        steady(launch)
            .env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
            .env("FLOTTE_SHARED__LANES_AFTER_S", 1)
            .env("FLOTTE_SHARED__NO_LANES", "ledger")
    };
    block_on(async {
        let earlier = Launch::new("earlier").start();
        leave_session(&earlier, "old", RESTORED, 1).await;
        let first = small(Launch::new("n1")).start();
        restore(&first, &backup(&earlier));
        leave_session(&first, "new", FILTER, 1).await;
        leave_session(&first, "ordered", "$share/ledger/t", 1).await;
        let mut narrow = worker(first.mqtt(), "narrow", 1).await;
        narrow.subscribe("$share/narrow/t", 1).await;
        let second = small(Launch::new("n2")).arg("--join");
        let second = second.arg(first.cluster().to_string()).start();
        lanes_of(first.admin(), FILTER, 0, 8).await;
        let await_commands = async |commands: &[&str]| {
            for node in [&first, &second] {
                until(RECOVERY, "the status names the work", async || {
                    let status = admin::json(node.admin(), "/api/v1/status")?;
                    let named = status["unspread"].as_array()?.iter();
                    let named = named.map(|one: &Value| one["command"].as_str().unwrap());
                    named.eq(commands.iter().copied()).then_some(())
                })
                .await;
                let gauge = admin::metric(node.admin(), "flotte_unspread");
                assert_eq!(gauge, Some(commands.len() as f64));
            }
        };
        await_commands(&[r"flotte ctl shares lanes '$share/g/it'\''s'"]).await;
        let (said, code) = ctl(first.admin(), &["shares", "lanes", "$share/ledger/t"]);
        assert!(code == Some(1) && said.contains("no_lanes"), "{said}");
        assert_eq!(
            ctl(second.admin(), &["shares", "lanes", RESTORED]).1,
            Some(0)
        );
        await_commands(&[]).await;
        lanes_of(first.admin(), "$share/narrow/t", 0, 0).await;
    });
}

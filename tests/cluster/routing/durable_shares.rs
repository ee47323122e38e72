//! Shared subscriptions with durable members: the cluster queues messages until a member takes them.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use flotte_tests::cluster::launches;
use flotte_tests::{
    Client, Cluster, Launch, Version, admin, block_on, connect, fresh, puback, publish,
    unsubscribe, until,
};

use crate::common::{durable, numbers, on_shared, publish_numbers, reconnect};
use crate::routing::shared::{RECOVERY, narrow, take_what_is_there};

pub(super) async fn come(node: SocketAddr, id: &str) -> Client {
    let mut client = reconnect(node, Version::V5, durable(Version::V5, id)).await;
    client.patience = RECOVERY;
    client
}

/// Publishes the numbers `from..to` and waits for each acknowledgement.
pub(crate) async fn say(node: SocketAddr, topic: &str, qos: u8, from: u64, to: u64) {
    let mut publisher = reconnect(node, Version::V5, connect(fresh("p"))).await;
    publisher.patience = RECOVERY;
    for (number, id) in (from..to).zip(1..) {
        let packet = publish(topic).qos_bits(qos, id).payload(number.to_string());
        publisher.publish(packet).await;
    }
    publisher.leave().await;
}

/// Receives and acknowledges `count` messages in total, from any of the members.
pub(crate) async fn take_from(members: &mut [Client], count: usize) -> Vec<u64> {
    let mut got = Vec::new();
    let until = tokio::time::Instant::now() + RECOVERY;
    while got.len() < count {
        assert!(
            tokio::time::Instant::now() < until,
            "{} of {count}: {got:?}",
            got.len()
        );
        for member in members.iter_mut() {
            got.extend(take_what_is_there(member).await);
        }
    }
    got
}

#[test]
fn messages_wait_for_the_next_member_to_connect() {
    on_shared(async |cluster| {
        for qos in [1, 2] {
            let (id, topic) = (fresh("d"), fresh("t"));
            let filter = format!("$share/g/{topic}");
            let mut first = come(cluster.mqtt(0), &id).await;
            first.subscribe(&filter, qos).await;
            first.leave().await;
            say(cluster.mqtt(1), &topic, qos, 0, 20).await;
            // A member without a durable session, at another node.
            let mut live = reconnect(cluster.mqtt(2), Version::V311, connect(fresh("l"))).await;
            live.subscribe(&filter, qos).await;
            let got = take_from(std::slice::from_mut(&mut live), 20).await;
            assert!(got.iter().copied().eq(0..20), "{got:?}");
            live.leave().await;
            say(cluster.mqtt(2), &topic, qos, 20, 40).await;
            let mut back = come(cluster.mqtt(1), &id).await;
            assert!(back.session_present());
            let got = take_from(std::slice::from_mut(&mut back), 20).await;
            assert!(got.iter().copied().eq(20..40), "{got:?}");
            back.leave().await;
        }
    });
}

/// Each message goes to one member in the cluster, at QoS 2 exactly once, also when members leave.
#[test]
fn each_message_goes_to_one_member_at_any_node() {
    on_shared(async |cluster| {
        for qos in [1, 2] {
            let topic = fresh("t");
            let filter = format!("$share/g/{topic}");
            let ids: Vec<String> = (0..3).map(|_| fresh("d")).collect();
            let mut members = Vec::new();
            for (node, id) in ids.iter().enumerate() {
                let mut member = come(cluster.mqtt(node), id).await;
                member.subscribe(&filter, qos).await;
                members.push(member);
            }
            let mut live = reconnect(cluster.mqtt(0), Version::V5, connect(fresh("l"))).await;
            live.subscribe(&filter, qos).await;
            members.push(live);
            say(cluster.mqtt(2), &topic, qos, 0, 40).await;
            let mut got = take_from(&mut members, 40).await;
            // Two members disconnect cleanly with everything acknowledged. Later messages go to the others.
            for member in members.drain(..2) {
                member.leave().await;
            }
            say(cluster.mqtt(0), &topic, qos, 40, 80).await;
            got.extend(take_from(&mut members, 40).await);
            got.sort_unstable();
            assert!(got.iter().copied().eq(0..80), "QoS {qos}: {got:?}");
        }
    });
}

/// Members are cut off with messages in flight and reconnect at other nodes. Each QoS 2 message is acknowledged once.
#[test]
fn qos_2_is_exact_while_members_change_nodes() {
    const ROUNDS: u64 = 9;
    on_shared(async |cluster| {
        let topic = fresh("t");
        let filter = format!("$share/g/{topic}");
        let ids: Vec<String> = (0..3).map(|_| fresh("d")).collect();
        let mut members = Vec::new();
        for (node, id) in ids.iter().enumerate() {
            let mut member = come(cluster.mqtt(node), id).await;
            member.subscribe(&filter, 2).await;
            members.push(member);
        }
        let mut got = Vec::new();
        for round in 0..ROUNDS {
            let who = round as usize % 3;
            say(cluster.mqtt(who), &topic, 2, round * 10, (round + 1) * 10).await;
            let node = cluster.mqtt((who + 1 + round as usize / 3) % 3);
            // In every second round the member has read a message before the cut.
            if round % 2 == 0 {
                members[who].recv_publish().await;
            }
            members.remove(who).cut();
            members.insert(who, come(node, &ids[who]).await);
            assert!(members[who].session_present());
            got.extend(take_what_is_there(&mut members[(who + 1) % 3]).await);
        }
        let left = ROUNDS as usize * 10 - got.len();
        got.extend(take_from(&mut members, left).await);
        for member in &mut members {
            got.extend(take_what_is_there(member).await);
        }
        got.sort_unstable();
        assert!(got.iter().copied().eq(0..ROUNDS * 10), "{got:?}");
    });
}

/// The node of a member that has acknowledged nothing is killed. Another member gets all its QoS 1 messages.
#[test]
fn unacknowledged_messages_at_a_dead_node_go_to_other_members() {
    block_on(async {
        let mut cluster = Cluster::start();
        let (topic, victim) = (fresh("t"), cluster.follower());
        let (from, stays) = ((victim + 1) % 3, (victim + 2) % 3);
        let filter = format!("$share/g/{topic}");
        let (lost, other) = (fresh("d"), fresh("d"));
        let mut lost = come(cluster.mqtt(victim), &lost).await;
        lost.subscribe(&filter, 1).await;
        say(cluster.mqtt(from), &topic, 1, 0, 20).await;
        assert_eq!(numbers(&[lost.recv_publish().await]), [0]);
        cluster.nodes[victim].kill9();
        say(cluster.mqtt(from), &topic, 1, 20, 25).await;
        let mut other = come(cluster.mqtt(stays), &other).await;
        other.subscribe(&filter, 1).await;
        let got = take_from(std::slice::from_mut(&mut other), 25).await;
        let got: BTreeSet<u64> = got.into_iter().collect();
        assert!(got.iter().copied().eq(0..25), "{got:?}");
    });
}

/// A member with Receive Maximum 1 holds only one message.
#[test]
fn a_slow_member_holds_up_nobody() {
    on_shared(async |cluster| {
        let topic = fresh("t");
        let filter = format!("$share/g/{topic}");
        let id = fresh("d");
        let mut retainer = come(cluster.mqtt(0), &id).await;
        retainer.subscribe(&filter, 1).await;
        let mut slow = narrow(cluster, 1, 1).await;
        slow.subscribe(&filter, 1).await;
        say(cluster.mqtt(2), &topic, 1, 0, 50).await;
        let got = take_from(std::slice::from_mut(&mut retainer), 49).await;
        assert_eq!(got.len(), 49, "{got:?}");
        assert_eq!(slow.collect_to_fence().await.len(), 1);
    });
}

/// Queues of a single node are on its disk.
#[test]
fn the_queue_of_a_share_survives_the_kill_of_a_single_node() {
    block_on(async {
        let mut node = Launch::new("shares").start();
        let (id, topic) = (fresh("d"), fresh("t"));
        let mut member = come(node.mqtt(), &id).await;
        member.subscribe(format!("$share/g/{topic}"), 1).await;
        member.leave().await;
        say(node.mqtt(), &topic, 1, 0, 10).await;
        node.kill9();
        node.restart();
        let mut member = come(node.mqtt(), &id).await;
        let got = take_from(std::slice::from_mut(&mut member), 10).await;
        assert!(got.iter().copied().eq(0..10), "{got:?}");
    });
}

/// The queue's route is removed, too.
#[test]
fn a_queue_ends_with_its_last_member() {
    block_on(async {
        let node = Launch::new("shares").start();
        let series = "flotte_routes{kind=\"group\"}";
        let routes = async |count: f64| {
            until(RECOVERY, "the routes of queues", || async {
                (admin::metric(node.admin(), series)? == count).then_some(())
            })
            .await;
        };
        for leaves in [false, true] {
            let (id, filter) = (fresh("d"), format!("$share/g/{}", fresh("t")));
            let mut member = come(node.mqtt(), &id).await;
            member.subscribe(&filter, 1).await;
            routes(1.0).await;
            if leaves {
                member.send(unsubscribe(9).from(&filter)).await;
                assert_eq!(member.recv_kind(11).await.codes(), [0]);
            } else {
                member.leave().await;
                // A clean start ends the session. The session and the queue may be in different groups.
                let again = reconnect(node.mqtt(), Version::V311, connect(&id)).await;
                again.leave().await;
            }
            routes(0.0).await;
        }
    });
}

/// Most nodes lack a replica of the queue's group or of the sessions' groups.
#[test]
fn members_at_each_of_five_nodes_take_part() {
    const EACH: u64 = 30;
    block_on(async {
        let nodes = launches(5).into_iter().map(Launch::spawn).collect();
        let mut cluster = Cluster { nodes };
        cluster.wait_ready();
        for share in 0..6 {
            let (id, topic, qos) = (fresh("d"), fresh("t"), 1 + share as u8 % 2);
            let filter = format!("$share/g/{topic}");
            let mut lasting = come(cluster.mqtt(share % 5), &id).await;
            lasting.subscribe(&filter, qos).await;
            let mut members = vec![lasting];
            for node in 0..5 {
                let mut live =
                    reconnect(cluster.mqtt(node), Version::V5, connect(fresh("l"))).await;
                live.patience = RECOVERY;
                live.subscribe(&filter, qos).await;
                members.push(live);
            }
            say(cluster.mqtt(share % 4), &topic, qos, 0, EACH).await;
            let mut got = Vec::new();
            for member in &mut members {
                let first = member.recv_publish().await;
                member.acknowledge(&first).await;
                got.extend(numbers(&[first]));
            }
            got.extend(take_from(&mut members, EACH as usize - got.len()).await);
            got.sort_unstable();
            assert!(got.iter().copied().eq(0..EACH), "{got:?}");
            for member in members {
                member.leave().await;
            }
            // A clean start ends the session of the last member.
            let again = reconnect(cluster.mqtt(4), Version::V311, connect(&id)).await;
            again.leave().await;
        }
        until(RECOVERY, "queues without members to go", || async {
            let series = "flotte_routes{kind=\"group\"}";
            (admin::metric(cluster.nodes[0].admin(), series)? == 0.0).then_some(())
        })
        .await;
    });
}

/// The first durable member creates the queue. Earlier members at all nodes then receive from it, too.
#[test]
fn live_members_switch_to_the_queue() {
    on_shared(async |cluster| {
        let topic = fresh("t");
        let filter = format!("$share/g/{topic}");
        let mut members = Vec::new();
        for node in 0..3 {
            let mut live = reconnect(cluster.mqtt(node), Version::V5, connect(fresh("l"))).await;
            live.subscribe(&filter, 2).await;
            members.push(live);
        }
        let mut publisher = reconnect(cluster.mqtt(0), Version::V5, connect(fresh("p"))).await;
        publish_numbers(&mut publisher, &topic, 0..20).await;
        let mut lasting = come(cluster.mqtt(1), &fresh("d")).await;
        lasting.subscribe(&filter, 1).await;
        publish_numbers(&mut publisher, &topic, 20..40).await;
        // The durable member has acknowledged nothing, so the others get its messages.
        lasting.cut();
        publish_numbers(&mut publisher, &topic, 40..60).await;
        let mut got = BTreeSet::new();
        let until = tokio::time::Instant::now() + RECOVERY;
        while got.len() < 60 && tokio::time::Instant::now() < until {
            for member in &mut members {
                got.extend(take_what_is_there(member).await);
            }
        }
        assert!(got.iter().copied().eq(0..60), "{got:?}");
    });
}

/// A message enters the log for the queue of the share, and once more for the session of the chosen member.
#[test]
fn a_qos_2_message_moves_into_the_session_of_its_member_once() {
    const MESSAGES: u16 = 10;
    const MARK: &[u8] = b"the payload of this test";
    block_on(async {
        let node = Launch::new("moves").start();
        let mut member = come(node.mqtt(), "member").await;
        member.subscribe("$share/g/t", 2).await;
        let mut publisher = reconnect(node.mqtt(), Version::V5, connect("publisher")).await;
        for id in 1..=MESSAGES {
            publisher.publish(publish("t").qos2(id).payload(MARK)).await;
            member.take(MARK).await;
        }
        let files = std::fs::read_dir(node.data_dir().join("journal")).expect("a journal");
        let copies = files.flatten().map(|file| {
            let bytes = std::fs::read(file.path()).unwrap_or_default();
            let written = bytes.windows(MARK.len()).take(1 << 20);
            written.filter(|bytes| *bytes == MARK).count()
        });
        // A slow commit is proposed again.
        assert_eq!(copies.sum::<usize>() / usize::from(MESSAGES), 2);
    });
}

/// Receives `count` jobs without acknowledging them. Returns the number, the packet id and DUP of each, sorted by number.
pub(super) async fn open_jobs(member: &mut Client, count: usize) -> Vec<(u64, u16, bool)> {
    let mut jobs = Vec::new();
    for _ in 0..count {
        let job = member.recv_publish().await;
        let (id, dup) = (job.packet_id(), job.dup());
        jobs.push((numbers(&[job])[0], id, dup));
    }
    jobs.sort_unstable();
    jobs
}

/// Acknowledges these jobs, and waits until the node has read that. No further job may arrive.
pub(super) async fn finish_jobs(member: &mut Client, jobs: &[(u64, u16, bool)]) {
    for (_, id, _) in jobs {
        member.send(puback(*id)).await;
    }
    let further = member.collect_to_fence().await;
    assert!(further.is_empty(), "{further:?}");
}

/// [MQTT-4.4.0-1], with one shared subscription and with two.
#[test]
fn a_returning_member_gets_its_open_jobs_with_the_same_ids_and_dup() {
    on_shared(async |cluster| {
        for shares in [1, 2] {
            let (node, id) = (cluster.mqtt(0), fresh("d"));
            let mut member = come(node, &id).await;
            let each = 6 / shares;
            for share in 0..shares {
                let topic = fresh("t");
                member.subscribe(format!("$share/g/{topic}"), 1).await;
                say(cluster.mqtt(1), &topic, 1, share * each, (share + 1) * each).await;
            }
            let jobs = open_jobs(&mut member, 6).await;
            assert!(jobs.iter().all(|(_, _, dup)| !dup), "{jobs:?}");
            let again: Vec<_> = jobs.iter().map(|(job, id, _)| (*job, *id, true)).collect();
            finish_jobs(&mut member, &jobs[..2]).await;
            member.cut();
            let mut member = come(node, &id).await;
            assert_eq!(open_jobs(&mut member, 4).await, again[2..]);
            finish_jobs(&mut member, &jobs[2..3]).await;
            member.leave().await;
            let mut member = come(node, &id).await;
            assert_eq!(open_jobs(&mut member, 3).await, again[3..]);
            finish_jobs(&mut member, &jobs[3..]).await;
            member.leave().await;
        }
    });
}

#[test]
fn the_id_of_a_job_that_went_to_another_member_settles_nothing() {
    on_shared(async |cluster| {
        let (node, id, topic) = (cluster.mqtt(0), fresh("d"), fresh("t"));
        let filter = format!("$share/g/{topic}");
        let mut member = come(node, &id).await;
        member.subscribe(&filter, 1).await;
        say(node, &topic, 1, 0, 3).await;
        let old = open_jobs(&mut member, 3).await;
        member.leave().await;
        let mut other = come(node, &fresh("d")).await;
        other.subscribe(&filter, 1).await;
        let taken = open_jobs(&mut other, 3).await;
        finish_jobs(&mut other, &taken).await;
        other.leave().await;
        say(node, &topic, 1, 3, 6).await;
        for _ in 0..2 {
            let mut member = come(node, &id).await;
            let new = open_jobs(&mut member, 3).await;
            assert!(new.iter().map(|job| job.0).eq(3..6), "{new:?}");
            let is_old = |id: u16| old.iter().any(|job| job.1 == id);
            assert!(!new.iter().any(|job| is_old(job.1)), "{old:?}, {new:?}");
            finish_jobs(&mut member, &old).await;
            member.leave().await;
        }
    });
}

/// Each topic has more messages than the window of a member, and nobody acknowledges during the burst.
#[test]
fn hash_topic_keeps_a_topic_at_its_member_in_a_burst() {
    const TOPICS: u64 = 6;
    const EACH: u64 = 300;
    block_on(async {
        let launch = Launch::new("topics").env("FLOTTE_SHARED__STRATEGY", "hash-topic");
        let node = launch.start();
        let mut members = Vec::new();
        for id in ["first", "second", "third"] {
            let mut member = come(node.mqtt(), id).await;
            member.subscribe("$share/g/jobs/+", 1).await;
            members.push(member);
        }
        let mut publisher = reconnect(node.mqtt(), Version::V5, connect("publisher")).await;
        let numbers_of = |topic: u64| topic * EACH..(topic + 1) * EACH;
        for topic in 0..TOPICS {
            publish_numbers(&mut publisher, &format!("jobs/{topic}"), numbers_of(topic)).await;
        }
        let mut got = vec![Vec::new(); members.len()];
        let end = tokio::time::Instant::now() + RECOVERY;
        while got.iter().map(Vec::len).sum::<usize>() < (TOPICS * EACH) as usize {
            assert!(tokio::time::Instant::now() < end, "{got:?}");
            for (member, got) in members.iter_mut().zip(&mut got) {
                got.extend(take_what_is_there(member).await);
            }
        }
        for topic in 0..TOPICS {
            let has_all = |got: &Vec<u64>| {
                let of_topic = got.iter().copied().filter(|number| number / EACH == topic);
                of_topic.eq(numbers_of(topic))
            };
            assert!(got.iter().any(has_all), "topic {topic} is split: {got:?}");
        }
    });
}

//! Members of shared subscriptions that differ: in their windows, their limits, and in what they acknowledge.

use std::net::SocketAddr;

use flotte_tests::wire::prop;
use flotte_tests::{Client, Cluster, Launch, Version, block_on, connect, fresh, props, publish};

use crate::common::{numbers, on_shared, publish_numbers, reconnect, take};
use crate::routing::durable_shares::{come, finish_jobs, open_jobs, say, take_from};
use crate::routing::shared::{RECOVERY, part, spread, take_what_is_there};

/// A member with this Receive Maximum and Maximum Packet Size. Its session lasts for `expiry_s`.
async fn limited(node: SocketAddr, window: u16, packet_bytes: u32, expiry_s: u32) -> Client {
    let limits = props()
        .u16(prop::RECEIVE_MAXIMUM, window)
        .u32(prop::MAXIMUM_PACKET_SIZE, packet_bytes)
        .u32(prop::SESSION_EXPIRY, expiry_s);
    let mut member = reconnect(node, Version::V5, connect(fresh("m")).props(limits)).await;
    member.patience = RECOVERY;
    member
}

/// The messages span more than a block of packet ids.
#[test]
fn an_open_job_takes_one_place_of_its_member() {
    on_shared(async |cluster| {
        let topic = fresh("t");
        let mut member = come(cluster.mqtt(0), &fresh("d")).await;
        member.subscribe(format!("$share/g/{topic}"), 1).await;
        let mut publisher = reconnect(cluster.mqtt(1), Version::V5, connect(fresh("p"))).await;
        publish_numbers(&mut publisher, &topic, 0..1_500).await;
        let open = open_jobs(&mut member, 1).await;
        assert!(
            numbers(&take(&mut member, 1_499).await)
                .into_iter()
                .eq(1..1_500)
        );
        finish_jobs(&mut member, &open).await;
    });
}

/// The session has more shared subscriptions than there are blocks of packet ids.
#[test]
fn open_jobs_keep_their_ids_when_other_subscriptions_end() {
    const SHARES: u64 = 30;
    block_on(async {
        let node = Launch::new("blocks").start();
        let mut member = come(node.mqtt(), "member").await;
        for share in 0..SHARES {
            member.subscribe(format!("$share/g/t{share}"), 1).await;
            say(node.mqtt(), &format!("t{share}"), 1, share, share + 1).await;
        }
        let jobs = open_jobs(&mut member, SHARES as usize).await;
        finish_jobs(&mut member, &jobs[..10]).await;
        for share in 0..10 {
            part(&mut member, &format!("$share/g/t{share}")).await;
        }
        member.leave().await;
        let mut member = come(node.mqtt(), "member").await;
        let again: Vec<_> = jobs[10..]
            .iter()
            .map(|(job, id, _)| (*job, *id, true))
            .collect();
        assert_eq!(open_jobs(&mut member, again.len()).await, again);
    });
}

#[test]
fn a_message_that_is_too_large_for_one_member_goes_to_another() {
    on_shared(async |cluster| {
        for (expiry_s, qos) in [(0, 1), (300, 1), (300, 2)] {
            let topic = fresh("t");
            let mut small = limited(cluster.mqtt(0), 9, 200, expiry_s).await;
            let mut large = limited(cluster.mqtt(1), 9, 2_000, expiry_s).await;
            for member in [&mut small, &mut large] {
                member.subscribe(format!("$share/g/{topic}"), qos).await;
            }
            let mut publisher = reconnect(cluster.mqtt(2), Version::V5, connect(fresh("p"))).await;
            for id in 1..=4 {
                let packet = publish(&topic)
                    .qos_bits(qos, id)
                    .payload(format!("{id:0500}"));
                publisher.publish(packet).await;
            }
            let mut got = take_from(std::slice::from_mut(&mut large), 4).await;
            got.sort_unstable();
            assert_eq!(got, [1, 2, 3, 4]);
        }
    });
}

/// The member's own messages fill its window, so its node holds the first two jobs back.
#[test]
fn unsent_jobs_keep_their_places_when_a_member_unsubscribes() {
    block_on(async {
        let node = Launch::new("unsent").start();
        let mut absent = come(node.mqtt(), "absent").await;
        absent.subscribe("$share/g/jobs", 1).await;
        absent.leave().await;
        let mut busy = limited(node.mqtt(), 2, 2_000, 0).await;
        busy.subscribe("own", 1).await;
        say(node.mqtt(), "own", 1, 0, 2).await;
        open_jobs(&mut busy, 2).await;
        busy.subscribe("$share/g/jobs", 1).await;
        say(node.mqtt(), "jobs", 1, 0, 6).await;
        part(&mut busy, "$share/g/jobs").await;
        let mut back = come(node.mqtt(), "absent").await;
        assert_eq!(numbers(&take(&mut back, 6).await), [0, 1, 2, 3, 4, 5]);
    });
}

#[test]
fn open_jobs_of_a_member_that_unsubscribed_outlive_its_node() {
    const FILTER: &str = "$share/g/jobs";
    block_on(async {
        let mut cluster = Cluster::start();
        let mut absent = come(cluster.mqtt(0), "absent").await;
        absent.subscribe(FILTER, 1).await;
        absent.leave().await;
        let mut leaving = come(cluster.mqtt(1), "leaving").await;
        leaving.subscribe(FILTER, 1).await;
        say(cluster.mqtt(0), "jobs", 1, 0, 4).await;
        let jobs = open_jobs(&mut leaving, 4).await;
        part(&mut leaving, FILTER).await;
        finish_jobs(&mut leaving, &jobs[..1]).await;
        // UNSUBACK does not wait for the queue's group. This SUBACK proves that the group has the leave and the PUBACK.
        leaving.subscribe(FILTER, 1).await;
        part(&mut leaving, FILTER).await;
        cluster.nodes[1].kill9();
        let mut back = come(cluster.mqtt(0), "absent").await;
        assert_eq!(numbers(&take(&mut back, 3).await), [1, 2, 3]);
    });
}

/// Nobody acknowledges during the burst. The publisher's QoS 2 messages have keys, because its session is durable.
#[test]
fn a_burst_of_one_topic_stays_with_its_member() {
    block_on(async {
        for strategy in ["hash-topic", "sticky"] {
            let launch = Launch::new("bound").env("FLOTTE_SHARED__STRATEGY", strategy);
            let node = launch.start();
            for expiry_s in [0, 300] {
                let (topic, mut members) = (fresh("t"), Vec::new());
                for _ in 0..3 {
                    let mut member = limited(node.mqtt(), 2, 2_000, expiry_s).await;
                    member.subscribe(format!("$share/g/{topic}"), 1).await;
                    members.push(member);
                }
                let mut publisher = come(node.mqtt(), &fresh("p")).await;
                publish_numbers(&mut publisher, &topic, 0..8).await;
                for id in 8..16 {
                    publisher
                        .publish(publish(&topic).qos2(id).payload(id.to_string()))
                        .await;
                }
                let mut got = vec![Vec::new(); members.len()];
                let end = tokio::time::Instant::now() + RECOVERY;
                while got.iter().map(Vec::len).sum::<usize>() < 16 {
                    assert!(tokio::time::Instant::now() < end, "{got:?}");
                    for (member, got) in members.iter_mut().zip(&mut got) {
                        got.extend(take_what_is_there(member).await);
                    }
                }
                let has_all = |got: &Vec<u64>| got.iter().copied().eq(0..16);
                assert!(got.iter().any(has_all), "{strategy}, {expiry_s}: {got:?}");
            }
        }
    });
}

#[test]
fn members_of_one_node_take_turns_at_the_qos_2_messages_of_a_durable_publisher() {
    on_shared(async |cluster| {
        let (topic, mut members) = (fresh("t"), Vec::new());
        for _ in 0..3 {
            let mut member = limited(cluster.mqtt(0), 99, 2_000, 0).await;
            member.subscribe(format!("$share/g/{topic}"), 1).await;
            members.push(member);
        }
        let mut publisher = come(cluster.mqtt(0), &fresh("p")).await;
        for id in 1..=30 {
            let packet = publish(&topic).qos2(id).payload((id - 1).to_string());
            publisher.publish(packet).await;
        }
        assert_eq!(spread(&mut members, 30).await, [10, 10, 10]);
    });
}

/// The topics are too long for the second member.
#[test]
fn a_member_that_cannot_read_a_topic_does_not_change_its_order() {
    block_on(async {
        let node = Launch::new("checks")
            .env("FLOTTE_SHARED__STRATEGY", "hash-topic")
            .start();
        let mut reader = come(node.mqtt(), "reader").await;
        let mut other = limited(node.mqtt(), 16, 200, 60).await;
        for member in [&mut reader, &mut other] {
            member.subscribe("$share/g/#", 1).await;
        }
        let mut publisher = reconnect(node.mqtt(), Version::V5, connect("p")).await;
        let mut next = 0;
        for round in 1..=6 {
            let end = 600 * round;
            publish_numbers(&mut publisher, &round.to_string().repeat(300), next..end).await;
            while next < end {
                let number = numbers(&take(&mut reader, 1).await)[0];
                assert!(number <= next, "{number} came before {next}");
                if number == next && number % 200 == 50 {
                    drop(reader);
                    reader = come(node.mqtt(), "reader").await;
                }
                next = next.max(number + 1);
            }
        }
    });
}

/// The node stays Up, because its lease is longer than the pause.
#[test]
fn a_silent_node_holds_no_job_that_its_member_cannot_read() {
    block_on(async {
        let cluster = Cluster::start_with(|launch| {
            launch
                .env("FLOTTE_SHARED__STRATEGY", "sticky")
                .down_after(8 * RECOVERY)
        });
        let mut silent = limited(cluster.mqtt(2), 16, 200, 0).await;
        let mut reader = come(cluster.mqtt(0), "reader").await;
        for member in [&mut reader, &mut silent] {
            member.subscribe("$share/g/#", 1).await;
        }
        reader.leave().await;
        let mut publisher = reconnect(cluster.mqtt(0), Version::V5, connect("p")).await;
        publisher.patience = RECOVERY;
        cluster.nodes[2].pause();
        publish_numbers(&mut publisher, &"t".repeat(300), 0..40).await;
        let mut reader = come(cluster.mqtt(0), "reader").await;
        reader.patience = 3 * RECOVERY;
        assert_eq!(numbers(&take(&mut reader, 40).await), Vec::from_iter(0..40));
        cluster.nodes[2].resume();
        silent.fence().await;
    });
}

/// The first member has no capacity, so its node never sees these jobs.
#[test]
fn a_queue_knows_to_the_byte_which_jobs_are_too_large_for_a_busy_member() {
    block_on(async {
        let node = Launch::new("sizes")
            .env("FLOTTE_SHARED__STRATEGY", "sticky")
            .start();
        let mut small = limited(node.mqtt(), 1, 200, 60).await;
        let mut other = come(node.mqtt(), "other").await;
        for member in [&mut small, &mut other] {
            member.subscribe("$share/g/t", 1).await;
        }
        let mut publisher = reconnect(node.mqtt(), Version::V5, connect("p")).await;
        // The rest of the packet has 14 bytes.
        let [fitting, large] = [186, 187].map(|bytes| "x".repeat(bytes));
        for payload in [&fitting, &fitting, &large] {
            publisher
                .publish(
                    publish("t")
                        .qos1(1)
                        .props(props().u32(prop::MESSAGE_EXPIRY, 600))
                        .payload(payload),
                )
                .await;
        }
        other.take(&large).await;
        small.take(&fitting).await;
        small.take(&fitting).await;
    });
}

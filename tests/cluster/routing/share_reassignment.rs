//! When a member of a shared subscription leaves, is offline or is full, its messages go to other members.

use std::time::{Duration, Instant};

use flotte_tests::{
    Client, Version, block_on, connect, fresh, pubcomp, publish, pubrec, pubrel, unsubscribe,
};

use crate::common::{durable, numbers, publish_numbers, take};
use crate::routing::shared::*;

/// Unacknowledged and queued messages go to another member in order, at the same node or another.
#[test]
fn unacknowledged_messages_of_a_lost_member_are_reassigned() {
    on_patient(async |cluster| {
        for (from, left, stays) in [(0, 1, 2), (1, 1, 2), (0, 1, 0), (0, 1, 1), (2, 0, 2)] {
            let topic = fresh("share");
            let filter = format!("$share/g/{topic}");
            let mut leaving = narrow(cluster, left, 5).await;
            leaving.subscribe(&filter, 1).await;
            let mut publisher = cluster.client(from, Version::V311).await;
            publish_numbers(&mut publisher, &topic, 0..20).await;
            // Two are acknowledged; five more were sent.
            assert_eq!(numbers(&take(&mut leaving, 2).await), [0, 1]);
            leaving.fence_past_messages().await;
            let mut staying = cluster.client(stays, Version::V5).await;
            staying.subscribe(&filter, 1).await;
            leaving.cut();
            let got = numbers(&take(&mut staying, 18).await);
            assert!(got.iter().copied().eq(2..20), "{got:?}");
            staying.fence().await;
        }
    });
}

/// A member that unsubscribes completes its in-flight messages. The rest go to other members.
#[test]
fn unsent_messages_are_reassigned_when_a_member_unsubscribes() {
    on_patient(async |cluster| {
        let topic = fresh("share");
        let filter = format!("$share/g/{topic}");
        let mut leaving = narrow(cluster, 1, 2).await;
        leaving.subscribe(&filter, 1).await;
        let mut publisher = cluster.client(0, Version::V5).await;
        publish_numbers(&mut publisher, &topic, 0..10).await;
        let sent = [leaving.recv_publish().await, leaving.recv_publish().await];
        let mut staying = cluster.client(2, Version::V5).await;
        staying.subscribe(&filter, 1).await;
        leaving.send(unsubscribe(9).from(&filter)).await;
        assert_eq!(leaving.recv_kind(11).await.codes(), [0]);
        let got = numbers(&take(&mut staying, 8).await);
        assert!(got.iter().copied().eq(2..10), "{got:?}");
        for message in &sent {
            leaving.acknowledge(message).await;
        }
        leaving.fence().await;
        leaving.leave().await;
        staying.fence().await;
    });
}

/// A takeover ends the member's session, so its messages go to another member.
#[test]
fn messages_are_reassigned_when_a_member_is_taken_over() {
    on_patient(async |cluster| {
        let (topic, id) = (fresh("share"), fresh("c"));
        let filter = format!("$share/g/{topic}");
        let mut first = Client::connect(cluster.mqtt(1), Version::V5, connect(&id)).await;
        first.subscribe(&filter, 1).await;
        let mut publisher = cluster.client(0, Version::V5).await;
        publish_numbers(&mut publisher, &topic, 0..5).await;
        let mut staying = cluster.client(1, Version::V5).await;
        staying.subscribe(&filter, 1).await;
        let _second = Client::connect(cluster.mqtt(2), Version::V5, connect(&id)).await;
        let got = numbers(&take(&mut staying, 5).await);
        assert!(got.iter().copied().eq(0..5), "{got:?}");
    });
}

/// A QoS 2 message that was sent is never reassigned, with or without PUBREC. Unsent messages are reassigned.
#[test]
fn qos_2_that_was_sent_goes_to_nobody_else() {
    on_patient(async |cluster| {
        for (left, stays) in [(1, 2), (1, 1), (0, 2)] {
            let topic = fresh("share");
            let filter = format!("$share/g/{topic}");
            let mut leaving = narrow(cluster, left, 2).await;
            leaving.subscribe(&filter, 2).await;
            let mut publisher = cluster.client(0, Version::V5).await;
            for number in 0..4u16 {
                let packet = publish(&topic).qos2(number + 1).payload(number.to_string());
                publisher.publish(packet).await;
            }
            let first = leaving.recv_publish().await;
            assert_eq!(numbers(&[leaving.recv_publish().await]), [1]);
            leaving.send(pubrec(first.packet_id())).await;
            leaving.recv(pubrel(first.packet_id())).await;
            let mut staying = cluster.client(stays, Version::V5).await;
            staying.subscribe(&filter, 2).await;
            leaving.cut();
            assert_eq!(numbers(&take(&mut staying, 2).await), [2, 3]);
            staying.expect_silence(Duration::from_millis(300)).await;
        }
    });
}

/// A durable member completes its QoS 2 exchange after a reconnect. No other member gets the message.
#[test]
fn a_returning_member_completes_its_qos_2_exchange() {
    on_patient(async |cluster| {
        let (topic, id) = (fresh("share"), fresh("d"));
        let filter = format!("$share/g/{topic}");
        let packet = durable(Version::V5, &id);
        let mut first = Client::connect(cluster.mqtt(1), Version::V5, packet.clone()).await;
        first.subscribe(&filter, 2).await;
        let mut publisher = cluster.client(0, Version::V5).await;
        publisher
            .publish(publish(&topic).qos2(1).payload("0"))
            .await;
        let message = first.recv_publish().await;
        first.send(pubrec(message.packet_id())).await;
        first.recv(pubrel(message.packet_id())).await;
        let mut other = cluster.client(2, Version::V5).await;
        other.subscribe(&filter, 2).await;
        first.cut();
        let mut again = Client::connect(cluster.mqtt(1), Version::V5, packet).await;
        again.recv(pubrel(message.packet_id())).await;
        again.send(pubcomp(message.packet_id())).await;
        again.fence().await;
        other.fence().await;
    });
}

/// An offline member gets messages only if no member is connected. Its unacknowledged messages go to a connected member.
#[test]
fn connected_members_are_preferred_to_offline_members() {
    on_patient(async |cluster| {
        let (topic, id) = (fresh("share"), fresh("d"));
        let filter = format!("$share/g/{topic}");
        let packet = durable(Version::V5, &id);
        let mut waiting = Client::connect(cluster.mqtt(0), Version::V5, packet.clone()).await;
        waiting.subscribe(&filter, 1).await;
        let mut publisher = cluster.client(0, Version::V5).await;
        waiting.leave().await;
        // There is no other member.
        publish_numbers(&mut publisher, &topic, 0..5).await;
        let mut waiting = Client::connect(cluster.mqtt(0), Version::V5, packet.clone()).await;
        assert_eq!(numbers(&take(&mut waiting, 5).await), [0, 1, 2, 3, 4]);
        publish_numbers(&mut publisher, &topic, 5..8).await;
        let mut other = cluster.client(2, Version::V5).await;
        other.subscribe(&filter, 1).await;
        waiting.cut();
        // The unacknowledged messages arrive first, then the new ones.
        assert_eq!(numbers(&take(&mut other, 3).await), [5, 6, 7]);
        publish_numbers(&mut publisher, &topic, 8..28).await;
        let got = numbers(&take(&mut other, 20).await);
        assert!(got.iter().copied().eq(8..28), "{got:?}");
        let mut back = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
        back.fence().await;
        let started = Instant::now();
        let mut number = 28;
        while take_what_is_there(&mut back).await.is_empty() {
            assert!(started.elapsed() < RECOVERY, "the member gets nothing");
            publish_numbers(&mut publisher, &topic, number..number + 1).await;
            number += 1;
        }
    });
}

/// A member that acknowledges nothing gets only one window of messages while another member has capacity.
#[test]
fn a_member_with_a_full_window_is_skipped() {
    on_patient(async |cluster| {
        let topic = fresh("share");
        let filter = format!("$share/g/{topic}");
        let mut stuck = narrow(cluster, 1, 3).await;
        stuck.subscribe(&filter, 1).await;
        let mut free = cluster.client(1, Version::V5).await;
        free.subscribe(&filter, 1).await;
        let mut publisher = cluster.client(0, Version::V5).await;
        publish_numbers(&mut publisher, &topic, 0..50).await;
        assert_eq!(stuck.collect_to_fence().await.len(), 3);
        assert_eq!(take_what_is_there(&mut free).await.len(), 47);
    });
}

/// A member with a full queue is skipped in favour of a member at another node, and nothing is dropped.
#[test]
fn a_member_with_a_full_queue_is_skipped_across_nodes() {
    block_on(async {
        let cluster = patient_cluster("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", "5");
        let topic = fresh("share");
        let filter = format!("$share/g/{topic}");
        let mut stuck = narrow(&cluster, 1, 1).await;
        stuck.subscribe(&filter, 1).await;
        let mut free = cluster.client(2, Version::V5).await;
        free.subscribe(&filter, 1).await;
        let mut publisher = cluster.client(0, Version::V5).await;
        let mut got = Vec::new();
        for number in 0..40 {
            publish_numbers(&mut publisher, &topic, number..number + 1).await;
            got.extend(take_what_is_there(&mut free).await);
        }
        assert_eq!(got.len(), 35, "{got:?}");
        got.extend(numbers(&take(&mut stuck, 5).await));
        got.sort_unstable();
        assert!(got.iter().copied().eq(0..40), "{got:?}");
    });
}

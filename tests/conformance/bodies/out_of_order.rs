//! Acknowledgements and resent packets that arrive out of order. This breaks the standard but is harmless, so the broker accepts
//! them and loses no message.

use flotte_tests::{Client, fresh, puback, pubcomp, publish, pubrec, pubrel};

use crate::target::Target;

/// Returns a subscriber with five messages in flight, and their packet ids.
async fn under_way(t: &Target, qos: u8) -> (Client, Vec<u16>) {
    let topic = fresh("way");
    let mut subscriber = t.subscriber(&topic, qos).await;
    let mut publisher = t.client().await;
    for id in 1..=5 {
        publisher
            .publish(publish(&topic).qos_bits(qos, id).payload("x"))
            .await;
    }
    let mut ids = Vec::new();
    for _ in 0..5 {
        ids.push(subscriber.recv_publish().await.packet_id());
    }
    (subscriber, ids)
}

pub async fn reordered_pubacks_are_accepted(t: Target) {
    let (mut subscriber, ids) = under_way(&t, 1).await;
    for id in ids.iter().rev() {
        subscriber.send(puback(*id)).await;
    }
    subscriber.fence().await;
}

pub async fn reordered_pubrecs_are_accepted(t: Target) {
    let (mut subscriber, ids) = under_way(&t, 2).await;
    for id in ids.iter().rev() {
        subscriber.send(pubrec(*id)).await;
        subscriber.recv(pubrel(*id)).await;
    }
    for id in ids {
        subscriber.send(pubcomp(id)).await;
    }
    subscriber.fence().await;
}

pub async fn reordered_pubrels_are_accepted(t: Target) {
    let topic = fresh("rel");
    let mut subscriber = t.subscriber(&topic, 0).await;
    let mut publisher = t.client().await;
    for id in 1..=5 {
        publisher
            .send(publish(&topic).qos2(id).payload(id.to_string()))
            .await;
        publisher.recv_ack(5, id).await;
    }
    for id in (1..=5).rev() {
        publisher.send(pubrel(id)).await;
        publisher.recv(pubcomp(id)).await;
    }
    for id in 1..=5 {
        subscriber.take(id.to_string()).await;
    }
    subscriber.fence().await;
}

/// Messages resent after a reconnect are acknowledged in any order. Each QoS 2 message is delivered once.
pub async fn reordered_resends_are_accepted(t: Target) {
    let (id, topic) = (fresh("d"), fresh("again"));
    let mut subscriber = t.subscriber(&topic, 2).await;
    let mut publisher = t.connect(t.durable(&id)).await;
    for number in 1..=3 {
        let packet = publish(&topic).qos2(number).payload(number.to_string());
        publisher.send(packet).await;
        publisher.recv_ack(5, number).await;
    }
    publisher.cut();
    let mut again = t.connect(t.durable(&id)).await;
    for number in (1..=3).rev() {
        let packet = publish(&topic).qos2(number).payload(number.to_string());
        again.send(packet.dup()).await;
        again.recv_ack(5, number).await;
        again.send(pubrel(number)).await;
        again.recv_ack(7, number).await;
    }
    for number in 1..=3 {
        subscriber.take(number.to_string()).await;
    }
    subscriber.fence().await;
}

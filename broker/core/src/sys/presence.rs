//! Publishes the presence events of a session group as `$SYS/presence/ID`. The group's leader does this, whatever its own
//! `sys.presence` says.

use std::sync::Arc;

use flotte_auth::shown_name;
use flotte_cluster::handle::PresenceRound;
use flotte_cluster::wire::PresenceEvent;
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ClientId, QoS};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::oneshot;

use super::client_events::level_of;
use crate::router::{AckTarget, Completion, Outgoing, topic_from};
use crate::session::flush_dirty;
use crate::state::Shared;

/// After the events of this many clients, other tasks get their turn.
const CLIENTS_PER_TURN: usize = 64;

#[derive(Serialize)]
struct Payload<'a> {
    event: &'static str,
    clientid: &'a str,
    username: Option<&'a str>,
    node: &'a str,
    epoch: u64,
    ts: u64,
    reason: Option<&'a str>,
}

/// Routes a round. Returns whether each destination has enqueued it or is gone.
pub async fn publish_presence(shared: Arc<Shared>, round: PresenceRound) -> bool {
    let (task, enqueued) = oneshot::channel();
    let completion = Completion::new(AckTarget::Task(Mutex::new(Some(task))));
    for clients in round.clients.chunks(CLIENTS_PER_TURN) {
        for events in clients {
            let Some((client, topic)) = events.first().and_then(client_and_topic) else {
                continue;
            };
            let matched = shared.router.matched(&topic, &client);
            for event in events {
                let mut message = Outgoing::from(message(event, &client, &topic));
                message.dedup_key = Some(round.key_of(event));
                shared
                    .router
                    .route_own(&message, &matched, Some(&completion));
            }
        }
        flush_dirty(shared.cluster().lease());
        if clients.len() == CLIENTS_PER_TURN {
            tokio::task::yield_now().await;
        }
    }
    completion.done();
    // The wait fails if a destination gives up its share of the completion.
    drop((completion, round));
    enqueued.await.is_ok()
}

/// Every client id that a CONNECT may have gives a topic.
fn client_and_topic(event: &PresenceEvent) -> Option<(ClientId, TopicName)> {
    let client = ClientId::try_from(event.client.clone()).ok()?;
    let topic = topic_from(format!("$SYS/presence/{}", level_of(client.as_str())).into())?;
    Some((client, topic))
}

fn message(event: &PresenceEvent, client: &ClientId, topic: &TopicName) -> Message {
    let payload = Payload {
        event: if event.reason.is_some() {
            "disconnected"
        } else {
            "connected"
        },
        clientid: client.as_str(),
        username: event.user.as_deref().map(shown_name),
        node: &event.node,
        epoch: event.epoch,
        ts: event.time_ms,
        reason: event.reason.as_deref(),
    };
    let payload = serde_json::to_vec(&payload).expect("texts and numbers can be serialized");
    Message {
        qos: QoS::AtLeastOnce,
        retain: false,
        // So the events of a client stay in one lane, and with one member of "hash-client".
        publisher: client.clone(),
        ..super::message(topic.clone(), payload.into())
    }
}

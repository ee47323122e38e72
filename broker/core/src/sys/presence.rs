//! Publishes the presence events of a session group as `$SYS/presence/ID`. The group's leader does this, whatever its own
//! `sys.presence` says.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotte_auth::shown_name;
use flotte_cluster::handle::{PresenceReceiver, PresenceRound, RoutedRound};
use flotte_cluster::wire::PresenceEvent;
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ClientId, QoS};
use futures::FutureExt;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::oneshot;

use super::client_events::level_of;
use crate::router::{AckTarget, Completion, Outgoing, Router, topic_from};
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

/// The completion of a round at each of its receivers.
#[derive(Default)]
struct Completions {
    open: BTreeMap<PresenceReceiver, Arc<Completion>>,
    routed: RoutedRound,
}

impl Completions {
    fn of(&mut self, receiver: PresenceReceiver) -> &Arc<Completion> {
        self.open.entry(receiver).or_insert_with(|| {
            let (task, enqueued) = oneshot::channel();
            // The wait fails if a destination gives up its share of the completion.
            self.routed
                .push((receiver, enqueued.map(|result| result.is_ok()).boxed()));
            Completion::new(AckTarget::Task(Mutex::new(Some(task))))
        })
    }
}

/// Routes a round.
pub async fn publish_presence(shared: Arc<Shared>, round: PresenceRound) -> RoutedRound {
    let mut completions = Completions::default();
    completions.of(round.first_receiver());
    for clients in round.clients.chunks(CLIENTS_PER_TURN) {
        for events in clients {
            route(&shared.router, &round, events, &mut completions);
        }
        flush_dirty(shared.cluster().lease());
        if clients.len() == CLIENTS_PER_TURN {
            tokio::task::yield_now().await;
        }
    }
    for completion in completions.open.into_values() {
        completion.done();
    }
    completions.routed
}

/// Routes the events of one client.
fn route(
    router: &Arc<Router>,
    round: &PresenceRound,
    events: &[PresenceEvent],
    completions: &mut Completions,
) {
    let Some((client, topic)) = events.first().and_then(client_and_topic) else {
        return;
    };
    let messages = Vec::from_iter(events.iter().map(|event| Outgoing {
        dedup_key: Some(round.key_of(event)),
        user: event.user.as_deref().map(Into::into),
        ..message(event, &client, &topic).into()
    }));
    let matched = router.matched(&topic, &client);
    if round.is_for(PresenceReceiver::Nodes) {
        messages
            .iter()
            .for_each(|message| router.show(message, &matched));
    }
    for (group, part) in matched.split() {
        let receiver = group.map_or(PresenceReceiver::Nodes, PresenceReceiver::Group);
        for message in messages.iter().filter(|_| round.is_for(receiver)) {
            router.send(message, &part, Some(completions.of(receiver)), None);
        }
    }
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

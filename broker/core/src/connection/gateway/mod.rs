//! What a connection does only for the MQTT-SN gateway: will updates, and the topic ids and the will that a durable session keeps.

mod will_update;

pub(super) use will_update::update_will;

use std::sync::Arc;

use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::{SnOpen, SnTopicId, StoreTopicId, WillOutcome};
use flotte_config::listener::Config as Listener;
use flotte_mqtt::property::Property;
use flotte_mqtt::reason::ReasonCode;
use flotte_sn::frame::{Answer, NO_WILL, TopicId};
use futures::FutureExt as _;
use metrics::counter;

use super::close::end::reason_of;
use super::handshake::admit::Admitted;
use super::requests::{self, Responder};
use super::{Client, End, will};
use crate::admission::Refusal;
use crate::notices::Cause;
use crate::session::Output;
use crate::state::Shared;

/// The answer is the same if the id cannot be stored. It then lasts as long as the connection.
pub(super) fn store_topic_id(
    client: Client<'_>,
    topic: &TopicId,
    removed: Option<u16>,
) -> Result<requests::Answer, End> {
    let (shared, client_id) = (
        Arc::clone(&client.worker.shared),
        client.session.client.clone(),
    );
    let user = client.session.client_info().ok_or(End::TakenOver)?.username;
    let command = StoreTopicId {
        client: client_id.as_bytes().clone(),
        epoch: client.epoch,
        topic: Some(SnTopicId {
            id: topic.id.into(),
            name: topic.name.as_str().into(),
            asked: topic.is_asked,
            preferred: topic.is_preferred,
        }),
        removed: removed.map_or(0, u32::from),
        limits: None,
    };
    let (id, responder) = (topic.id, Responder::to(client));
    let answer = async move {
        if let Some(why) = commit(&shared, command, user.as_deref()).await? {
            counter!("flotte_sn_topic_ids_unstored_total").increment(1);
            let cause = Cause::Unstored(why);
            shared.notices.log(cause, client_id.as_str(), || "");
        }
        let send = |output: &mut Output| {
            output.send_answer(Answer::TopicId(id));
            Ok(())
        };
        responder.respond(send).await.map(|()| Vec::new())
    };
    Ok(answer.boxed_local())
}

/// What a CONNECT of the gateway does with the will that the session has kept.
pub(super) fn kept_will(shared: &Shared, admitted: &Admitted, listener: &Listener) -> SnOpen {
    let connect = &admitted.connect;
    let is_deleted = connect.properties.user().any(|pair| pair.name == NO_WILL);
    let mountpoint = listener.mountpoint.as_ref();
    SnOpen {
        keeps_will: connect.will.is_none() && !is_deleted,
        author: if listener.acl {
            Some(will::author_of(&admitted.subject))
        } else {
            will::author_of_allowed(shared, &admitted.subject)
        },
        mountpoint: mountpoint
            .map(ToString::to_string)
            .unwrap_or_default()
            .into(),
    }
}

/// The property of CONNACK that returns a stored topic id to the gateway.
pub(super) fn property_of(stored: SnTopicId) -> Option<Property> {
    let topic = TopicId {
        id: stored.id.try_into().ok()?,
        name: stored.name.try_into().ok()?,
        is_asked: stored.asked,
        is_preferred: stored.preferred,
    };
    topic.into_property()
}

/// Returns why the id is not stored, if it is not. An error ends the connection.
async fn commit(
    shared: &Shared,
    command: StoreTopicId,
    user: Option<&str>,
) -> Result<Option<&'static str>, ReasonCode> {
    let cluster = shared.cluster();
    if cluster.feature_level() < FeatureLevel::SN_SESSIONS {
        return Ok(Some("an upgrade of the cluster is not finished"));
    }
    let group = cluster.group_of(&command.client);
    if group.is_some_and(|group| cluster.is_full_for(group)) {
        return Ok(Some("the disk is full"));
    }
    let reply = cluster.clients().store_topic_id(command, user).await;
    let reply = reply.map_err(reason_of)?;
    match reply.outcome() {
        WillOutcome::Changed | WillOutcome::NoTopic => Ok(None),
        WillOutcome::Overtaken => Err(ReasonCode::SessionTakenOver),
        WillOutcome::TooLarge => Ok(Some("the session has 64 KiB of topic names")),
        WillOutcome::Full => Ok(Some(Refusal::Storage(reply.full()).why())),
    }
}

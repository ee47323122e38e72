//! WILLTOPICUPD and WILLMSGUPD of an MQTT-SN client. The new will is checked like that of a CONNECT, and committed before the answer.

use std::sync::Arc;

use bytes::Bytes;
use flotte_auth::acl::Subject;
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::{ChangeWill, OutboxMessage, WillChange, WillOutcome};
use flotte_config::listener::Config as Listener;
use flotte_mqtt::packet;
use flotte_mqtt::property::Properties;
use flotte_mqtt::reason::ReasonCode;
use flotte_sn::frame::{Answer, WillPart, WillUpdate};
use flotte_sn::message::Code;
use futures::FutureExt as _;

use crate::activity::{Event, Kind};
use crate::admission::Refusal;
use crate::connection::close::end::reason_of;
use crate::connection::events::{label_of, why_will_is_denied};
use crate::connection::handshake::admit::Denied;
use crate::connection::requests::{self, Responder};
use crate::connection::{Client, End, access, will};
use crate::session::Output;
use crate::state::Shared;

/// A refused update: the client's return code, and the reason for its events.
struct Rejected(Code, String);

pub(in crate::connection) fn update_will(
    client: Client<'_>,
    listener: &Listener,
    update: WillUpdate,
) -> Result<requests::Answer, End> {
    let (shared, id) = (
        Arc::clone(&client.worker.shared),
        client.session.client.clone(),
    );
    let info = client.session.client_info().ok_or(End::TakenOver)?;
    let subject = client.session.subject();
    let subject = subject.unwrap_or_else(|| Subject::new(info.username, id, info.address).into());
    let (part, epoch, responder) = (update.part, client.epoch, Responder::to(client));
    let change = match part {
        WillPart::Topic if update.data.is_empty() => Ok(None),
        WillPart::Topic => {
            will_to(update, &subject, &shared, listener).map(|will| Some(WillChange::Topic(will)))
        }
        WillPart::Payload => Ok(Some(WillChange::Payload(update.data))),
    };
    let answer = async move {
        let outcome = match change {
            Ok(change) => commit(&shared, &subject, epoch, change).await?,
            Err(rejected) => Err(rejected),
        };
        let (code, event) = match outcome {
            Ok(()) => (
                Code::Accepted,
                Event::described(Kind::Will, "changed", "changed its will"),
            ),
            Err(Rejected(code, why)) => {
                let detail = format!("the will stays as it was: {why}");
                (code, Event::described(Kind::Will, "unchanged", &detail))
            }
        };
        shared.record(subject.client.as_str(), &event);
        let send = |output: &mut Output| {
            output.send_answer(Answer::Will(part, code));
            Ok(())
        };
        responder.respond(send).await.map(|()| Vec::new())
    };
    Ok(answer.boxed_local())
}

/// A will to this topic, without a payload.
fn will_to(
    update: WillUpdate,
    subject: &Subject,
    shared: &Shared,
    listener: &Listener,
) -> Result<OutboxMessage, Rejected> {
    let invalid = |reason| Rejected(Code::NotSupported, label_of(reason));
    let asked = packet::Will {
        topic: update
            .data
            .try_into()
            .map_err(|_| invalid(ReasonCode::TopicNameInvalid))?,
        payload: Bytes::new(),
        qos: update.qos,
        retain: update.retain,
        properties: Properties::new(),
    };
    let (topic, will) = will::checked(shared, listener, &asked).map_err(|denied| match denied {
        Denied::Because(reason) => invalid(reason),
        Denied::Limit(limit) => Rejected(Code::NotSupported, limit.why().into()),
    })?;
    match access::check_will(shared, subject, &topic, &asked) {
        Ok(()) => Ok(will::of_sender(shared, will, &topic, subject)),
        Err(_) => Err(Rejected(
            Code::NotSupported,
            why_will_is_denied(shared, subject, &topic, &asked),
        )),
    }
}

/// The outer error ends the connection.
async fn commit(
    shared: &Shared,
    subject: &Subject,
    epoch: u64,
    change: Option<WillChange>,
) -> Result<Result<(), Rejected>, ReasonCode> {
    let rejected = |code, why: &str| Ok(Err(Rejected(code, why.into())));
    let cluster = shared.cluster();
    if cluster.feature_level() < FeatureLevel::WILL_CHANGES {
        return rejected(
            Code::NotSupported,
            "an upgrade of the cluster is not finished",
        );
    }
    let bytes_max = shared.config.session.will_max_bytes.as_usize();
    // The group adds the topic. This check keeps hopeless payloads out of its log.
    if matches!(&change, Some(WillChange::Payload(payload)) if payload.len() > bytes_max) {
        return rejected(Code::NotSupported, Refusal::Will.why());
    }
    let group = cluster.group_of(subject.client.as_bytes());
    if group.is_some_and(|group| cluster.is_full_for(group)) && change.is_some() {
        return rejected(Code::Congestion, "the disk is full");
    }
    let command = ChangeWill {
        client: subject.client.as_bytes().clone(),
        epoch,
        change,
        bytes_max: bytes_max as u64,
        limits: None,
    };
    let reply = cluster
        .clients()
        .change_will(command, subject.username.as_deref());
    let reply = reply.await.map_err(reason_of)?;
    match reply.outcome() {
        WillOutcome::Changed => Ok(Ok(())),
        WillOutcome::Overtaken => Err(ReasonCode::SessionTakenOver),
        WillOutcome::NoTopic => rejected(Code::NotSupported, "a message needs a will topic first"),
        WillOutcome::TooLarge => rejected(Code::NotSupported, Refusal::Will.why()),
        WillOutcome::Full => rejected(Code::Congestion, Refusal::Storage(reply.full()).why()),
    }
}

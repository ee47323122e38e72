//! Renews the token of a connected client by AUTH (MQTT 5.0, section 4.12.1). Messages go on meanwhile, under the old token.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use flotte_auth::acl::{OwnRules, Subject};
use flotte_auth::{Attempt, Identity};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::{ChangeWill, OutboxMessage, WillChange, WillOutcome};
use flotte_mqtt::packet::{Auth, Packet};
use flotte_mqtt::property::Property;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{ByteStr, QoS};
use futures::FutureExt as _;

use super::close::end::reason_of;
use super::handshake::admit::Admitted;
use super::handshake::arrival::Arrival;
use super::requests::{Answer, Responder};
use super::{Client, End, access, will};
use crate::notices::Cause;
use crate::router::{qos_from, topic_from};
use crate::session::Session;
use crate::state::{ListenerInfo, Shared};

const METHOD: &str = "OAUTH2-JWT";

/// What a connection keeps of its CONNECT, if that has named [`METHOD`].
pub(super) struct Renewal {
    listener: Arc<ListenerInfo>,
    peer: SocketAddr,
    username: Option<ByteStr>,
    certificate: Option<String>,
    /// The will as the cluster has it, without its payload.
    will: RefCell<Option<OutboxMessage>>,
}

/// Tells whether a CONNECT may name this authentication method.
pub(super) fn is_offered(shared: &Shared, method: &ByteStr) -> bool {
    method.as_str() == METHOD
        && shared.auth.jwt().is_some()
        && shared.cluster().feature_level() >= FeatureLevel::WILL_CHANGES
}

impl Renewal {
    pub(super) fn new(arrival: &Arrival, admitted: &Admitted) -> Option<Rc<Self>> {
        admitted.connect.properties.auth_method()?;
        let will = admitted.will.clone().map(|will| OutboxMessage {
            payload: Bytes::new(),
            ..will
        });
        Some(Rc::new(Self {
            listener: Arc::clone(&arrival.listener),
            peer: arrival.peer,
            username: admitted.connect.username.as_ref().map(ByteStr::compact),
            certificate: arrival.certificate().as_deref().map(Into::into),
            will: RefCell::new(will),
        }))
    }

    /// Handles AUTH. The answer renews the token.
    pub(super) fn handle_auth(
        self: Rc<Self>,
        client: Client<'_>,
        auth: &Auth,
    ) -> Result<Answer, End> {
        let method = auth
            .properties
            .auth_method()
            .filter(|method| method.as_str() == METHOD);
        // [MQTT-4.12.0-7], [MQTT-4.12.1-1]
        let (Some(method), ReasonCode::ReAuthenticate) = (method, auth.reason) else {
            return Err(End::Refused(ReasonCode::ProtocolError));
        };
        // [MQTT-4.12.0-5]
        let properties = [Property::AuthMethod(method.compact())]
            .into_iter()
            .collect();
        let success = Packet::Auth(Auth {
            reason: ReasonCode::Success,
            properties,
        });
        let (shared, session) = (
            Arc::clone(&client.worker.shared),
            Arc::clone(client.session),
        );
        let (epoch, responder) = (client.epoch, Responder::to(client));
        // Copy it, so that the request does not hold the whole packet.
        let token = auth
            .properties
            .auth_data()
            .map(|data| data.to_vec())
            .unwrap_or_default();
        let answer = async move {
            // [MQTT-4.12.1-2]: an error ends the connection.
            let identity = self.verify(&shared, &session, &token).await?;
            let subject = self
                .apply(&shared, &session, identity, epoch)
                .ok_or(ReasonCode::NotAuthorized)?;
            self.judge_will(&shared, &subject, epoch).await?;
            responder
                .respond(|output| output.send(&success))
                .await
                .map(|()| Vec::new())
        };
        Ok(answer.boxed_local())
    }

    /// Logs why a token is refused.
    async fn verify(
        &self,
        shared: &Shared,
        session: &Session,
        token: &[u8],
    ) -> Result<Identity, ReasonCode> {
        let client = session.client.as_str();
        let attempt = Attempt {
            listener: &self.listener.config,
            username: self.username.as_ref().map(ByteStr::as_str),
            password: Some(token),
            certificate: self.certificate.as_deref(),
            client,
            peer: self.peer,
        };
        let user = session
            .subject()
            .and_then(|subject| subject.username.clone());
        let (fields, reason) = match shared.auth.authenticate_token(attempt).await {
            Ok(identity) if identity.username == user => return Ok(identity),
            Ok(_) => (
                ("jwt", "the token is for another user"),
                ReasonCode::NotAuthorized,
            ),
            Err(error) if error.reason() == ReasonCode::ServerUnavailable => {
                (error.log_fields(), ReasonCode::ServerBusy)
            }
            Err(error) => (error.log_fields(), ReasonCode::NotAuthorized),
        };
        shared
            .notices
            .log(Cause::Login(fields), client, || "at a renewal");
        Err(reason)
    }

    /// Gives the session the rules and the end of the new token. `None` if its user is revoked, or it has another connection.
    fn apply(
        &self,
        shared: &Shared,
        session: &Arc<Session>,
        identity: Identity,
        epoch: u64,
    ) -> Option<Arc<Subject>> {
        let rules = identity
            .rules
            .or_else(|| (!self.listener.config.acl).then(OwnRules::allowing_all));
        // A change of the user may replace the subject at the same time.
        let former = loop {
            let former = session.subject().filter(|_| session.epoch() == epoch)?;
            let mut renewed = former.with_account(former.account.clone());
            (renewed.own_rules, renewed.ends_at_ms) = (rules.clone(), identity.ends_at_ms);
            if session.replace_subject(&former, renewed) {
                break former;
            }
        };
        if former.own_rules != rules {
            shared.router.subject_changed(session);
        }
        let is_revoked = crate::users::refresh(shared, session).is_some();
        session.subject().filter(|_| !is_revoked)
    }

    /// The cluster does not have the token's rules. So it must learn whether they allow the will, or forget a forbidden one.
    async fn judge_will(
        &self,
        shared: &Shared,
        subject: &Subject,
        epoch: u64,
    ) -> Result<(), ReasonCode> {
        let former = self.will.borrow().clone();
        let judged = former.clone().and_then(|will| {
            let (topic, qos) = (
                topic_from(will.topic.clone())?,
                qos_from(will.qos).unwrap_or(QoS::AtMostOnce),
            );
            access::may_publish_will(shared, subject, &topic, qos, will.retain)
                .then(|| will::with_author(shared, will, &topic, subject))
        });
        if judged == former {
            return Ok(());
        }
        self.will.replace(judged.clone());
        let command = ChangeWill {
            client: subject.client.as_bytes().clone(),
            epoch,
            change: judged.map(WillChange::Topic),
            bytes_max: u64::MAX,
            limits: None,
        };
        let reply = shared
            .cluster()
            .clients()
            .change_will(command, subject.username.as_deref());
        match reply.await.map_err(reason_of)?.outcome() {
            WillOutcome::Changed => Ok(()),
            WillOutcome::Overtaken => Err(ReasonCode::SessionTakenOver),
            _ => Err(ReasonCode::QuotaExceeded),
        }
    }
}

//! Checks a CONNECT before it is committed: protocol rules, configured limits, authentication and ACL.

use std::sync::Arc;
use std::time::Instant;

use flotte_auth::acl::{OwnRules, Subject};
use flotte_auth::{Attempt, Identity, Proof, shown_name};
use flotte_cluster::handle::Arrived;
use flotte_cluster::sinks::LaneId;
use flotte_cluster::wire::{OutboxMessage, SnTopicId};
use flotte_mqtt::packet::Connect;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ByteStr, ClientId, Version};

use super::arrival::Arrival;
use crate::admission::Refusal;
use crate::connection::{access, renewal, will};
use crate::notices::Cause;
use crate::state::Shared;

/// A CONNECT that passed all checks, with the values that the broker chose for the connection.
pub(in crate::connection) struct Admitted {
    pub(in crate::connection) connect: Connect,
    pub(in crate::connection) client: ClientId,
    pub(super) arrived: Arrived,
    /// The broker assigned the client id.
    pub(super) assigned: bool,
    /// The disk is full, so the client may stay only as a worker.
    pub(super) is_on_trial: bool,
    pub(in crate::connection) subject: Arc<Subject>,
    pub(super) proof: Proof,
    /// As in the identity.
    pub(super) renewed_hash: Option<Arc<str>>,
    pub(in crate::connection) keep_alive_s: u16,
    pub(in crate::connection) expiry_s: u32,
    pub(in crate::connection) will: Option<OutboxMessage>,
    /// What the session has kept for a client of MQTT-SN. It is known only after the commit.
    pub(super) topic_ids: Vec<SnTopicId>,
}

/// Why a CONNECT is rejected before it is committed.
pub(in crate::connection) enum Denied {
    /// The client receives this reason code.
    Because(ReasonCode),
    /// A limit is reached.
    Limit(Refusal),
}

impl From<ReasonCode> for Denied {
    fn from(reason: ReasonCode) -> Self {
        Denied::Because(reason)
    }
}

impl From<Refusal> for Denied {
    fn from(refusal: Refusal) -> Self {
        Denied::Limit(refusal)
    }
}

impl Arrival {
    /// Checks a CONNECT against the standard and the configuration, and authenticates the client.
    pub(super) async fn admit(&self, connect: Connect) -> Result<Admitted, Denied> {
        let shared = &self.worker.shared;
        if let Some(bridging) = &self.bridging {
            return self.admit_bridge(connect, bridging);
        }
        if !self.listener.config.versions.contains(&connect.version) {
            return Err(ReasonCode::UnsupportedProtocolVersion.into());
        }
        let (mut client, assigned) = self.client_id(&connect)?;
        let mut arrived = shared.cluster().clients().arrived(client.as_bytes());
        if let Some(elsewhere) = shared.departures.reason() {
            return Err(elsewhere.into());
        }
        if let Some(method) = connect.properties.auth_method()
            && !renewal::is_offered(shared, method)
        {
            // [MQTT-4.12.0-1]
            return Err(ReasonCode::BadAuthenticationMethod.into());
        }
        let will = self.will(&connect)?;
        if !shared.cluster().lease().held() {
            return Err(ReasonCode::ServerUnavailable.into());
        }
        let mut is_on_trial = false;
        // A token may name the client only at the login.
        if !assigned || connect.clean_start {
            is_on_trial = self.check_shortage(&connect, &client).await?;
        }
        let ip = self.address().map(|address| address.ip());
        // Check before the login, so that a banned client costs no password hash.
        if shared.cluster().bans().find(&client, None, ip).is_some() {
            return Err(Refusal::Banned.into());
        }
        let identity = self.authenticate(&connect).await?;
        if let Some(of_token) = identity.client.filter(|_| assigned) {
            arrived = shared.cluster().clients().arrived(of_token.as_bytes());
            client = self.of_token.get_or_init(|| of_token).clone();
        }
        if assigned && !connect.clean_start {
            is_on_trial = self.check_shortage(&connect, &client).await?;
        }
        if shared.is_own_client(&client) || LaneId::fits(client.as_bytes()) {
            return Err(ReasonCode::ClientIdentifierNotValid.into());
        }
        let mut subject = Subject::new(identity.username, client.clone(), ip);
        let exempt = (!self.listener.config.acl).then(OwnRules::allowing_all);
        (subject.own_rules, subject.ends_at_ms) = (identity.rules.or(exempt), identity.ends_at_ms);
        subject.account = identity.account;
        let subject = Arc::new(subject);
        self.check_subject(&subject, &connect, will.as_ref().map(|(topic, _)| topic))?;
        let admitted = Admitted {
            client,
            arrived,
            assigned,
            is_on_trial,
            proof: identity.proof,
            renewed_hash: identity.renewed_hash,
            keep_alive_s: self.keep_alive_s(&connect),
            expiry_s: self.expiry_s(&connect),
            will: will.map(|(topic, will)| will::of_sender(shared, will, &topic, &subject)),
            topic_ids: Vec::new(),
            subject,
            connect,
        };
        if !admitted.takes_its_connack(shared, &self.listener.config) {
            return Err(ReasonCode::PacketTooLarge.into());
        }
        Ok(admitted)
    }

    /// Checks the bans, the rules and the flapping limit for a client that has logged in.
    fn check_subject(
        &self,
        subject: &Subject,
        connect: &Connect,
        will_topic: Option<&TopicName>,
    ) -> Result<(), Denied> {
        let shared = &self.worker.shared;
        if self.is_banned(subject) {
            return Err(Refusal::Banned.into());
        }
        access::check_connect(shared, subject)
            .inspect_err(|_| self.note_denied_connect(subject))?;
        if let (Some(topic), Some(asked)) = (will_topic, &connect.will) {
            access::check_will(shared, subject, topic, asked)
                .inspect_err(|_| self.note_denied_will(subject, topic, asked))?;
        }
        if shared.admission.flaps(subject) {
            return Err(Refusal::Flapping.into());
        }
        Ok(())
    }

    /// While memory or disk space is short, admits only a client that comes to read a backlog: that frees both. Returns
    /// whether the client is on trial as a worker.
    async fn check_shortage(&self, connect: &Connect, client: &ClientId) -> Result<bool, Denied> {
        let shared = &self.worker.shared;
        let denied = if shared.admission.is_short_of_memory() {
            Refusal::Memory.into()
        } else if shared.cluster().is_full() {
            ReasonCode::ServerUnavailable.into()
        } else {
            return Ok(false);
        };
        // The future of this rare case would make every handshake larger.
        let is_reader = !connect.clean_start
            && Box::pin(shared.cluster().clients().has_backlog(client.as_bytes())).await;
        if is_reader {
            return Ok(false);
        }
        if connect.will.is_none() && gets_trial(shared, client) {
            Ok(true)
        } else {
            Err(denied)
        }
    }

    /// Tells whether the id, user or address of an authenticated client is banned.
    pub(super) fn is_banned(&self, who: &Subject) -> bool {
        let (cluster, user) = (self.worker.shared.cluster(), who.username.as_deref());
        self.bridging.is_none() && cluster.bans().find(&who.client, user, who.ip).is_some()
    }

    async fn authenticate(&self, connect: &Connect) -> Result<Identity, ReasonCode> {
        let certificate = self.certificate();
        let attempt = Attempt {
            listener: &self.listener.config,
            username: connect.username.as_ref().map(ByteStr::as_str),
            password: connect.password.as_deref(),
            certificate: certificate.as_deref(),
            client: connect.client_id.as_str(),
            peer: self.peer,
        };
        let auth = &self.worker.shared.auth;
        let identity = if connect.properties.auth_method().is_some() {
            let password = connect
                .properties
                .auth_data()
                .map(|data| &data[..])
                .or(attempt.password);
            Box::pin(auth.authenticate_token(Attempt {
                password,
                ..attempt
            }))
            .await
        } else {
            auth.authenticate(attempt).await
        };
        identity.map_err(|error| {
            self.log(Cause::Login(error.log_fields()), || {
                let who = match attempt.username {
                    Some(name) => format!("user {}", shown_name(name)),
                    None => "no user name".to_owned(),
                };
                match error.detail() {
                    "" => who,
                    detail => format!("{who}: {detail}"),
                }
            });
            self.note_failed_login(&error, attempt.username);
            error.reason()
        })
    }

    /// How long the session outlives its connection.
    fn expiry_s(&self, connect: &Connect) -> u32 {
        let config = &self.worker.shared.config.mqtt;
        match connect.version {
            Version::V5 => {
                let asked = connect.properties.session_expiry().unwrap_or(0);
                config
                    .session_expiry_max_s
                    .map_or(asked, |max| asked.min(max))
            }
            Version::V3 | Version::V4 if connect.clean_start => 0,
            Version::V3 | Version::V4 => config.session_expiry_3x_s,
        }
    }

    fn client_id(&self, connect: &Connect) -> Result<(ClientId, bool), ReasonCode> {
        let config = &self.worker.shared.config.mqtt;
        if connect.client_id.len() > usize::from(config.max_client_id_bytes) {
            return Err(ReasonCode::ClientIdentifierNotValid);
        }
        if !connect.client_id.is_empty() {
            return Ok((ClientId::from(connect.client_id.compact()), false));
        }
        // [MQTT-3.1.3-8] of 3.1.1. MQTT 3.1 never allows an empty client id.
        let allowed = match connect.version {
            Version::V3 => false,
            Version::V4 => connect.clean_start,
            Version::V5 => true,
        };
        if !allowed || !config.allow_empty_client_id {
            return Err(ReasonCode::ClientIdentifierNotValid);
        }
        let id = format!(
            "flotte-{:016x}{:08x}",
            rand::random::<u64>(),
            rand::random::<u32>()
        );
        let id = ClientId::try_from(id).map_err(|_| ReasonCode::UnspecifiedError)?;
        Ok((id, true))
    }

    fn keep_alive_s(&self, connect: &Connect) -> u16 {
        let config = &self.worker.shared.config.mqtt;
        // Only a client of 5.0 can be told another keep alive.
        if connect.version != Version::V5 || self.listener.config.is_sn() {
            return connect.keep_alive_s;
        }
        if let Some(ours) = config.server_keep_alive_s {
            return ours;
        }
        match config.max_keep_alive_s {
            Some(max) if connect.keep_alive_s == 0 || connect.keep_alive_s > max => max,
            _ => connect.keep_alive_s,
        }
    }

    /// Validates the will and returns it with its full topic.
    pub(super) fn will(
        &self,
        connect: &Connect,
    ) -> Result<Option<(TopicName, OutboxMessage)>, Denied> {
        let checked = |asked| will::checked(&self.worker.shared, &self.listener.config, asked);
        connect.will.as_ref().map(checked).transpose()
    }
}

/// Tells whether a client without a will may come in as a worker, although a disk is full.
pub(super) fn gets_trial(shared: &Shared, client: &ClientId) -> bool {
    let admission = &shared.admission;
    let has_turn = !admission.is_short_of_memory()
        && admission
            .consumer_trials
            .lock()
            .handle_connect(client, Instant::now());
    has_turn && shared.cluster().shares().may_have_jobs()
}

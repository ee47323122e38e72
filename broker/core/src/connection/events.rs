//! Reports what happens to a client to the ring of events, to traces and to `$SYS`.

use std::borrow::Cow;
use std::net::SocketAddr;

use flotte_auth::acl::{Refusal, Rules, Subject};
use flotte_auth::{AuthError, shown_name};
use flotte_mqtt::packet::Packet;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::topic::{SubscriptionFilter, TopicName};

use super::Client;
use super::close::end::Explanation;
use super::handshake::admit::Admitted;
use super::handshake::arrival::Arrival;
use crate::activity::{
    Change, Connected, Direction, Event, Kind, NAME_BYTES_MAX, Report, What, clipped,
};
use crate::session::{Session, wall_ms};
use crate::state::Shared;

// Why a publish is refused.
pub(super) const DOLLAR_TOPIC: &str = "`mqtt.dollar_topics` does not let clients publish there";
pub(super) const NOT_TEXT: &str = "the payload is declared as UTF-8, but it is not";
pub(super) const DISK_FULL: &str =
    "the disk or the memory of a replica is full, and a durable session would get it";
pub(super) const NOT_RETAINED: &str = "`retained.max_messages`, `retained.max_bytes` or `retained.max_payload` is reached, or the memory or the disk is full";

impl Arrival {
    /// Records an accepted CONNECT, and lets the running traces watch the session.
    pub(super) fn note_connected(&self, admitted: &Admitted, session: &Session, resumed: bool) {
        let (shared, version) = (&self.worker.shared, admitted.connect.version);
        if shared.router.taps().is_tracing() {
            shared.refresh_traces(session);
        }
        let username = &admitted.subject.username;
        let user = username.as_deref().map_or("", shown_name);
        let event = Event::now(What::Connected(Connected {
            version,
            resumed,
            keep_alive_s: admitted.keep_alive_s,
            waited_ms: u16::try_from(self.began.elapsed().as_millis() + 1).unwrap_or(u16::MAX),
            user: clipped(user, NAME_BYTES_MAX),
        }));
        shared.record(admitted.client.as_str(), &event.at_address(self.address()));
        if let Some(reports) = &shared.client_events {
            reports.report(Report {
                client: admitted.client.clone(),
                username: username.clone(),
                ip: self.address().map(|address| address.ip()),
                listener_port: self.listener.port(),
                version,
                connected_at_ms: session.client_info().map_or(0, |info| info.connected_at_ms),
                change: Change::Connected {
                    keep_alive_s: admitted.keep_alive_s,
                    clean_start: admitted.connect.clean_start,
                    expiry_s: admitted.expiry_s,
                },
            });
        }
    }

    /// Records a refused CONNECT, if it or its login named a client.
    pub(super) fn note_refused(&self, reason: impl Into<Cow<'static, str>>, why: &str) {
        if !self.named().is_empty() {
            let detail = format!("the connection was refused: {why}");
            let event = Event::described(Kind::Refused, reason, &detail).at_address(self.address());
            self.worker.shared.record(self.named(), &event);
        }
    }

    /// Records a CONNECT that was refused with nothing but a reason code.
    pub(super) fn note_refused_with(&self, reason: ReasonCode) {
        let why = match reason {
            ReasonCode::ServerUnavailable => "this node cannot serve clients now",
            ReasonCode::UseAnotherServer => "this node is draining",
            ReasonCode::ServerMoved => "this node leaves the cluster",
            other => other.name(),
        };
        self.note_refused(label_of(reason), why);
    }

    /// Records a failed login. The detail of the error is made for the log, so it has no secret.
    pub(super) fn note_failed_login(&self, error: &AuthError, username: Option<&str>) {
        let who = match username.map(shown_name) {
            Some(name) => format!("of user {}", clipped(name, NAME_BYTES_MAX)),
            None => "without a user name".to_owned(),
        };
        let (method, why) = error.log_fields();
        let why = format!("the login {who} failed (method: {method}): {why}");
        match error.detail() {
            "" => self.note_refused("login", &why),
            detail => self.note_refused("login", &format!("{why}: {detail}")),
        }
    }

    /// Records that the rules do not let a client use its identifier.
    pub(super) fn note_denied_connect(&self, subject: &Subject) {
        if let Some(rules) = self.worker.shared.router.acl().rules() {
            let rule = rules.refusal_to_connect(subject);
            let why = format!("the client identifier is not allowed: {rule}");
            self.note_refused("rule", &why);
        }
    }

    /// Records that a client may not publish its will.
    pub(super) fn note_denied_will(
        &self,
        subject: &Subject,
        topic: &TopicName,
        will: &flotte_mqtt::packet::Will,
    ) {
        let why = why_will_is_denied(&self.worker.shared, subject, topic, will);
        self.note_refused("will", &why);
    }

    pub(super) fn trace(&self, direction: Direction, packet: impl FnOnce() -> Packet) {
        let taps = self.worker.shared.router.taps();
        if taps.is_tracing() {
            taps.packet(self.named(), direction, &packet());
        }
    }
}

impl Client<'_> {
    pub(super) fn note_end(&self, why: &Explanation, listener_port: u16) {
        let (shared, client) = (&self.worker.shared, &self.session.client);
        self.session.note_overflows();
        if shared.config.sys.presence {
            shared.early_connections.remove(client, self.epoch);
        }
        // After a takeover, a resumed session describes the new connection.
        let info = self.session.client_info();
        let info = info.filter(|_| self.session.epoch() == self.epoch);
        let address = info.as_ref();
        let address = address.and_then(|info| Some(SocketAddr::new(info.address?, info.port)));
        let event = Event::described(Kind::Disconnected, why.reason, &why.text).at_address(address);
        shared.record(client.as_str(), &event);
        if let Some(reports) = &shared.client_events {
            reports.report(Report {
                client: client.clone(),
                connected_at_ms: info.as_ref().map_or(0, |info| info.connected_at_ms),
                username: info.and_then(|info| info.username),
                ip: address.map(|address| address.ip()),
                listener_port,
                version: self.version,
                change: Change::Disconnected {
                    reason: why.emqx_reason,
                    at_ms: wall_ms(),
                },
            });
        }
    }

    /// Records an event of this client that has a label and a sentence.
    pub(super) fn note(&self, kind: Kind, reason: impl Into<Cow<'static, str>>, detail: &str) {
        let event = Event::described(kind, reason, detail);
        let client = self.session.client.as_str();
        self.worker.shared.record(client, &event);
    }

    pub(super) fn note_subscribed(&self, filter: &SubscriptionFilter, qos: u8) {
        let event = match filter.share {
            None => Event::subscribed(filter.filter.as_str(), qos),
            Some(_) => Event::subscribed(&filter.to_string(), qos),
        };
        let client = self.session.client.as_str();
        self.worker.shared.record(client, &event);
    }

    pub(super) fn note_unsubscribed(&self, filter: &SubscriptionFilter) {
        let filter = clipped(&filter.to_string(), NAME_BYTES_MAX);
        let detail = format!("unsubscribed from {filter}");
        self.note(Kind::Unsubscribed, "", &detail);
    }

    pub(super) fn note_refused_filter(
        &self,
        filter: &SubscriptionFilter,
        reason: impl Into<Cow<'static, str>>,
        why: &str,
    ) {
        let filter = clipped(&filter.to_string(), NAME_BYTES_MAX);
        let detail = format!("the subscription to {filter} was refused: {why}");
        self.note(Kind::SubscribeRefused, reason, &detail);
    }

    /// Adds a refused publish to the sums of the session. `why` must not lock the session's output.
    pub(super) fn note_refused_publish(
        &self,
        topic: &TopicName,
        reason: &'static str,
        why: impl Fn() -> String,
    ) {
        let mut output = self.session.output().lock();

        output
            .notes()
            .refused(Kind::PublishRefused, reason, topic, why);
    }

    /// Names the rule that refused a request of this client.
    pub(super) fn rule(&self, refusal: impl FnOnce(&Rules, &Subject) -> Refusal) -> String {
        let rules = self.worker.shared.router.acl().rules();
        let known = rules.zip(self.session.subject());
        let refusal = known.map(|(rules, subject)| refusal(&rules, &subject));
        refusal.unwrap_or(Refusal::Default).to_string()
    }

    #[inline]
    pub(super) fn trace(&self, direction: Direction, packet: &Packet) {
        let taps = self.worker.shared.router.taps();
        taps.packet(self.session.client.as_str(), direction, packet);
    }
}

/// Says which rule does not allow a will.
pub(super) fn why_will_is_denied(
    shared: &Shared,
    subject: &Subject,
    topic: &TopicName,
    will: &flotte_mqtt::packet::Will,
) -> String {
    let rules = shared.router.acl().rules();
    let denies = |rules: &&Rules| !rules.may_publish(subject, topic, will.qos, will.retain);
    let why = match rules.as_deref().filter(denies) {
        Some(rules) => rules
            .refusal_to_publish(subject, topic, will.qos, will.retain)
            .to_string(),
        None => DOLLAR_TOPIC.to_owned(),
    };
    let topic = clipped(topic.as_str(), NAME_BYTES_MAX);
    format!("the will to {topic} is not allowed: {why}")
}

/// A reason code as a label, such as `server_unavailable`.
pub(super) fn label_of(reason: ReasonCode) -> String {
    reason.name().to_ascii_lowercase().replace(' ', "_")
}

//! ACL checks for a client's CONNECT, publishes, subscriptions and will. Without ACL rules, each check costs one branch.

use std::sync::Arc;

use flotte_auth::Proof;
use flotte_auth::acl::{Granted, Refusal, Rights, Rules, Subject};
use flotte_config::mqtt::AclRefused;
use flotte_mqtt::packet::{Publish, Will};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::Ticket;
use flotte_mqtt::topic::{SubscriptionFilter, TopicName};
use flotte_mqtt::{QoS, Version};
use metrics::counter;

use super::{Client, End};
use crate::notices::Cause;
use crate::session::{Session, Signal, Wake, wall_ms};
use crate::state::Shared;

/// An allowed subscription. If rules grant its whole filter, this holds the subject and their generation.
pub(super) struct Grant(Option<(Arc<Subject>, u32)>);

impl Grant {
    /// The value for [`Session::note_grant`]. Call it under the lock of the subscriptions: a later change of the user then sees
    /// the subscription.
    pub(super) fn generation(self) -> u32 {
        self.0
            .filter(|(subject, _)| !subject.is_replaced())
            .map_or(0, |(_, generation)| generation)
    }
}

/// Tells whether the ACL, which is on, allows this publish. `rights` caches the decisions for the connection.
pub(super) fn may_publish(
    client: Client<'_>,
    rights: &mut Option<Box<Rights>>,
    publish: &Publish,
    topic: &TopicName,
) -> bool {
    let acl = client.worker.shared.router.acl();
    let rights = match rights {
        Some(rights) => {
            if rights.subject().is_replaced()
                && let Some(subject) = client.session.subject()
            {
                **rights = Rights::new(subject);
            }
            rights
        }
        none => {
            // A session always has a subject while the ACL is on.
            let Some(subject) = client.session.subject() else {
                return false;
            };
            none.insert(Box::new(Rights::new(subject)))
        }
    };
    let allowed = rights.may_publish(acl, topic, publish.qos, publish.retain);
    if !allowed {
        let why = |rules: &Rules, subject: &Subject| {
            rules.refusal_to_publish(subject, topic, publish.qos, publish.retain)
        };
        log_denied(client, "publish", topic.as_str(), why);
        client.note_refused_publish(topic, "rule", || client.rule(why));
    }
    allowed
}

/// The time until the client's login expires, if it does.
pub(super) fn login_left_ms(session: &Session, rights: &Rights) -> Option<u64> {
    let ends_at_ms = if rights.subject().is_replaced() {
        session.subject()?.ends_at_ms
    } else {
        rights.subject().ends_at_ms
    };
    Some(ends_at_ms?.saturating_sub(wall_ms()))
}

fn log_denied(
    client: Client<'_>,
    action: &'static str,
    topic: &str,
    why: impl FnOnce(&Rules, &Subject) -> Refusal,
) {
    let shared = &client.worker.shared;
    let (rules, subject) = (shared.router.acl().rules(), client.session.subject());
    let (Some(rules), Some(subject)) = (rules, subject) else {
        return;
    };
    shared
        .notices
        .log(Cause::Rules(action), client.session.client.as_str(), || {
            format!("{topic}: {}", why(&rules, &subject))
        });
}

/// Rejects a publish that the client is not authorized to send.
pub(super) fn refuse_publish(client: Client<'_>, ticket: Option<Ticket>) -> Result<(), End> {
    counter!("flotte_acl_denied_total", "action" => "publish").increment(1);
    let reason = match (client.version, client.worker.shared.config.mqtt.acl_refused) {
        (Version::V5, _) => ReasonCode::NotAuthorized,
        // [MQTT-3.3.5-2] of 3.1.1: there is no negative acknowledgement, so acknowledge normally or disconnect.
        (_, AclRefused::Drop) => ReasonCode::Success,
        (_, AclRefused::Disconnect) => return Err(End::Refused(ReasonCode::NotAuthorized)),
    };
    client.complete(ticket, reason);
    Ok(())
}

/// Checks a subscription against the ACL. Returns `None` if the rules deny it.
pub(super) fn grant(client: Client<'_>, filter: &SubscriptionFilter, qos: QoS) -> Option<Grant> {
    let Some(rules) = client.worker.shared.router.acl().rules() else {
        return Some(Grant(None));
    };
    let subject = client.session.subject();
    let granted = subject
        .as_ref()
        .and_then(|subject| rules.granted(subject, &filter.filter, qos));
    match granted {
        Some(Granted::Whole) => Some(Grant(subject.zip(Some(rules.generation())))),
        Some(Granted::Partly) => Some(Grant(None)),
        None => {
            let why = |rules: &Rules, subject: &Subject| {
                rules.refusal_to_subscribe(subject, &filter.filter, qos)
            };
            log_denied(client, "subscribe", &filter.to_string(), why);
            client.note_refused_filter(filter, "rule", &client.rule(why));
            counter!("flotte_acl_denied_total", "action" => "subscribe").increment(1);
            None
        }
    }
}

/// Makes the connecting client the ACL subject of the session.
pub(super) fn attach(
    shared: &Shared,
    session: &Arc<Session>,
    subject: &Arc<Subject>,
    proof: Proof,
    signal: &Signal,
) {
    let has_users = shared.auth.has_cluster_users();
    if has_users {
        // A session that this node has kept may have had another user.
        shared.user_sessions.remove(session);
    }
    shared.router.set_subject(session, Arc::clone(subject));
    if has_users {
        shared.user_sessions.insert(session);
        crate::users::refresh(shared, session);
    }
    let rules = shared.router.acl().rules();
    let may_connect = rules.is_none_or(|rules| rules.may_connect(subject));
    if !may_connect || !shared.auth.user_exists(subject.username.as_deref(), proof) {
        // Users or rules changed after the client was admitted, and the reload may have missed this connection.
        signal.raise(Wake::UNAUTHORIZED);
    }
}

/// Checks that the ACL allows an authenticated client to use its client id.
pub(super) fn check_connect(shared: &Shared, subject: &Subject) -> Result<(), ReasonCode> {
    let Some(rules) = shared.router.acl().rules() else {
        return Ok(());
    };
    if rules.may_connect(subject) {
        return Ok(());
    }
    counter!("flotte_acl_denied_total", "action" => "connect").increment(1);
    let client = subject.client.as_str();
    shared.notices.log(Cause::Rules("connect"), client, || {
        let user = subject.username.as_deref().unwrap_or_default();
        format!("user {user}: {}", rules.refusal_to_connect(subject))
    });
    Err(ReasonCode::NotAuthorized)
}

/// Checks that an authenticated client may publish its will to `topic`.
pub(super) fn check_will(
    shared: &Shared,
    subject: &Subject,
    topic: &TopicName,
    will: &Will,
) -> Result<(), ReasonCode> {
    // Check the topic without the mountpoint, because the mountpoint hides a leading `$`.
    let asked = TopicName::parse(will.topic.clone()).map_err(|_| ReasonCode::TopicNameInvalid)?;
    if shared.refuses_topic(subject.client.as_str(), &asked) {
        counter!("flotte_acl_denied_total", "action" => "will").increment(1);
        return Err(ReasonCode::NotAuthorized);
    }
    match may_publish_will(shared, subject, topic, will.qos, will.retain) {
        true => Ok(()),
        false => Err(ReasonCode::NotAuthorized),
    }
}

/// Whether the rules allow this will. Checked at CONNECT and again on publishing, because the rules may have changed.
pub fn may_publish_will(
    shared: &Shared,
    subject: &Subject,
    topic: &TopicName,
    qos: QoS,
    retain: bool,
) -> bool {
    let Some(rules) = shared.router.acl().rules() else {
        return true;
    };
    if rules.may_publish(subject, topic, qos, retain) {
        return true;
    }
    counter!("flotte_acl_denied_total", "action" => "will").increment(1);
    let client = subject.client.as_str();
    shared.notices.log(Cause::Rules("will"), client, || {
        let why: Refusal = rules.refusal_to_publish(subject, topic, qos, retain);
        format!("{}: {why}", topic.as_str())
    });
    false
}

//! What rules mean for deliveries. A session whose subscriptions are all granted wholly, under the rules in force, needs no
//! look; for the others each topic is judged when its targets are found, and publishers remember those.

use std::sync::Arc;

use flotte_mqtt::QoS;
use flotte_mqtt::session::Delivery;
use flotte_mqtt::topic::{SubscriptionFilter, TopicName};
use metrics::counter;

use super::Router;
use super::subscriptions::Target;
use crate::auth::acl::{Acl, Refusal, Rules, Subject};
use crate::notices::{Cause, Notices};
use crate::session::{Kept, Session};

impl Router {
    /// The rules.
    pub fn acl(&self) -> &Acl {
        &self.acl
    }

    /// Other rules are in force: what was matched under the former ones is forgotten, and every session is judged again, with
    /// what waits in it. Until that is done its deliveries are judged one by one.
    pub fn rules_changed(self: &Arc<Self>, sessions: &[Arc<Session>]) {
        self.epochs.touch_all();
        if let Some(rules) = self.acl.rules() {
            for session in sessions {
                session.judge_again(&rules);
                session.kept().into_iter().for_each(Kept::judge_waiting);
                let left = self.withdraw_denied(session, &rules);
                // Whoever gave messages back is given no more before it joins again.
                self.join_shares(session, &left);
            }
        }
    }

    /// A session goes on, for someone that rules may see otherwise than whoever had it before. Before it has its connection:
    /// what was sent to the one before is judged, too.
    pub fn set_subject(self: &Arc<Self>, session: &Session, subject: Arc<Subject>) {
        let Some(rules) = self.acl.rules() else {
            return;
        };
        let (former, judged) = session.set_subject(Arc::clone(&subject), rules.generation());
        let is_other = former.as_ref().is_some_and(|former| *former != subject);
        if !is_other && judged == rules.generation() {
            return;
        }
        if is_other {
            // Its former connection may still be there: what that was sent is not for this one either.
            session.output().lock().disconnect();
            session.judge_again(&rules);
            for (filter, _) in session.subscriptions().lock().iter() {
                self.epochs.touch(&filter.filter);
            }
        }
        self.withdraw_denied(session, &rules);
    }

    /// Drops what is held for a client that may not have it. Whether its subscriptions are granted says nothing of that: it may have
    /// come by one that is there no more. Returns the shared subscriptions to which messages went back.
    fn withdraw_denied(
        self: &Arc<Self>,
        session: &Session,
        rules: &Rules,
    ) -> Vec<SubscriptionFilter> {
        let subject = session.subject();
        let is_denied = |copy: &Delivery| {
            // Rules are about the QoS of a subscription, and that of a copy may be lower.
            let topic = &copy.message.topic;
            let received = |subject| rules.received_qos(subject, topic, QoS::ExactlyOnce);
            subject.as_deref().and_then(received).is_none()
        };
        let mut output = session.output().lock();
        if output.counts() == (0, 0) {
            return Vec::new();
        }
        let shared = output.withdraw(is_denied);
        drop(output);
        let shares = shared.iter().filter_map(|copy| copy.share.as_ref());
        let mut left: Vec<_> = shares.map(|share| share.filter().clone()).collect();
        left.dedup();
        self.redeliver(shared, None);
        left
    }

    /// Takes out whoever may not get this topic.
    pub(super) fn keep_allowed(&self, topic: &TopicName, targets: &mut Vec<Target>) {
        if let Some(rules) = self.acl.rules() {
            targets.retain_mut(|target| keeps((&rules, &self.notices), topic, target));
        }
    }
}

/// Lowers the QoS of a target to what is allowed. False = nothing is.
fn keeps(judges: (&Rules, &Notices), topic: &TopicName, target: &mut Target) -> bool {
    match allowed_qos(judges, topic, &target.session, target.qos) {
        // Its QoS 1 and 2 come by its group, and are lowered when they are sent. Lowered to 0 here, they would come twice.
        Some(_) if target.session.kept().is_some() => true,
        Some(qos) => {
            target.qos = qos;
            true
        }
        None => false,
    }
}

/// The highest QoS at which a session may get a topic; none where it may not, which is counted and told of.
pub(super) fn allowed_qos(
    (rules, notices): (&Rules, &Notices),
    topic: &TopicName,
    session: &Session,
    max: QoS,
) -> Option<QoS> {
    if session.is_granted_under(rules) {
        return Some(max);
    }
    let subject = session.subject();
    let subject = subject.as_deref();
    let allowed = subject.and_then(|subject| rules.received_qos(subject, topic, max));
    if allowed.is_none() {
        // Of those that a publisher remembers, the first.
        counter!("flotte_acl_denied_total", "action" => "deliver").increment(1);
        notices.tell_later(Cause::Rules("deliver"), session.client.as_str(), || {
            let why = subject.map(|subject| rules.refusal_to_receive(subject, topic));
            format!("{}: {}", topic.as_str(), why.unwrap_or(Refusal::Default))
        });
    }
    allowed
}

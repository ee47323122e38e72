//! ACL checks for deliveries. A session needs no check if the current rules fully grant all its subscriptions. For other sessions
//! each topic is checked when it is matched, and publishers cache the result.

use std::sync::Arc;

use flotte_auth::acl::{Acl, Refusal, Rules, Subject};
use flotte_mqtt::QoS;
use flotte_mqtt::session::Delivery;
use flotte_mqtt::topic::TopicName;
use metrics::counter;

use super::subscriptions::Target;
use super::{Outgoing, Router};
use crate::activity::Kind;
use crate::notices::{Cause, Notices};
use crate::session::{Durable, Session};

impl Router {
    /// The access control rules.
    pub fn acl(&self) -> &Acl {
        &self.acl
    }

    /// Applies new ACL rules: invalidates cached matches, then rechecks every session and its queued messages. Until a session is
    /// rechecked, its deliveries are checked one by one.
    pub fn rules_changed(self: &Arc<Self>, sessions: &[Arc<Session>]) {
        self.epochs.touch_all();
        if let Some(rules) = self.acl.rules() {
            for session in sessions {
                session.reauthorize(&rules);
                self.recheck_queues(session, &rules);
            }
        }
    }

    /// Like [`Router::rules_changed`], for one session whose user has other rights now.
    pub fn subject_changed(self: &Arc<Self>, session: &Arc<Session>) {
        if let Some(rules) = self.acl.rules() {
            self.recheck_subscriptions(session, &rules);
            self.recheck_queues(session, &rules);
        }
    }

    fn recheck_subscriptions(&self, session: &Session, rules: &Rules) {
        session.reauthorize(rules);
        for (filter, _) in session.subscriptions().lock().iter() {
            self.epochs.touch(&filter.filter);
        }
    }

    fn recheck_queues(self: &Arc<Self>, session: &Arc<Session>, rules: &Rules) {
        session
            .stored()
            .into_iter()
            .for_each(Durable::recheck_queue);
        self.withdraw_denied(session, rules);
        // A member joins again, so that the queue gives it messages after a return, and learns of its new rights.
        self.join_shares(session, &session.shares());
    }

    /// Sets the ACL subject of a session, which may differ from the previous subject. Call this before the output is connected,
    /// so that messages in flight to the previous connection are checked too.
    pub fn set_subject(self: &Arc<Self>, session: &Session, subject: Arc<Subject>) {
        let Some(rules) = self.acl.rules() else {
            return;
        };
        let (previous, checked) = session.set_subject(Arc::clone(&subject), rules.generation());
        let is_other = previous.as_ref().is_some_and(|old| *old != subject);
        if !is_other && checked == rules.generation() {
            return;
        }
        if is_other {
            // The previous connection may still be open. Detach it, so that its in-flight messages are checked too.
            session.output().lock().disconnect();
            self.recheck_subscriptions(session, &rules);
        }
        self.withdraw_denied(session, &rules);
    }

    /// Drops the queued messages that the client may not receive. Each message is checked, because it may come from a
    /// subscription that no longer exists.
    fn withdraw_denied(self: &Arc<Self>, session: &Session, rules: &Rules) {
        let subject = session.subject();
        let is_denied = |copy: &Delivery| {
            // Rules limit the QoS of a subscription, and a copy may have a lower QoS. So accept a rule for any QoS.
            let topic = &copy.message.topic;
            let received = |subject| rules.received_qos(subject, topic, QoS::ExactlyOnce);
            subject.as_deref().and_then(received).is_none()
        };
        let mut output = session.output().lock();
        if output.counts() == (0, 0) {
            return;
        }
        let jobs = output.detach_jobs();
        let shared = output.withdraw(|copy| {
            is_denied(copy) && !jobs.as_ref().is_some_and(|jobs| jobs.has_taken(copy))
        });
        if let Some(jobs) = jobs {
            output.attach_jobs(jobs);
        }
        drop(output);
        self.redeliver(shared, None);
    }

    /// Removes the targets that may not receive this topic, and returns their number.
    pub(super) fn keep_allowed(&self, topic: &TopicName, targets: &mut Vec<Target>) -> usize {
        let all = targets.len();
        if let Some(rules) = self.acl.rules() {
            targets.retain_mut(|target| self.keeps(&rules, topic, target));
        }
        all - targets.len()
    }

    /// Lowers a target's QoS to the allowed maximum. Returns `false` if the topic is denied.
    fn keeps(&self, rules: &Rules, topic: &TopicName, target: &mut Target) -> bool {
        let session = &target.session;
        let allowed = allowed_qos(rules, &self.notices, topic, session, target.qos);
        match allowed {
            // A durable session gets QoS 1 and 2 from its group, lowered on sending. Lowering to 0 here would deliver twice.
            Some(_) if session.is_durable() => {}
            Some(qos) => target.qos = qos,
            None if self.records_events => {
                let why = || refusal(rules, topic, session).to_string();
                session.output().lock().notes().denied(topic, why);
            }
            None => {}
        }
        allowed.is_some()
    }

    /// Shows the traces which sessions may not receive a message. `denied` is their number. A cached match does not hold these
    /// sessions, so the topic is matched again.
    #[inline]
    pub(super) fn trace_denied(&self, message: &Outgoing, denied: usize) {
        if denied == 0 || !self.taps.is_tracing() {
            return;
        }
        let (topic, publisher) = (&message.topic, &message.publisher);
        let Some(rules) = self.acl.rules() else {
            return;
        };
        let targets = self.subscriptions.read().targets(topic.as_str(), publisher);
        for Target { session, qos, .. } in &targets {
            if received_qos(&rules, topic, session, *qos).is_none()
                && let Some(notes) = session.output().lock().traced()
            {
                let why = || refusal(&rules, topic, session).to_string();
                notes.trace_refusal(Kind::DeliveryRefused, "rule", topic, why);
            }
        }
    }
}

/// Returns the highest QoS at which a session may receive a topic. A denial returns `None`, and is counted and logged.
pub(super) fn allowed_qos(
    rules: &Rules,
    notices: &Notices,
    topic: &TopicName,
    session: &Session,
    max: QoS,
) -> Option<QoS> {
    let allowed = received_qos(rules, topic, session, max);
    if allowed.is_none() {
        // While a publisher caches the match, only its first message is counted.
        counter!("flotte_acl_denied_total", "action" => "deliver").increment(1);
        notices.log_later(Cause::Rules("deliver"), session.client.as_str(), || {
            format!("{}: {}", topic.as_str(), refusal(rules, topic, session))
        });
    }
    allowed
}

fn received_qos(rules: &Rules, topic: &TopicName, session: &Session, max: QoS) -> Option<QoS> {
    if session.is_granted_under(rules) {
        return Some(max);
    }
    let subject = session.subject()?;
    rules.received_qos(&subject, topic, max)
}

/// Names the rule that keeps a topic from a session.
fn refusal(rules: &Rules, topic: &TopicName, session: &Session) -> Refusal {
    let subject = session.subject();
    subject.map_or(Refusal::Default, |who| {
        rules.refusal_to_receive(&who, topic)
    })
}

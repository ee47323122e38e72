//! The ACL state of a session: its subject, and whether its deliveries need checks. Used only while there are ACL rules.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotte_auth::acl::{Granted, Rules, Subject};

use super::{Session, SubscriptionSet};

impl Session {
    /// Sets the ACL subject, which outlives the connection. `checked` is the generation of the rules that check the queued
    /// messages. Returns the previous subject and generation.
    pub fn set_subject(&self, subject: Arc<Subject>, checked: u32) -> (Option<Arc<Subject>>, u32) {
        let mut attachment = self.attachment.lock();
        let rare = attachment.rare.get_or_insert_default();
        let checked = std::mem::replace(&mut rare.checked, checked);
        (rare.subject.replace(subject), checked)
    }

    /// Gives the connection other rights, unless the subject is no longer `former`.
    pub fn replace_subject(&self, former: &Arc<Subject>, new: Subject) -> bool {
        let mut attachment = self.attachment.lock();
        let current = attachment
            .rare
            .as_mut()
            .and_then(|rare| rare.subject.as_mut());
        let Some(current) = current.filter(|current| Arc::ptr_eq(current, former)) else {
            return false;
        };
        former.mark_replaced();
        *current = Arc::new(new);
        true
    }

    /// Tells whether the client's user was disabled or removed after its login.
    pub fn is_revoked(&self) -> bool {
        self.subject().is_some_and(|subject| subject.is_revoked())
    }

    pub fn subject(&self) -> Option<Arc<Subject>> {
        let attachment = self.attachment.lock();
        attachment.rare.as_ref()?.subject.clone()
    }

    /// Tells whether these rules fully grant all subscriptions of the session.
    pub fn is_granted_under(&self, rules: &Rules) -> bool {
        self.granted.load(Ordering::Acquire) == rules.generation()
    }

    /// Call before adding a subscription to `subscriptions`. `under` is the generation of the rules that fully grant it, or 0 if
    /// it is only partly granted.
    pub fn note_grant(&self, subscriptions: &SubscriptionSet, under: u32) {
        if subscriptions.is_empty() {
            self.granted.store(under, Ordering::Release);
        } else if self.granted.load(Ordering::Acquire) != under {
            // Some subscriptions were granted by other rules, or only partly.
            self.granted.store(0, Ordering::Release);
        }
    }

    /// Rechecks all subscriptions against these rules.
    pub fn reauthorize(&self, rules: &Rules) {
        let subject = self.subject();
        // Hold the lock, so that no subscription checked against other rules is added meanwhile.
        let subscriptions = self.subscriptions.lock();
        let all = subscriptions.iter().all(|(filter, options)| {
            let granted = subject
                .as_ref()
                .and_then(|subject| rules.granted(subject, &filter.filter, options.qos));
            granted == Some(Granted::Whole)
        });
        let is_current = subject.is_none_or(|subject| !subject.is_replaced());
        let under = if all && is_current {
            rules.generation()
        } else {
            0
        };
        self.granted.store(under, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use flotte_auth::acl::Acl;
    use flotte_config::acl::Config;
    use flotte_mqtt::QoS;
    use flotte_mqtt::packet::SubscribeOptions;

    use super::*;
    use crate::session::Limits;

    fn session() -> Session {
        let limits = Limits::default();
        let session = Session::new("c".try_into().unwrap(), &limits);
        let subject = Subject::new(None, "c".try_into().unwrap(), None);
        session.set_subject(Arc::new(subject), 0);
        session
    }

    fn subscribe(session: &Session, filter: &str, under: u32) {
        let mut subscriptions = session.subscriptions().lock();
        session.note_grant(&subscriptions, under);
        let options = SubscribeOptions::with_qos(QoS::AtMostOnce);
        subscriptions.insert(&filter.try_into().unwrap(), options);
    }

    #[test]
    fn deliveries_are_checked_unless_current_rules_fully_allow_every_subscription() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("acl.toml");
        let write = |denied: &str| {
            let text = format!(
                "[[rule]]\neffect = \"deny\"\ntopics = [\"{denied}\"]\n[[rule]]\neffect = \"allow\"\n"
            );
            std::fs::write(&path, text).unwrap();
        };
        write("x");
        let config = Config {
            file: Some(path.clone()),
            ..Default::default()
        };
        let acl = Acl::new(&config).unwrap();
        let first = acl.rules().unwrap();
        let session = session();
        assert!(!session.is_granted_under(&first), "not checked yet");
        subscribe(&session, "a/#", first.generation());
        subscribe(&session, "b/#", first.generation());
        assert!(session.is_granted_under(&first));

        acl.replace(acl.read_again().unwrap().unwrap());
        let second = acl.rules().unwrap();
        assert!(!session.is_granted_under(&second), "other rules");
        session.reauthorize(&second);
        assert!(session.is_granted_under(&second));
        subscribe(&session, "c/#", first.generation());
        assert!(
            !session.is_granted_under(&second),
            "checked against outdated rules"
        );
        session.reauthorize(&second);
        subscribe(&session, "+", 0);
        assert!(!session.is_granted_under(&second), "in part");
        session.reauthorize(&second);
        assert!(!session.is_granted_under(&second), "still in part");

        write("y");
        acl.replace(acl.read_again().unwrap().unwrap());
        session.reauthorize(&acl.rules().unwrap());
        assert!(!session.is_granted_under(&acl.rules().unwrap()));
    }
}

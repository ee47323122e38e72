//! The client that a check is about: its names, and what it brought from its login.

use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotte_mqtt::ClientId;

use super::account::Account;
use super::own_rules::OwnRules;
use super::rule::Rule;
use super::who::Names;

/// A client, as rules see it. Its rights never change: a new subject replaces it.
#[derive(Debug)]
pub struct Subject {
    names: Names,
    /// The rules from the client's token or from the HTTP service. They come before those of the file.
    pub own_rules: Option<OwnRules>,
    /// When the login expires, in ms since the Unix epoch.
    pub ends_at_ms: Option<u64>,
    /// Set if the cluster stores the user.
    pub account: Option<Arc<Account>>,
    is_replaced: AtomicBool,
    is_revoked: AtomicBool,
}

impl Subject {
    /// A client without own rules, whose login does not expire.
    pub fn new(username: Option<Arc<str>>, client: ClientId, ip: Option<IpAddr>) -> Self {
        Self {
            names: Names::new(username, client, ip),
            own_rules: None,
            ends_at_ms: None,
            account: None,
            is_replaced: AtomicBool::new(false),
            is_revoked: AtomicBool::new(false),
        }
    }

    /// The same login with another state of its user.
    pub fn with_account(&self, account: Option<Arc<Account>>) -> Self {
        Self {
            own_rules: self.own_rules.clone(),
            ends_at_ms: self.ends_at_ms,
            account,
            ..Self::new(self.username.clone(), self.client.clone(), self.ip)
        }
    }

    /// The rules from the login, and then those of the user and its roles.
    pub(super) fn rules(&self) -> impl Iterator<Item = &Rule> {
        let own = self.own_rules.as_ref().map_or(&[][..], OwnRules::as_slice);
        own.iter()
            .chain(self.account.iter().flat_map(|account| account.rules()))
    }

    /// Whether the client's own rules keep `acl.default` from allowing anything.
    pub fn denies_by_default(&self) -> bool {
        self.own_rules
            .as_ref()
            .is_some_and(|own| !own.keeps_default)
    }

    /// The epoch of the account, or 0 without one.
    pub fn user_epoch(&self) -> u64 {
        self.account.as_ref().map_or(0, |account| account.epoch)
    }

    /// Whether the session has a newer subject, so that decisions for this one must not be cached.
    #[inline]
    pub fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Acquire)
    }

    pub fn mark_replaced(&self) {
        self.is_replaced.store(true, Ordering::Release);
    }

    /// Whether the user was disabled or removed after the login.
    pub fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Acquire)
    }

    pub fn mark_revoked(&self) {
        self.is_revoked.store(true, Ordering::Release);
    }
}

impl PartialEq for Subject {
    fn eq(&self, other: &Self) -> bool {
        self.names == other.names
            && self.own_rules == other.own_rules
            && self.ends_at_ms == other.ends_at_ms
            && self.account == other.account
    }
}

impl Deref for Subject {
    type Target = Names;

    fn deref(&self) -> &Names {
        &self.names
    }
}

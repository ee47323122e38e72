//! What the cluster stores about the user of a client, without its credential.

use std::sync::Arc;

use super::own_rules::OwnRules;
use super::rule::{Refusal, Rule};

/// A user of the cluster at one moment.
#[derive(Debug, PartialEq, Eq)]
pub struct Account {
    /// Changes when the user is disabled, or created again.
    pub epoch: u64,
    pub is_disabled: bool,
    /// The rules of the user, and then those of each role.
    pub(crate) rules: Box<[Arc<StoredRules>]>,
}

/// The rules of a user or role, with the text that they were read from.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StoredRules {
    pub(crate) text: Arc<str>,
    rules: OwnRules,
}

impl Account {
    /// Whether a login is revoked, given its user's account of `now`. `epoch` is that at the login, or 0 if there was no account.
    pub fn revokes(now: Option<&Account>, epoch: u64) -> bool {
        now.is_some_and(|now| now.is_disabled)
            || epoch != 0 && now.is_none_or(|now| now.epoch != epoch)
    }

    pub(super) fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter().flat_map(|stored| stored.rules.as_slice())
    }
}

impl StoredRules {
    pub(crate) fn new(text: Arc<str>, place: impl Fn(usize) -> Refusal) -> Arc<Self> {
        let rules = OwnRules::stored(&text, place);
        Arc::new(Self { text, rules })
    }
}

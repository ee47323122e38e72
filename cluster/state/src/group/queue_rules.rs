//! Finds the limits of a queue by the name of its client, its user or its shared subscription.

use flotte_cluster_types::glob::Glob;
use flotte_proto::{QueueLimits, QueueRule};

/// Whose queue it is.
#[derive(Debug, Clone, Copy)]
pub enum QueueOwner<'a> {
    Client {
        id: &'a str,
        user: Option<&'a str>,
    },
    /// The NAME in `$share/NAME/FILTER`.
    Share(&'a str),
}

impl<'a> QueueOwner<'a> {
    /// `text` is `$share/NAME/FILTER`.
    pub fn of_share(text: &'a str) -> Self {
        Self::Share(text.split('/').nth(1).unwrap_or_default())
    }
}

/// Rules in their order. The first that matches decides.
#[derive(Debug, Default)]
pub struct QueueRules(Vec<Rule>);

#[derive(Debug)]
struct Rule {
    source: QueueRule,
    client: Option<Glob>,
    user: Option<Glob>,
    share: Option<Glob>,
}

impl QueueRules {
    pub fn new(rules: &[QueueRule]) -> Self {
        let glob = |text: &Option<String>| text.as_deref().map(Glob::new);
        let rules = rules.iter().map(|rule| Rule {
            client: glob(&rule.client),
            user: glob(&rule.user),
            share: glob(&rule.share),
            source: rule.clone(),
        });
        Self(rules.collect())
    }

    /// Tells whether these are the rules that `new` was given.
    pub(super) fn are(&self, rules: &[QueueRule]) -> bool {
        self.0.iter().map(|rule| &rule.source).eq(rules)
    }

    /// Returns `limits` with the sizes and the overflow policy of the owner's rule. The window does not change, because copies
    /// within it may have been sent.
    pub fn limit(&self, owner: QueueOwner<'_>, limits: QueueLimits) -> QueueLimits {
        let rule = self.0.iter().find(|rule| rule.matches(owner));
        let ruled = rule.and_then(|rule| rule.source.limits).unwrap_or(limits);
        QueueLimits {
            messages: ruled.messages,
            bytes: ruled.bytes,
            overflow: ruled.overflow,
            ..limits
        }
    }
}

impl Rule {
    fn matches(&self, owner: QueueOwner<'_>) -> bool {
        let (client, user, share) = match owner {
            QueueOwner::Client { id, user } => (Some(id), user, None),
            QueueOwner::Share(name) => (None, None, Some(name)),
        };
        let fits = |glob: &Option<Glob>, name: Option<&str>| {
            glob.as_ref()
                .is_none_or(|glob| name.is_some_and(|name| glob.matches(name)))
        };
        fits(&self.client, client) && fits(&self.user, user) && fits(&self.share, share)
    }
}

//! Turns the ACLs of Mosquitto's roles into rules. In Mosquitto, a client gets a message if it may subscribe and may receive. In
//! Flotte, one list of rules for `subscribe` decides both.

use std::cmp::Reverse;

use serde_json::{Value, json};

use super::file::{Acl, Defaults, Role};
use crate::acl::{OwnRules, Refusal};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rule {
    allows: bool,
    action: &'static str,
    /// `None` is every topic, also those with `$`.
    filter: Option<String>,
}

impl Rule {
    pub(super) fn to_json(&self) -> Value {
        let mut rule =
            json!({ "effect": if self.allows { "allow" } else { "deny" }, "action": self.action });
        if let Some(filter) = &self.filter {
            rule["topics"] = json!([filter]);
        }
        rule
    }

    fn for_all(action: &'static str, allows: bool) -> Self {
        Self {
            allows,
            action,
            filter: None,
        }
    }

    /// This rule, for only those topics that the other one has too. In doubt, it allows less.
    fn within(&self, other: &Self) -> Option<Self> {
        let filter = match (&self.filter, &other.filter) {
            (Some(own), Some(theirs)) => Some(common(own, theirs, !self.allows)?),
            (own, theirs) => own.clone().or_else(|| theirs.clone()),
        };
        Some(Self { filter, ..*self })
    }
}

/// The rules of one role. In each list, the first match decides.
#[derive(Default)]
pub(super) struct Lists {
    pub publish: Vec<Rule>,
    pub subscribe: Vec<Rule>,
    receive: Vec<Rule>,
}

impl Lists {
    /// Also returns what it cannot translate.
    pub(super) fn of(role: &Role, is_of_2_0: bool) -> (Self, Vec<String>) {
        let (mut lists, mut problems) = (Self::default(), Vec::new());
        let mut acls = Vec::from_iter(
            role.acls
                .iter()
                .map(|acl| (acl.acltype.to_ascii_lowercase(), acl)),
        );
        acls.sort_by_key(|(kind, acl)| (kind != "subscribeliteral", Reverse(acl.priority)));
        for (kind, acl) in acls {
            let (list, action) = match kind.as_str() {
                "publishclientsend" => (&mut lists.publish, "publish"),
                "publishclientreceive" => (&mut lists.receive, "subscribe"),
                "subscribeliteral" | "subscribepattern" => (&mut lists.subscribe, "subscribe"),
                "unsubscribeliteral" | "unsubscribepattern" if acl.allow => continue,
                _ => {
                    problems.push(left_out(acl, "Flotte has no such rule"));
                    continue;
                }
            };
            match rule_of(acl, action, kind == "subscribeliteral") {
                // There, this pattern covers the topics with `$` too. The version is a guess, so it must not widen an allow.
                Ok(rule)
                    if is_of_2_0
                        && kind == "subscribepattern"
                        && acl.topic == "#"
                        && !acl.allow =>
                {
                    list.push(Rule {
                        filter: None,
                        ..rule
                    })
                }
                Ok(rule) => list.push(rule),
                Err(why) => problems.push(left_out(acl, why)),
            }
        }
        let topics = || role.acls.iter().map(|acl| acl.topic.as_str());
        let changes = [
            (
                lists
                    .subscribe
                    .iter()
                    .flat_map(|rule| &rule.filter)
                    .any(|filter| filter.starts_with(['+', '#'])),
                "a subscribe pattern that begins with a wildcard covers no topic with `$` here, but does in Mosquitto 2.0",
            ),
            (
                role.allowwildcardsubs == Some(false),
                "`allowwildcardsubs` is left out: Flotte decides by the topics of a filter",
            ),
            (
                is_of_2_0 && topics().any(has_placeholder),
                "`%u` and `%c` stand for the user and the client id here, as in Mosquitto 2.1",
            ),
            (
                role.acls
                    .iter()
                    .any(|acl| acl.allow && acl.topic.starts_with("$share/")),
                "what it allows below `$share/` is also allowed without a share",
            ),
        ];
        problems.extend(
            changes
                .into_iter()
                .filter(|(applies, _)| *applies)
                .map(|(_, text)| text.to_owned()),
        );
        (lists, problems)
    }
}

fn left_out(acl: &Acl, why: &str) -> String {
    let effect = if acl.allow { "allow" } else { "deny" };
    format!(
        "{effect} {} {:?} is left out: {why}",
        acl.acltype, acl.topic
    )
}

fn rule_of(acl: &Acl, action: &'static str, is_literal: bool) -> Result<Rule, &'static str> {
    let mut filter = acl.topic.as_str();
    if let Some(rest) = filter.strip_prefix("$share/") {
        if !acl.allow || !acl.acltype.to_ascii_lowercase().starts_with("subscribe") {
            return Err("Flotte checks a shared subscription by its filter alone");
        }
        filter = rest.split_once('/').map_or(rest, |(_, filter)| filter);
    }
    if filter.starts_with("$CONTROL") {
        return Err("Flotte has an HTTP API instead");
    }
    if is_literal && !acl.allow && filter.contains(['+', '#']) {
        return Err("Flotte denies topics, and not the text of a filter");
    }
    if filter
        .split('/')
        .any(|level| has_placeholder(level) && (is_literal || level.len() > 2))
    {
        return Err("its `%u` or `%c` is plain text in Mosquitto, but not in Flotte");
    }
    let rule = Rule {
        allows: acl.allow,
        action,
        filter: Some(filter.into()),
    };
    OwnRules::parse(&json!([rule.to_json()]), Refusal::User)
        .map_err(|_| "it is no valid topic filter")?;
    Ok(rule)
}

fn has_placeholder(text: &str) -> bool {
    text.contains("%u") || text.contains("%c")
}

/// The rules that must follow all roles.
pub(super) fn of_defaults(defaults: &Defaults) -> Vec<Rule> {
    let actions = [
        ("publish", defaults.publish_client_send),
        ("subscribe", defaults.subscribe),
    ];
    actions
        .into_iter()
        .filter(|(_, allows)| *allows)
        .map(|(action, _)| Rule::for_all(action, true))
        .collect()
}

/// The rules that must precede these roles, so that a user gets nothing that it may not receive in Mosquitto.
pub(super) fn of_deliveries<'a>(
    roles: impl Iterator<Item = &'a Lists> + Clone,
    defaults: &Defaults,
) -> Vec<Rule> {
    let (otherwise, closed) = (
        Rule::for_all("subscribe", defaults.subscribe),
        Rule::for_all("subscribe", false),
    );
    let subscribe = Vec::from_iter(
        roles
            .clone()
            .flat_map(|role| &role.subscribe)
            .chain([&otherwise]),
    );
    let receive = roles.flat_map(|role| &role.receive);
    let receive =
        Vec::from_iter(receive.chain((!defaults.publish_client_receive).then_some(&closed)));
    let mut rules = Vec::new();
    for (at, rule) in receive.iter().enumerate() {
        if !rule.allows {
            rules.push(Rule::clone(rule));
        } else if receive[at..]
            .iter()
            .any(|later| !later.allows && later.within(rule).is_some())
        {
            // An exception to a later deny holds as far as the user may subscribe.
            rules.extend(subscribe.iter().filter_map(|one| one.within(rule)));
        }
    }
    rules
}

/// The filter of the topics that two filters both match. Only `in_doubt` does a placeholder count as equal to another text.
fn common(one: &str, other: &str, in_doubt: bool) -> Option<String> {
    let is_wild = |filter: &str| filter.starts_with(['+', '#']);
    if is_wild(one) && other.starts_with('$') || is_wild(other) && one.starts_with('$') {
        return None;
    }
    let (mut ones, mut others, mut levels) = (one.split('/'), other.split('/'), Vec::new());
    loop {
        match (ones.next(), others.next()) {
            (None, None) => break,
            (Some("#"), level) => levels.extend(level.into_iter().chain(others.by_ref())),
            (level, Some("#")) => levels.extend(level.into_iter().chain(ones.by_ref())),
            (Some("+"), Some(level)) | (Some(level), Some("+")) => levels.push(level),
            (Some(a), Some(b)) if a == b || in_doubt && has_placeholder(b) => levels.push(a),
            (Some(a), Some(b)) if in_doubt && has_placeholder(a) => levels.push(b),
            _ => return None,
        }
    }
    Some(levels.join("/"))
}

//! Evaluates ACL rules: a client's own rules, then those of its user, its roles and the file. The first matching rule decides; if none matches, the
//! default applies. This module is pure: it reads no files and knows no sessions.

mod certificates;
mod grants;
mod publishers;
mod refusal;

use std::borrow::Cow;

use flotte_config::acl::Effect;
use flotte_mqtt::QoS;
use flotte_mqtt::topic::{TopicFilter, TopicName};
use foldhash::quality::RandomState;
use hashbrown::HashMap;
use smallvec::SmallVec;

use super::pattern::Relation;
use super::rule::{Action, Refusal, Rule};
use super::subject::Subject;
use super::who::User;
use crate::problem::Problem;
use crate::summary::rules_digest;

pub use publishers::Publishers;

/// How to treat a subscription that is wider than the allowed topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wide {
    /// Reject the subscription, unless an allow rule covers all of it.
    Refused,
    /// Grant the subscription, but deliver only the allowed topics, if any.
    Narrowed,
}

/// How much of a subscription is granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Granted {
    /// All topics are allowed, so deliveries need no check.
    Whole,
    /// Some or all topics may be denied, so each delivery is checked.
    Partly,
}

/// All rules, in their order. Replaced as a whole.
#[derive(Debug)]
pub struct Rules {
    rules: Box<[Rule]>,
    default: Effect,
    wide: Wide,
    /// Sorted indices of the rules for one exact user name or client identifier. There may be very many such rules.
    by_user: Index,
    by_client: Index,
    /// Indices of all other rules.
    others: Vec<u32>,
    /// The version of the rules on this node, starting at 1.
    generation: u32,
    /// Warnings about lines that may not work as intended.
    warnings: Vec<Problem>,
    /// Equal at nodes with the same file and default.
    digest: u64,
    /// Sparkplug certificates are judged as their original topics.
    pub(super) maps_certificates: bool,
}

type Index = HashMap<Box<str>, Vec<u32>, RandomState>;

impl Rules {
    /// Builds a rule set that is not active yet.
    pub fn new(rules: Vec<Rule>, default: Effect, wide: Wide) -> Self {
        let (mut by_user, mut by_client) = (Index::default(), Index::default());
        let mut others = Vec::new();
        for (at, rule) in (0..).zip(&rules) {
            let user = match &rule.who.user {
                Some(User::Named(glob)) => glob.exact(),
                _ => None,
            };
            let client = rule.who.client.as_ref().and_then(|glob| glob.exact());
            match (user, client) {
                (Some(user), _) => by_user.entry(user.into()).or_default().push(at),
                (None, Some(client)) => by_client.entry(client.into()).or_default().push(at),
                (None, None) => others.push(at),
            }
        }
        Self {
            rules: rules.into(),
            default,
            wide,
            by_user,
            by_client,
            others,
            generation: 0,
            warnings: Vec::new(),
            digest: rules_digest("", default),
            maps_certificates: false,
        }
    }

    /// Attaches the digest of the ACL file, and the warnings about it.
    pub(super) fn of_file(self, text: &str, warnings: Vec<Problem>) -> Self {
        let digest = rules_digest(text, self.default);
        Self {
            warnings,
            digest,
            ..self
        }
    }

    /// What nodes compare.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Warnings about the first few lines that may not work as intended.
    pub fn warnings(&self) -> &[Problem] {
        &self.warnings
    }

    /// Whether any rule has a condition on a non-empty user name.
    pub fn name_users(&self) -> bool {
        let is_for_users = |rule: &Rule| matches!(rule.who.user, Some(User::Named(_)));
        self.rules.iter().any(is_for_users)
    }

    pub(super) fn numbered(self, generation: u32) -> Self {
        Self { generation, ..self }
    }

    /// The version of the rules on this node, starting at 1.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    pub fn len(&self) -> usize {
        self.rules.len()
    }

    /// Whether there is only the default.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Whether a client may use its identifier. The default does not count.
    pub fn may_connect(&self, who: &Subject) -> bool {
        self.against_connect(who).is_none()
    }

    /// Whether a client may publish this message. Also used for wills.
    pub fn may_publish(&self, who: &Subject, topic: &TopicName, qos: QoS, retain: bool) -> bool {
        self.of_publishes(who, topic, qos, retain)
            .map_or(self.default_for(who), |rule| rule.effect)
            == Effect::Allow
    }

    /// Whether a message may be delivered to a client that has subscribed with this QoS.
    pub fn may_receive(&self, who: &Subject, topic: &TopicName, qos: QoS) -> bool {
        let topic = self.judged_topic(topic);
        let mut rules = self.of_subscriptions(who, qos);
        let decides = rules.find(|rule| rule.matches(&topic, who));
        decides.map_or(self.default_for(who), |rule| rule.effect) == Effect::Allow
    }

    /// The highest QoS at which a message may be delivered, up to the subscription's QoS `max`.
    pub fn received_qos(&self, who: &Subject, topic: &TopicName, max: QoS) -> Option<QoS> {
        [QoS::ExactlyOnce, QoS::AtLeastOnce, QoS::AtMostOnce]
            .into_iter()
            .filter(|qos| *qos <= max)
            .find(|qos| self.may_receive(who, topic, *qos))
    }

    /// Checks a subscription; a shared subscription is checked by its filter. The first rule with a filter that covers the whole
    /// subscription decides. Returns `None` if the subscription is rejected.
    pub fn granted(&self, who: &Subject, filter: &TopicFilter, qos: QoS) -> Option<Granted> {
        let filter = self.judged_filter(filter);
        // Whether part of the subscription may be denied: by a rule before the deciding rule, or because a filter for
        // certificates also matches other topics.
        let mut denied = matches!(filter, Cow::Owned(_)) || self.may_match_certificates(&filter);
        let mut decision = self.default_for(who);
        for rule in self.of_subscriptions(who, qos) {
            match (rule.relation(&filter, who), rule.effect) {
                (Relation::Covers, effect) => {
                    decision = effect;
                    break;
                }
                (Relation::Overlaps, Effect::Deny) => denied = true,
                (Relation::Overlaps, Effect::Allow) | (Relation::Apart, _) => {}
            }
        }
        match decision {
            Effect::Allow if denied => Some(Granted::Partly),
            Effect::Allow => Some(Granted::Whole),
            Effect::Deny => (self.wide == Wide::Narrowed).then_some(Granted::Partly),
        }
    }

    /// Own rules list what a client may do, so the configured default must not add to them.
    fn default_for(&self, who: &Subject) -> Effect {
        if who.denies_by_default() {
            Effect::Deny
        } else {
            self.default
        }
    }

    /// The rule that refuses a CONNECT. The client's own rules and the file must both agree. In each, the first match decides.
    /// Own rules list what a client may do, so one that allows some ids refuses all others.
    fn against_connect<'a>(&'a self, who: &'a Subject) -> Option<&'a Rule> {
        let is_connect = |rule: &&Rule| rule.action == Action::Connect;
        let applies = |rule: &&Rule| {
            let clients = rule.clients.as_ref();
            clients.is_none_or(|clients| clients.iter().any(|client| client.matches(who)))
        };
        let denies = |rule: &&Rule| rule.effect == Effect::Deny;
        let own = || who.rules().filter(is_connect);
        let of_own = match own().find(applies) {
            Some(rule) => Some(rule).filter(denies),
            None => own().find(|rule| !denies(rule)),
        };
        of_own.or_else(|| {
            self.of_file_for(who)
                .filter(is_connect)
                .find(applies)
                .filter(denies)
        })
    }

    /// The rule that decides about a publish.
    fn of_publishes<'a>(
        &'a self,
        who: &'a Subject,
        topic: &TopicName,
        qos: QoS,
        retain: bool,
    ) -> Option<&'a Rule> {
        self.of(who)
            .find(|rule| rule.decides_publish(who, topic, qos, retain))
    }

    fn of_subscriptions<'a>(
        &'a self,
        who: &'a Subject,
        qos: QoS,
    ) -> impl Iterator<Item = &'a Rule> {
        self.of(who)
            .filter(move |rule| rule.is_for_subscriptions() && rule.qos.holds(qos))
    }

    /// The rules for a client, in their order.
    fn of<'a>(&'a self, who: &'a Subject) -> impl Iterator<Item = &'a Rule> {
        who.rules().chain(self.of_file_for(who))
    }

    fn of_file_for<'a>(&'a self, who: &'a Subject) -> impl Iterator<Item = &'a Rule> {
        let places = who.cached_rules(self.generation, || self.places_of(who));
        places
            .into_iter()
            .filter_map(|at| self.rules.get(at as usize))
    }

    fn places_of(&self, who: &Subject) -> SmallVec<[u32; 16]> {
        let username = who.username.as_deref();
        let of_user = username.and_then(|name| self.by_user.get(name));
        let of_client = self.by_client.get(who.client.as_str());
        let places = [Some(&self.others), of_user, of_client];
        let places = places.into_iter().flatten().flatten().copied();
        let applies = |at: &u32| {
            let rule = self.rules.get(*at as usize);
            rule.is_some_and(|rule| rule.who.includes(who))
        };
        let mut places: SmallVec<[u32; 16]> = places.filter(applies).collect();
        places.sort_unstable();
        places
    }
}

#[cfg(test)]
mod tests;

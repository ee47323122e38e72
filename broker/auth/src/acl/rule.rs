//! One access rule, from a file, a token, the HTTP service, a user or a role.

use std::fmt;
use std::sync::Arc;

use flotte_config::acl::Effect;
use flotte_mqtt::QoS;
use flotte_mqtt::topic::{TopicFilter, TopicName};

use super::identifiers::Identifier;
use super::pattern::{Pattern, Relation};
use super::who::{Names, Who};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Identifies the rule in the log when it denies a request.
    pub refusal: Refusal,
    pub effect: Effect,
    pub who: Who,
    pub action: Action,
    /// The client identifiers that an [`Action::Connect`] rule matches. `None` matches all.
    pub clients: Option<Box<[Identifier]>>,
    /// `None` matches every topic, including `$` topics.
    pub topics: Option<Box<[Pattern]>>,
    pub qos: QosSet,
    /// If set, the rule matches only publishes with this RETAIN flag, and no subscriptions.
    pub retain: Option<bool>,
}

/// The operation that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Publish,
    Subscribe,
    /// Publish and subscribe.
    All,
    /// Connect with a given client identifier.
    Connect,
}

/// A set of levels of QoS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QosSet(u8);

/// The rule that decided, or why none did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// A rule in Flotte's format, by its position in the file, starting at 1.
    Rule(usize),
    /// A rule in Mosquitto's format, by its line number, starting at 1.
    Line(usize),
    /// A rule of the client's token, by its position, starting at 1.
    Token(usize),
    /// A rule that the HTTP service gave to the client, by its position, starting at 1.
    Service(usize),
    /// A rule of the client's user in the cluster, by its position, starting at 1.
    User(usize),
    /// A rule of the role with this name, by its position, starting at 1.
    Role(Arc<str>, usize),
    /// The user name or client identifier contains `+` or `#`, so Mosquitto patterns grant nothing.
    Wildcard,
    /// No rule matches.
    Default,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Rule(place) => write!(f, "rule {place}"),
            Refusal::Line(line) => write!(f, "line {line}"),
            Refusal::Token(place) => write!(f, "rule {place} of the token"),
            Refusal::Service(place) => write!(f, "rule {place} from the HTTP service"),
            Refusal::User(place) => write!(f, "rule {place} of the user"),
            Refusal::Role(name, place) => write!(f, "rule {place} of the role {name}"),
            Refusal::Wildcard => f.write_str("patterns grant nothing to a name with `+` or `#`"),
            Refusal::Default => f.write_str("no rule allows it"),
        }
    }
}

impl Rule {
    pub(super) fn decides_publish(
        &self,
        who: &Names,
        topic: &TopicName,
        qos: QoS,
        retain: bool,
    ) -> bool {
        matches!(self.action, Action::Publish | Action::All)
            && self.qos.holds(qos)
            && self.retain.is_none_or(|wanted| wanted == retain)
            && self.matches(topic, who)
    }

    pub(super) fn is_for_subscriptions(&self) -> bool {
        matches!(self.action, Action::Subscribe | Action::All) && self.retain.is_none()
    }

    pub(super) fn matches(&self, topic: &TopicName, who: &Names) -> bool {
        self.topics.as_ref().is_none_or(|patterns| {
            let mut filled = patterns.iter().filter_map(|p| p.filled(who, self.effect));
            filled.any(|filled| filled.matches(topic))
        })
    }

    pub(super) fn relation(&self, filter: &TopicFilter, who: &Names) -> Relation {
        let Some(patterns) = &self.topics else {
            return Relation::Covers;
        };
        let filled = patterns.iter().filter_map(|p| p.filled(who, self.effect));
        let mut nearest = Relation::Apart;
        for relation in filled.map(|filled| filled.relation(filter)) {
            match relation {
                Relation::Covers => return relation,
                Relation::Overlaps => nearest = relation,
                Relation::Apart => {}
            }
        }
        nearest
    }
}

impl QosSet {
    pub const ALL: Self = Self(0b111);

    /// Bit N stands for QoS N.
    pub(super) fn bits(self) -> u8 {
        self.0
    }

    pub fn holds(self, qos: QoS) -> bool {
        self.0 & 1 << (qos as u8) != 0
    }
}

impl FromIterator<QoS> for QosSet {
    fn from_iter<T: IntoIterator<Item = QoS>>(levels: T) -> Self {
        Self(
            levels
                .into_iter()
                .fold(0, |set, qos| set | 1 << (qos as u8)),
        )
    }
}

//! Finds the rule that denied a request, for the log.

use std::fmt;

use flotte_mqtt::QoS;
use flotte_mqtt::topic::{TopicFilter, TopicName};

use super::{Relation, Rules, Subject};

/// The cause of a denial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// A rule in Flotte's format, by its position in the file, starting at 1.
    Rule(usize),
    /// A rule in Mosquitto's format, by its line number, starting at 1.
    Line(usize),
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
            Refusal::Wildcard => f.write_str("patterns grant nothing to a name with `+` or `#`"),
            Refusal::Default => f.write_str("no rule allows it"),
        }
    }
}

impl Rules {
    /// Why a CONNECT was denied.
    pub fn refusal_to_connect(&self, who: &Subject) -> Refusal {
        let decides = self.of_connects(who);
        decides.map_or(Refusal::Default, |rule| rule.refusal)
    }

    /// Why a publish was denied.
    pub fn refusal_to_publish(
        &self,
        who: &Subject,
        topic: &TopicName,
        flags: (QoS, bool),
    ) -> Refusal {
        let decides = self.of_publishes(who, topic, flags);
        decides.map_or(Refusal::Default, |rule| rule.refusal)
    }

    /// Why a delivery was denied at every QoS.
    pub fn refusal_to_receive(&self, who: &Subject, topic: &TopicName) -> Refusal {
        let mut rules = self.of_subscriptions(who, QoS::AtMostOnce);
        let decides = rules.find(|rule| rule.matches(topic, who));
        decides.map_or(Refusal::Default, |rule| rule.refusal)
    }

    /// Why a subscription was denied.
    pub fn refusal_to_subscribe(&self, who: &Subject, filter: &TopicFilter, qos: QoS) -> Refusal {
        let mut rules = self.of_subscriptions(who, qos);
        let decides = rules.find(|rule| rule.relation(filter, who) == Relation::Covers);
        decides.map_or(Refusal::Default, |rule| rule.refusal)
    }
}

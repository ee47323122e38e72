//! Finds out who may publish to a topic, without knowing a client. `flotte ctl why` needs that.

use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ClientId, QoS};

use super::{Action, Effect, Refusal, Rule, Rules};
use crate::acl::who::{Names, Who};

/// The clients that may publish to a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Publishers {
    All,
    /// The decision may depend on the client, the QoS or the RETAIN flag.
    Depends,
    /// Holds the rule that denies a plain message.
    Nobody(Refusal),
}

/// The clients for which a rule matches a topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    Part,
    All,
}

impl Rules {
    /// Who may publish to a topic. The own rules of clients do not count.
    pub fn publishers(&self, topic: &TopicName) -> Publishers {
        let anyone = Names::new(None, ClientId::default(), None);
        let reached = |rule| Some((rule, reach(rule, topic, &anyone)?));
        let rules: Vec<_> = self.rules.iter().filter_map(reached).collect();
        let plain = self.publishers_of(&rules, QoS::AtMostOnce, false);
        let is_alike = |qos| {
            [false, true].into_iter().all(|retain| {
                let other = self.publishers_of(&rules, qos, retain);
                std::mem::discriminant(&other) == std::mem::discriminant(&plain)
            })
        };
        let levels = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];
        match levels.into_iter().all(is_alike) {
            true => plain,
            false => Publishers::Depends,
        }
    }

    /// The first rule for all clients decides, unless an earlier rule has the other effect for a part of them.
    fn publishers_of(&self, rules: &[(&Rule, Reach)], qos: QoS, retain: bool) -> Publishers {
        let rules = rules.iter().filter(|(rule, _)| {
            rule.qos.holds(qos) && rule.retain.is_none_or(|wanted| wanted == retain)
        });
        let general = rules.clone().find(|(_, reach)| *reach == Reach::All);
        let (effect, refusal) = general.map_or((self.default, Refusal::Default), |(rule, _)| {
            (rule.effect, rule.refusal.clone())
        });
        let mut earlier = rules.take_while(|(_, reach)| *reach == Reach::Part);
        match effect {
            _ if earlier.any(|(rule, _)| rule.effect != effect) => Publishers::Depends,
            Effect::Allow => Publishers::All,
            Effect::Deny => Publishers::Nobody(refusal),
        }
    }
}

/// `None` if the rule decides about no publish to this topic.
fn reach(rule: &Rule, topic: &TopicName, anyone: &Names) -> Option<Reach> {
    if !matches!(rule.action, Action::Publish | Action::All) {
        return None;
    }
    let of_clients = match rule.who == Who::default() {
        true => Reach::All,
        false => Reach::Part,
    };
    let Some(patterns) = &rule.topics else {
        return Some(of_clients);
    };
    let reaches = patterns.iter().filter_map(|pattern| {
        if pattern.is_template() {
            return pattern.may_match(topic, rule.effect).then_some(Reach::Part);
        }
        let filled = pattern.filled(anyone, rule.effect)?;
        filled.matches(topic).then_some(of_clients)
    });
    reaches.max()
}

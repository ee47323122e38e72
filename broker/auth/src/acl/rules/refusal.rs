//! Finds the rule that decided a request, for the log and for `flotte ctl acl test`.

use flotte_mqtt::QoS;
use flotte_mqtt::topic::{TopicFilter, TopicName};

use super::super::pattern::Pattern;
use super::{Effect, Granted, Refusal, Relation, Rules, Subject};

impl Rules {
    /// Why a CONNECT was denied.
    pub fn refusal_to_connect(&self, who: &Subject) -> Refusal {
        let decides = self.against_connect(who);
        decides.map_or(Refusal::Default, |rule| rule.refusal.clone())
    }

    /// The rule that decides about a publish.
    pub fn refusal_to_publish(
        &self,
        who: &Subject,
        topic: &TopicName,
        qos: QoS,
        retain: bool,
    ) -> Refusal {
        let decides = self.of_publishes(who, topic, qos, retain);
        decides.map_or(Refusal::Default, |rule| rule.refusal.clone())
    }

    /// Why a delivery was denied at every QoS.
    pub fn refusal_to_receive(&self, who: &Subject, topic: &TopicName) -> Refusal {
        let topic = self.judged_topic(topic);
        let mut rules = self.of_subscriptions(who, QoS::AtMostOnce);
        let decides = rules.find(|rule| rule.matches(&topic, who));
        decides.map_or(Refusal::Default, |rule| rule.refusal.clone())
    }

    /// The rules that deny a part of a subscription, before the rule that decides about it.
    pub fn exceptions(&self, who: &Subject, filter: &TopicFilter, qos: QoS) -> Vec<Refusal> {
        let filter = self.judged_filter(filter);
        self.of_subscriptions(who, qos)
            .map(|rule| (rule, rule.relation(&filter, who)))
            .take_while(|(_, relation)| *relation != Relation::Covers)
            .filter(|(rule, relation)| {
                (rule.effect, *relation) == (Effect::Deny, Relation::Overlaps)
            })
            .map(|(rule, _)| rule.refusal.clone())
            .collect()
    }

    /// Tells whether a subscription surely gets all that it got `before`. That holds if the filters that decide about it have only lost
    /// denying ones and gained allowing ones, in the same order.
    pub fn keeps_topics(
        &self,
        before: &Subject,
        after: &Subject,
        filter: &TopicFilter,
        qos: QoS,
    ) -> bool {
        let granted = |who| self.granted(who, filter, qos);
        if granted(after) == Some(Granted::Whole) || self.grant_of(before, filter, qos).is_none() {
            return true;
        }
        let (old, new) = (
            self.deciding(before, filter, qos),
            self.deciding(after, filter, qos),
        );
        let (mut old, mut new) = (old.as_slice(), new.as_slice());
        loop {
            match (old, new) {
                ([], _) => return true,
                ([one, rest @ ..], [other, others @ ..]) if one == other => {
                    (old, new) = (rest, others)
                }
                ([(Effect::Deny, _), rest @ ..], _) => old = rest,
                (_, [(Effect::Allow, _), others @ ..]) => new = others,
                _ => return false,
            }
        }
    }

    /// The filters of the rules that touch a subscription, in their order. The last one covers it, and is `None`.
    fn deciding<'a>(
        &'a self,
        who: &'a Subject,
        filter: &TopicFilter,
        qos: QoS,
    ) -> Vec<(Effect, Option<&'a Pattern>)> {
        let (filter, mut all) = (self.judged_filter(filter), Vec::new());
        for rule in self.of_subscriptions(who, qos) {
            if rule.relation(&filter, who) == Relation::Covers {
                all.push((rule.effect, None));
                return all;
            }
            let touches = |pattern: &&Pattern| {
                pattern
                    .filled(who, rule.effect)
                    .is_some_and(|filled| filled.relation(&filter) != Relation::Apart)
            };
            all.extend(
                rule.topics
                    .iter()
                    .flatten()
                    .filter(touches)
                    .map(|pattern| (rule.effect, Some(pattern))),
            );
        }
        all.push((self.default_for(who), None));
        all
    }

    /// The first rule that lets a subscription deliver anything. With Mosquitto's format, one that delivers nothing is granted too.
    pub fn grant_of(&self, who: &Subject, filter: &TopicFilter, qos: QoS) -> Option<Refusal> {
        let filter = self.judged_filter(filter);
        for rule in self.of_subscriptions(who, qos) {
            match (rule.relation(&filter, who), rule.effect) {
                (Relation::Apart, _) | (Relation::Overlaps, Effect::Deny) => {}
                (Relation::Covers, Effect::Deny) => return None,
                (_, Effect::Allow) => return Some(rule.refusal.clone()),
            }
        }
        (self.default_for(who) == Effect::Allow).then_some(Refusal::Default)
    }

    /// The rule that decides about a subscription.
    pub fn refusal_to_subscribe(&self, who: &Subject, filter: &TopicFilter, qos: QoS) -> Refusal {
        let filter = self.judged_filter(filter);
        let mut rules = self.of_subscriptions(who, qos);
        let decides = rules.find(|rule| rule.relation(&filter, who) == Relation::Covers);
        decides.map_or(Refusal::Default, |rule| rule.refusal.clone())
    }
}

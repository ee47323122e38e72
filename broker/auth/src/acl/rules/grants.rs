//! Writes out the rules of one subscription, so that a shared queue can apply them.

use flotte_config::acl::Effect;
use flotte_mqtt::QoS;
use flotte_mqtt::topic::TopicFilter;
use flotte_proto::{TopicRule, TopicRules};

use super::{Granted, Rules};
use crate::acl::rule::QosSet;
use crate::acl::subject::Subject;

impl Rules {
    /// All that decides which topics of a subscription a client may receive. `None` if it may receive all.
    pub fn partial_grant(
        &self,
        who: &Subject,
        filter: &TopicFilter,
        qos: QoS,
    ) -> Option<TopicRules> {
        (self.granted(who, filter, qos) != Some(Granted::Whole)).then_some(())?;
        let mut rules = Vec::new();
        let mut add = |filter: &str, qos: QosSet, effect: Effect| {
            rules.push(TopicRule {
                filter: filter.into(),
                qos_bits: qos.bits().into(),
                allows: effect == Effect::Allow,
            });
        };
        for rule in self.of(who).filter(|rule| rule.is_for_subscriptions()) {
            let Some(patterns) = &rule.topics else {
                add("", rule.qos, rule.effect);
                continue;
            };
            let filled = patterns
                .iter()
                .filter_map(|one| one.filter_for(who, rule.effect));
            for one in filled.filter(|one| self.maps_certificates || one.overlaps(filter)) {
                add(one.as_str(), rule.qos, rule.effect);
            }
        }
        add("", QosSet::ALL, self.default_for(who));
        Some(TopicRules {
            rules,
            maps_certificates: self.maps_certificates,
        })
    }
}

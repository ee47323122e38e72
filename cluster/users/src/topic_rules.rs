//! The topics that one client may receive, in a form that all replicas can evaluate. Apply depends on the results, so a change needs a
//! feature level.

use std::borrow::Cow;

use flotte_mqtt::QoS;
use flotte_mqtt::topic::{TopicFilter, TopicTree};
use flotte_proto::TopicRules;

const CERTIFICATES: &str = "$sparkplug/certificates/";

/// For each QoS, the place of the first rule, and whether it allows.
type Verdicts = [(u32, bool); 3];
const NO_RULE: Verdicts = [(u32::MAX, true); 3];

/// [`TopicRules`] as a tree, so a lookup visits only the rules that match.
#[derive(Debug)]
pub struct RuleIndex {
    by_filter: TopicTree<Verdicts>,
    /// The rules without a filter.
    general: Verdicts,
    maps_certificates: bool,
}

impl RuleIndex {
    pub fn new(rules: &TopicRules) -> Self {
        let (mut by_filter, mut general) = (TopicTree::new(), NO_RULE);
        for (place, rule) in (0..).zip(&rules.rules) {
            let add = |verdicts: &mut Verdicts| {
                for qos in (0..3).filter(|qos| rule.qos_bits & (1 << qos) != 0) {
                    verdicts[qos] = verdicts[qos].min((place, rule.allows));
                }
            };
            if rule.filter.is_empty() {
                add(&mut general);
            } else if let Ok(filter) = TopicFilter::try_from(rule.filter.as_str()) {
                by_filter.update(&filter, |known| add(known.get_or_insert(NO_RULE)));
            }
        }
        Self {
            by_filter,
            general,
            maps_certificates: rules.maps_certificates,
        }
    }

    /// The highest QoS up to `max` at which the client may receive a topic.
    pub fn received_qos(&self, topic: &str, max: QoS) -> Option<QoS> {
        let original = self
            .maps_certificates
            .then(|| original_topic(topic))
            .flatten();
        let mut first = self.general;
        self.by_filter.for_each_match(
            &original.map_or(Cow::Borrowed(topic), Cow::Owned),
            |other| {
                first = std::array::from_fn(|qos| first[qos].min(other[qos]));
            },
        );
        [QoS::ExactlyOnce, QoS::AtLeastOnce, QoS::AtMostOnce]
            .into_iter()
            .find(|qos| *qos <= max && first[*qos as usize].1)
    }
}

/// The topic on which a Sparkplug certificate was published.
fn original_topic(topic: &str) -> Option<String> {
    let mut places = topic.match_indices(CERTIFICATES).map(|(at, _)| at);
    let at = places.find(|at| *at == 0 || topic[..*at].ends_with('/'))?;
    let rest = &topic[at + CERTIFICATES.len()..];
    (rest.split('/').next() == Some("spBv1.0")).then(|| [&topic[..at], rest].concat())
}

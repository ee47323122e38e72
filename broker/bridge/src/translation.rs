//! Turns a message of one side into a message for the other: its topic, its highest QoS and the marks against loops. It does no IO.
//!
//! A message gets a mark for each broker that it leaves over a bridge. It never crosses from or to a broker whose mark it has.

use flotte_config::bridge::{Direction, Mapping};
use flotte_mqtt::packet::Publish;
use flotte_mqtt::property::Property;
use flotte_mqtt::topic::{TopicFilter, TopicName};
use flotte_mqtt::{ByteStr, QoS};

use super::flow::Dropped;
use super::local::text;

/// The name of the user property.
const MARK: &str = "flotte-via";

/// One entry of `topics`, for one direction.
#[derive(Debug, Clone)]
pub struct Route {
    /// The filter at the source, with its prefix.
    pub filter: TopicFilter,
    pub qos: QoS,
    source_prefix: String,
    target_prefix: String,
    /// The filter at the target begins with `$`.
    target_is_dollar: bool,
}

impl Route {
    /// The routes for `direction`, which is `In` or `Out`. Of several with the same filter, only the first can match.
    pub fn all(mappings: &[Mapping], direction: Direction) -> Vec<Route> {
        let mut routes: Vec<Route> = Vec::new();
        for mapping in mappings {
            let (source, target) = match direction {
                Direction::In => (&mapping.remote, &mapping.local),
                Direction::Out | Direction::Both => (&mapping.local, &mapping.remote),
            };
            let is_wanted = [direction, Direction::Both].contains(&mapping.direction);
            if is_wanted && routes.iter().all(|route| route.filter != source.1) {
                routes.push(Route {
                    filter: source.1.clone(),
                    qos: mapping.qos,
                    source_prefix: source.0.clone(),
                    target_prefix: target.0.clone(),
                    target_is_dollar: target.1.as_str().starts_with('$'),
                });
            }
        }
        routes
    }

    fn target_of(&self, topic: &TopicName) -> Option<TopicName> {
        if self.source_prefix == self.target_prefix {
            return Some(topic.clone());
        }
        let whole = match topic.as_str().strip_prefix(&self.source_prefix) {
            Some(rest) => format!("{}{rest}", self.target_prefix),
            // `a/#` also matches `a`.
            None => self.target_prefix.strip_suffix('/')?.to_owned(),
        };
        // Only the configuration may choose a `$` topic, because rules do not apply to a bridge.
        let is_allowed = self.target_is_dollar || !whole.starts_with('$');
        TopicName::parse(ByteStr::try_from(whole).ok()?)
            .ok()
            .filter(|_| is_allowed)
    }
}

/// The rules for one direction of a relay.
#[derive(Debug)]
pub struct Translation {
    routes: Vec<Route>,
    source: ByteStr,
    target: ByteStr,
    mark: Property,
    /// A Flotte node closes the connection for a topic with more levels.
    levels_max: usize,
}

impl Translation {
    /// `source` and `target` are the names of the two brokers.
    pub fn new(
        routes: &[Route],
        source: &ByteStr,
        target: &ByteStr,
        levels_max: usize,
    ) -> Translation {
        Translation {
            routes: routes.to_vec(),
            source: source.clone(),
            target: target.clone(),
            mark: Property::user(text(MARK), source.clone()),
            levels_max,
        }
    }

    pub fn apply(&self, mut message: Publish) -> Result<Publish, Dropped> {
        let has_been_there = message.properties.user().any(|pair| {
            pair.name == MARK && (pair.value == self.source || pair.value == self.target)
        });
        if has_been_there {
            return Err(Dropped::Loop);
        }
        let topic = TopicName::parse(message.topic).map_err(|_| Dropped::InvalidTopic)?;
        let route = self
            .routes
            .iter()
            .find(|route| route.filter.matches(&topic));
        let route = route.ok_or(Dropped::NoTopic)?;
        let topic = route.target_of(&topic);
        let topic = topic.filter(|topic| topic.level_count() <= self.levels_max);
        message.topic = topic.ok_or(Dropped::InvalidTopic)?.text().clone();
        message.qos = message.qos.min(route.qos);
        message.properties = message.properties.forwardable();
        message.properties.push(self.mark.clone());
        Ok(message)
    }
}

//! `[sparkplug]`: what the broker does for Sparkplug B beyond plain MQTT.

use flotte_mqtt::topic::{DevicePattern, Mountpoint, TopicName};

use crate::load::section::section;

section! {
    /// Sparkplug B. Edge nodes and host applications work without these keys. Use the same values on all nodes.
    "sparkplug" {
        /// Whether NBIRTH and DBIRTH messages are retained under `$sparkplug/certificates/`, and `flotte ctl sparkplug` lists edge
        /// nodes and devices. Clients then cannot publish to `$sparkplug/`, and the rules of the original topic decide who reads a
        /// certificate.
        aware: bool = false;
        /// Whether the timestamp of an NDEATH is replaced by the time at which the broker publishes it. It has no effect unless
        /// `sparkplug.aware` is set.
        replace_death_timestamp: bool = false;
    }
}

impl Config {
    /// Whether only the broker may write this topic. That includes the certificates below any mountpoint.
    pub fn reserves(&self, topic: &TopicName) -> bool {
        let is_mounted = || topic.as_str().contains("/$sparkplug/certificates/");
        self.aware && (topic.levels().next() == Some("$sparkplug") || is_mounted())
    }
}

impl crate::Config {
    /// The prefixes below which Sparkplug is looked for: the empty one, and the mountpoints. A mountpoint may come twice.
    pub fn sparkplug_roots(&self) -> impl Iterator<Item = &str> {
        let mountpoints = self
            .listeners
            .iter()
            .filter_map(|one| one.mountpoint.as_ref());
        std::iter::once("").chain(mountpoints.map(Mountpoint::as_str))
    }

    /// Refuses a pattern that would put the Sparkplug certificates of a mountpoint into one device's group. Every node needs them.
    pub fn check_device_pattern(&self, pattern: &DevicePattern) -> Result<(), String> {
        let is_owned = |root: &&str| {
            let certificate = format!("{root}$sparkplug/certificates/spBv1.0/group/NBIRTH/node");
            self.sparkplug.aware && pattern.owner_of(&certificate).is_some()
        };
        self.sparkplug_roots().find(is_owned).map_or(Ok(()), |root| {
            Err(format!(
                "the Sparkplug certificates below the mountpoint `{root}` fit `{pattern}`: use a narrower pattern"
            ))
        })
    }

    /// Whether a client's own publish or will to this topic is refused (0x87).
    #[inline]
    pub fn refuses_topic(&self, topic: &TopicName) -> bool {
        topic.starts_with_dollar() && self.mqtt.refuses_topic(topic)
            || self.sparkplug.reserves(topic)
    }
}

#[cfg(test)]
mod tests {
    use crate::Config;
    use crate::mqtt::DollarTopics;

    #[test]
    fn only_an_aware_node_reserves_its_topics() {
        let mut config = Config::default();
        config.mqtt.dollar_topics = DollarTopics::Allow;
        let topics = [
            "$sparkplug",
            "$sparkplug/a",
            "$sparkplugs/a",
            "a/$sparkplug",
        ];
        let refused =
            |config: &Config| topics.map(|text| config.refuses_topic(&text.try_into().unwrap()));
        assert_eq!(refused(&config), [false; 4]);
        config.sparkplug.aware = true;
        assert_eq!(refused(&config), [true, true, false, false]);
    }
}

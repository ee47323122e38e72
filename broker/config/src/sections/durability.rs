//! `[durability]`: what an acknowledgement promises.

use std::borrow::Cow;

use flotte_mqtt::topic::{TopicFilter, TopicName};

use crate::load::section::section;
use crate::values::value::{Invalid, Raw, Setting, choice, quoted};

choice! {
    /// Where a message must be stored before it is acknowledged.
    Ack {
        /// On stable storage at a majority of the replicas.
        QuorumFsync = "quorum-fsync",
        /// In the memory of this node.
        Local = "local",
    }
}

section! {
    /// What an acknowledgement promises.
    "durability" {
        /// Where a QoS 1 or 2 message for durable sessions must be stored before it is acknowledged. "quorum-fsync": on stable
        /// storage at a majority of the replicas. "local": in the memory of this node, so the message is lost if the node dies
        /// right afterwards; flotte_publishes_acked_early_total counts these early acknowledgements. A CONNECT, a new filter, a
        /// retained message and a QoS 2 publish from a durable session always wait for a majority.
        ack: Ack = Ack::QuorumFsync;
        /// Overrides `ack` for some topics: [[durability.topic]] with `filter` and `ack`. The first matching filter decides.
        topic: Vec<TopicAck> = Vec::new();
    }
}

impl Config {
    /// Tells whether any topic has [`Ack::Local`].
    pub fn has_local(&self) -> bool {
        self.ack == Ack::Local || self.topic.iter().any(|one| one.ack == Ack::Local)
    }

    /// The acknowledgement mode for messages to `topic`.
    pub fn ack_of(&self, topic: &TopicName) -> Ack {
        let mut special = self.topic.iter();
        let special = special.find(|one| one.filter.matches(topic));
        special.map_or(self.ack, |one| one.ack)
    }
}

/// The acknowledgement mode for the topics that match a filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicAck {
    pub filter: TopicFilter,
    pub ack: Ack,
}

impl TopicAck {
    fn of(filter: &str, ack: &Raw) -> Result<Self, Invalid> {
        Ok(Self {
            filter: TopicFilter::try_from(filter).map_err(|_| Invalid)?,
            ack: Ack::parse(ack)?,
        })
    }
}

impl Setting for TopicAck {
    fn kind() -> Cow<'static, str> {
        "table".into()
    }

    fn allowed() -> Cow<'static, str> {
        format!(
            "a table with `filter`, a topic filter, and `ack`, {}",
            Ack::allowed()
        )
        .into()
    }

    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        match raw {
            Raw::Fields(fields) => {
                let field = |name: &str| {
                    let mut fields = fields.iter();
                    fields.find(|(key, _)| key == name).map(|(_, value)| value)
                };
                match (field("filter").and_then(Raw::text), field("ack")) {
                    (Some(filter), Some(ack)) if fields.len() == 2 => Self::of(filter, ack),
                    _ => Err(Invalid),
                }
            }
            // The environment gives FILTER=ACK.
            Raw::Word(text) => {
                let (filter, ack) = text.rsplit_once('=').ok_or(Invalid)?;
                Self::of(filter.trim(), &Raw::Word(ack.to_owned()))
            }
            _ => Err(Invalid),
        }
    }

    fn to_toml(&self) -> Option<String> {
        let (filter, ack) = (quoted(self.filter.as_str()), quoted(self.ack.as_str()));
        Some(format!("{{ filter = {filter}, ack = {ack} }}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_filter_that_matches_decides() {
        let words = Raw::Word("a/b=quorum-fsync, a/#=local".to_owned());
        let config = Config {
            ack: Ack::QuorumFsync,
            topic: Setting::parse(&words).unwrap(),
        };
        for (topic, ack) in [
            ("a/b", Ack::QuorumFsync),
            ("a/c", Ack::Local),
            ("b", Ack::QuorumFsync),
        ] {
            assert_eq!(config.ack_of(&topic.try_into().unwrap()), ack, "{topic}");
        }
    }
}

//! Topics: names, filters, shared filters, and the two indexes over them. [`TopicTree`] finds the
//! filters that match a name (routing); [`NameTree`] finds the names that a filter matches
//! (retained messages). Nothing here knows sessions, connections or packets.

mod buckets;
mod devices;
mod filter;
mod mountpoint;
mod name;
mod names;
mod nodes;
mod packed;
mod segment;
mod share;
mod slab;
#[cfg(test)]
mod strategies;
mod tree;

pub use devices::{DevicePattern, DeviceTopics, PatternError};
pub use filter::TopicFilter;
pub use mountpoint::Mountpoint;
pub use name::TopicName;
pub use names::{NameTree, Named, level_order};
pub use packed::PackedFilter;
pub use share::{ShareName, SubscriptionFilter};
pub use tree::{FrozenTree, TopicTree};

use crate::reason::ReasonCode;

/// Why a client's string is not a valid topic name or filter. [`TopicError::reason`] gives the matching reason code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TopicError {
    #[error("a topic name or filter must have at least one character")]
    Empty,
    #[error("not a valid MQTT string")]
    NotText,
    #[error("a topic name must have no wildcards")]
    WildcardInName,
    #[error("`#` must be alone in the last level")]
    MisplacedHash,
    #[error("`+` must fill its whole level")]
    MisplacedPlus,
    #[error("a shared subscription has the form $share/NAME/FILTER, with no wildcard in NAME")]
    MalformedShare,
    #[error("a mountpoint must be a topic name that is not `/` and does not start with `$`")]
    NoMountpoint,
    #[error("the topic with its mountpoint is longer than 65,535 bytes")]
    TooLong,
}

impl TopicError {
    /// The reason code for a rejection: 0x90 for a wildcard in a name, otherwise 0x8F.
    pub fn reason(self) -> ReasonCode {
        match self {
            Self::WildcardInName => ReasonCode::TopicNameInvalid,
            Self::Empty
            | Self::NoMountpoint
            | Self::TooLong
            | Self::NotText
            | Self::MisplacedHash
            | Self::MisplacedPlus
            | Self::MalformedShare => ReasonCode::TopicFilterInvalid,
        }
    }
}

/// Whether a wildcard in the first level must not match this topic. [MQTT-4.7.2-1]
#[inline]
fn is_hidden(topic: &str) -> bool {
    topic.starts_with('$')
}

//! The deadline of a command from `POST /requests`.
//!
//! An expiry travels as a remaining time, so it ends late by the time that a message spends on a link or in an election. A command
//! must not run after its request has timed out. So its Correlation Data holds the deadline, in the state time of the meta group, and
//! the subscriber's node reads it there. That needs no field in the stored formats.
//!
//! ```text
//!  6 bytes: deadline in ms | 6 random bytes | 4 bytes: hash of the cluster's id, the topic and the first 12 bytes
//! ```
//!
//! The answer has the same data, but another topic. So it has no deadline.

use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster::fences::publisher_hash;
use flotte_cluster::handle::Cluster;
use flotte_mqtt::session::Message;

use crate::session::now_ms;

const BYTES: usize = 16;
const TIME_BYTES: usize = 6;
const HASHED_BYTES: usize = 12;

/// The Correlation Data of a command that expires after `left_ms`.
pub fn correlation_data(cluster: &Cluster, topic: &str, left_ms: u64) -> Bytes {
    let deadline_ms = cluster.order().now_ms() + left_ms;
    Bytes::copy_from_slice(&encode(
        cluster.cluster_id(),
        topic,
        deadline_ms,
        rand::random(),
    ))
}

/// The expiry of a message that has come from another node or from a queue.
#[inline]
pub fn expires_at_ms(cluster: &Cluster, message: &Message) -> Option<u64> {
    let usual_ms = message.expires_at_ms?;
    let data = message.properties.correlation_data();
    let deadline_ms =
        data.and_then(|data| decode(cluster.cluster_id(), message.topic.as_str(), data));
    let left_ms = deadline_ms.map(|at| at.saturating_sub(cluster.order().now_ms()));
    Some(left_ms.map_or(usual_ms, |left_ms| usual_ms.min(now_ms() + left_ms)))
}

/// Gives a message from a queue the expiry of [`expires_at_ms`].
#[inline]
pub(crate) fn apply(cluster: &Cluster, message: &mut Arc<Message>) {
    let expires_at_ms = expires_at_ms(cluster, message);
    if expires_at_ms != message.expires_at_ms {
        Arc::make_mut(message).expires_at_ms = expires_at_ms;
    }
}

fn encode(cluster_id: u64, topic: &str, deadline_ms: u64, mut data: [u8; BYTES]) -> [u8; BYTES] {
    data[..TIME_BYTES].copy_from_slice(&deadline_ms.to_le_bytes()[..TIME_BYTES]);
    let hashed = [
        &cluster_id.to_le_bytes(),
        &data[..HASHED_BYTES],
        topic.as_bytes(),
    ]
    .concat();
    let hash = publisher_hash(&hashed).to_le_bytes();
    data[HASHED_BYTES..].copy_from_slice(&hash[..BYTES - HASHED_BYTES]);
    data
}

fn decode(cluster_id: u64, topic: &str, data: &[u8]) -> Option<u64> {
    let (data, mut time): ([u8; BYTES], _) = (data.try_into().ok()?, [0; 8]);
    time[..TIME_BYTES].copy_from_slice(&data[..TIME_BYTES]);
    let deadline_ms = u64::from_le_bytes(time);
    (encode(cluster_id, topic, deadline_ms, data) == data).then_some(deadline_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_of_this_cluster_has_a_deadline() {
        let data = encode(7, "cmd", 1_800_000_000_000, [9; BYTES]);
        assert_eq!(decode(7, "cmd", &data), Some(1_800_000_000_000));
        assert_eq!(decode(7, "reply", &data), None);
        assert_eq!(decode(8, "cmd", &data), None);
        assert_eq!(decode(7, "cmd", &data[1..]), None);
        assert_eq!(decode(7, "cmd", &[0; BYTES]), None);
    }
}

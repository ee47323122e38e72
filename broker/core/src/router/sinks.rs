//! Adds the copies for sinks to the commands that take a message into the session groups.

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use flotte_auth::shown_name;
use flotte_cluster::id::GroupId;
use flotte_cluster::sinks::MatchedLane;
use flotte_cluster::wire::{SinkCopies, Stamp};
use flotte_mqtt::QoS;
use smallvec::SmallVec;

use super::{Matched, Outgoing};

/// The groups that get a message, each with the copies for its lanes. A group gets one command, or the key would drop the second.
pub(super) type Groups = SmallVec<[(GroupId, Option<Box<SinkCopies>>); 8]>;

impl Matched {
    pub(super) fn lanes_for(&self, qos: QoS) -> impl Iterator<Item = &MatchedLane> {
        self.sinks
            .iter()
            .filter(move |one| one.takes_qos0 || qos > QoS::AtMostOnce)
    }

    /// `groups` are those with subscribers.
    #[inline]
    pub(super) fn add_lanes(&self, message: &Outgoing, groups: &mut Groups) {
        let (subscribed, mut stamp) = (groups.len(), None);
        for MatchedLane { group, lane, .. } in self.lanes_for(message.qos) {
            let at = groups
                .iter()
                .position(|(known, _)| known == group)
                .unwrap_or_else(|| {
                    groups.push((*group, None));
                    groups.len() - 1
                });
            let copies = groups[at].1.get_or_insert_default();
            copies.lanes.push(lane.clone());
            copies.stamp = stamp.get_or_insert_with(|| stamp_of(message)).clone();
            copies.only = at >= subscribed;
        }
    }
}

fn stamp_of(message: &Outgoing) -> Bytes {
    let stamp = Stamp {
        random: Bytes::copy_from_slice(&rand::random::<[u8; 10]>()),
        time_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
        client: message.publisher.as_str().into(),
        user: message.user.as_deref().map(|user| shown_name(user).into()),
        reason: String::new(),
    };
    stamp.to_bytes()
}

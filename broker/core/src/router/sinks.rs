//! Adds the copies for sinks to the commands that take a message into the session groups.

use std::sync::atomic::{AtomicU64, Ordering};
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

/// A wall clock that has gone back by more than this was wrong, so the stamps follow it.
const SET_BACK_US_MAX: u64 = 60_000_000;

/// Gives each stamp of a node a later time than the one before. A database of time series keeps only one point for each time.
#[derive(Debug, Default)]
pub(super) struct StampClock(AtomicU64);

impl StampClock {
    fn next_us(&self, wall_us: u64) -> u64 {
        let after = |last_us: u64| match last_us.checked_sub(wall_us) {
            Some(..SET_BACK_US_MAX) => last_us + 1,
            _ => wall_us,
        };
        let order = Ordering::Relaxed;
        let (Ok(last_us) | Err(last_us)) = self
            .0
            .fetch_update(order, order, |last_us| Some(after(last_us)));
        after(last_us)
    }
}

impl Matched {
    pub(super) fn lanes_for(&self, qos: QoS) -> impl Iterator<Item = &MatchedLane> {
        self.sinks
            .iter()
            .filter(move |one| one.takes_qos0 || qos > QoS::AtMostOnce)
    }

    /// `groups` are those with subscribers.
    #[inline]
    pub(super) fn add_lanes(&self, message: &Outgoing, clock: &StampClock, groups: &mut Groups) {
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
            copies.stamp = stamp
                .get_or_insert_with(|| stamp_of(message, clock))
                .clone();
            copies.only = at >= subscribed;
        }
    }
}

fn stamp_of(message: &Outgoing, clock: &StampClock) -> Bytes {
    let wall_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
    let stamp = Stamp {
        random: Bytes::copy_from_slice(&rand::random::<[u8; 10]>()),
        time_ms: wall_us / 1_000,
        time_us: clock.next_us(wall_us),
        client: message.publisher.as_str().into(),
        user: message.user.as_deref().map(|user| shown_name(user).into()),
        reason: String::new(),
    };
    stamp.to_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_rise_unless_the_clock_is_set_far_back() {
        let (clock, late) = (StampClock::default(), 2 * SET_BACK_US_MAX);
        let times = [5, 5, 3, 9, late, 7].map(|wall_us| clock.next_us(wall_us));
        assert_eq!(times, [5, 6, 7, 9, late, 7]);
    }
}

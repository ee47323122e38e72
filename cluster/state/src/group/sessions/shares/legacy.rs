//! The rules that only old logs, and clusters with older nodes, still need. They must never change.

use flotte_mqtt::QoS;
use flotte_proto::{JoinShare, LaneWish};

use super::member::{Terms, WIDE_WINDOW_MIN};

/// Level 9: the window in each lane of a member that joins without credit.
pub(super) fn lane_window(join: &JoinShare, lanes: u32) -> u32 {
    if join.window < WIDE_WINDOW_MIN {
        join.window.min(1)
    } else if join.options & 3 == QoS::ExactlyOnce as u32 {
        (join.window / lanes).max(1)
    } else {
        join.window
    }
}

/// Levels 9 and 10, whose joins have no wish: the limit of a member's unsettled bytes in a queue with lanes.
pub(super) fn bytes_max(terms: &Terms) -> Option<u64> {
    (terms.lane_ids > 0 && terms.lane_wish == LaneWish::NoWish).then_some(4 << 20)
}

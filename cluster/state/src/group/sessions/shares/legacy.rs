//! The rules that only old logs, and clusters with older nodes, still need. They must never change.

use flotte_mqtt::QoS;
use flotte_proto::{JoinShare, LaneWish, ShareStrategy};

use super::affinity::{score, topic_hash};
use super::member::{Terms, WIDE_WINDOW_MIN};
use super::share::{Share, ShareContext};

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

impl Share {
    /// Level 9: a busy member has settled messages as `Deferred`. The other members choose first.
    pub fn assign_deferred(&mut self, at: usize, context: &mut ShareContext<'_>) {
        let window = std::mem::take(&mut self.members[at].terms.window);
        self.assign(context);
        self.members[at].terms.window = window;
    }

    /// Below level 8, `Sticky` and `ByTopic` choose among the members with capacity. No message waits for its member.
    pub fn chosen_without_waiting(
        &self,
        sequence: u64,
        open: impl Iterator<Item = usize>,
    ) -> Option<usize> {
        if self.strategy == ShareStrategy::Sticky {
            return open.min();
        }
        let topic = topic_hash(&self.queue, sequence);
        open.max_by_key(|at| score(topic, self.members[*at].client_hash))
    }
}

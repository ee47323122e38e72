//! Applies the commands for the lanes of sinks. Any of them creates a missing lane, so no message can come too early.

use bytes::Bytes;
use flotte_cluster_sink_catalog::{LaneId, PREFIX};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{
    AdvanceLane, AdvanceLaneReply, BackupSession, EnqueueReply, Publication, Purge, SinkCopies,
};
use smallvec::SmallVec;

use super::{Effects, GroupState, NEVER_S};
use crate::group::sessions::{LaneView, Listing, PageSize, QueuedCopy, SessionNo};

impl GroupState {
    /// A lane that does not exist looks empty.
    pub fn sink_lane(&self, lane: &[u8], now_ms: u64) -> LaneView {
        let view = self
            .client(lane)
            .and_then(|client| self.sessions.lane_view(client.session?, now_ms));
        LaneView {
            delivered: self.sink_delivered.get(lane).copied().unwrap_or(0),
            ..view.unwrap_or_default()
        }
    }

    /// The copies of a lane from a number on, whether they are claimed or not.
    pub fn sink_page(&self, lane: &[u8], from: u64, size: PageSize) -> Vec<QueuedCopy> {
        self.client(lane)
            .and_then(|client| self.sessions.lane_page(client.session?, from, size))
            .unwrap_or_default()
    }

    /// The messages of a lane from a number on, also those on the disk.
    pub fn sink_listing(&self, lane: &[u8], from: u64) -> Listing {
        self.client(lane)
            .and_then(|client| self.sessions.lane_listing(client.session?, from))
            .unwrap_or_default()
    }

    /// For each lane, the command that would end it.
    pub fn sink_lane_ends(&self) -> Vec<Purge> {
        let clients = self
            .clients_from(PREFIX.as_bytes())
            .take_while(|(id, _)| id.starts_with(PREFIX.as_bytes()));
        let lanes = clients.filter(|(id, _)| LaneId::fits(id));
        lanes
            .map(|(id, client)| Purge {
                client: Bytes::copy_from_slice(id),
                away: true,
                epoch: client.epoch,
            })
            .collect()
    }

    /// `reply` is that of the subscribers.
    pub(super) fn enqueue_for_sinks(
        &mut self,
        message: &Publication,
        copies: &SinkCopies,
        reply: &mut EnqueueReply,
        effects: &mut Effects,
    ) {
        let lanes: SmallVec<[_; 4]> = copies
            .lanes
            .iter()
            .filter_map(|lane| self.open_sink_lane(lane))
            .collect();
        let enqueued = self
            .sessions
            .enqueue_in_lanes(message, copies, &lanes, self.time_ms);
        effects.updates.extend(enqueued.updates);
        reply.refused |= enqueued.is_refused;
        reply.unmatched = false;
    }

    pub(super) fn advance_lane(
        &mut self,
        command: &AdvanceLane,
        effects: &mut Effects,
    ) -> AdvanceLaneReply {
        let has_term = command.term != 0 && self.sessions.level >= FeatureLevel::REPUBLISHING;
        let is_late = has_term && command.term != self.term;
        if !is_late
            && !self.is_loading()
            && let Some(number) = self.open_sink_lane(&command.lane)
        {
            let lane = Bytes::copy_from_slice(&command.lane);
            *self.sink_delivered.entry(lane).or_default() +=
                self.sessions.advance_lane(number, command);
            effects.updates.push((*command.lane).into());
        }
        AdvanceLaneReply { is_late }
    }

    fn open_sink_lane(&mut self, lane: &Bytes) -> Option<SessionNo> {
        if let Some(client) = self.client(lane) {
            return client.session;
        }
        self.last_epoch += 1;
        self.load_session(
            BackupSession {
                client: lane.clone(),
                expiry_s: NEVER_S,
                ..BackupSession::default()
            },
            Default::default(),
        );
        self.client(lane)?.session
    }
}

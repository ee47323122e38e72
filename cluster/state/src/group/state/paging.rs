//! The last part of applying an entry: the paging of long queues.

use std::io;

use flotte_cluster_chunks::ChunkStore;
use flotte_cluster_types::id::GroupId;

use super::{Effects, GroupState};
use crate::group::sessions::{Round, Updates};

impl GroupState {
    /// Applies a whole entry, as the machine does, with chunks in memory. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn apply(
        &mut self,
        group: GroupId,
        index: u64,
        entry: &[u8],
        effects: &mut Effects,
    ) -> Result<bytes::Bytes, crate::meta::UnknownEntry> {
        let reply = self.apply_commands(group, index, entry, effects)?;
        if let Some(mut round) = self.begin_round(group) {
            while self
                .advance_round(&mut round, effects)
                .expect("the payloads are whole")
            {
                round.run_io().expect("the chunks are whole");
            }
        }
        Ok(reply)
    }

    pub fn chunk_store(&self) -> ChunkStore {
        self.sessions.paging.store.clone()
    }

    pub(in crate::group) fn begin_round(&mut self, group: GroupId) -> Option<Round> {
        self.sessions.begin_round(group, self.index, self.time_ms)
    }

    /// Returns `true` if the round goes on after [`Round::run_io`]. Readers may use the state meanwhile.
    pub(in crate::group) fn advance_round(
        &mut self,
        round: &mut Round,
        effects: &mut Effects,
    ) -> io::Result<bool> {
        let mut updates = Updates::default();
        let goes_on = self.sessions.advance_round(round, &mut updates)?;
        self.handle_paged(updates, effects);
        Ok(goes_on)
    }

    pub(super) fn evict_for_burst(&mut self, group: GroupId, effects: &mut Effects) {
        let (entry, mut updates) = ((group, self.index), Updates::default());
        self.sessions
            .evict_for_burst(entry, self.time_ms, &mut updates);
        self.handle_paged(updates, effects);
    }

    fn handle_paged(&mut self, updates: Updates, effects: &mut Effects) {
        if updates.moves {
            self.sessions.note_moves();
        }
        effects.add(updates);
    }
}

//! Rounds within an entry. One small message may make very many copies, so a single entry could fill the memory.

use std::io;

use flotte_cluster_process::task::long_step;
use flotte_cluster_types::id::GroupId;
use flotte_proto::{GiveWay, Measure};

use crate::group::sessions::{Sessions, Updates};

/// What the rounds within the current entry have done.
#[derive(Debug, Default)]
pub(super) struct Burst {
    /// The number of files that these rounds have created.
    pub created: u32,
    /// The last round has freed no memory or has failed, so this entry runs no further one.
    is_futile: bool,
    /// The copies in memory after the last cut.
    cut_copies: u64,
    /// The error of a failed round. The round at the end of the entry reports it.
    pub failure: Option<io::Error>,
}

impl Sessions {
    /// Makes room when the group has reached the entry's limit of copies, so that the next message does not find the queues
    /// stopped. It evicts queues first, and cuts them if that frees too little. The state stays locked meanwhile.
    pub(in crate::group) fn evict_for_burst(
        &mut self,
        (group, index): (GroupId, u64),
        now_ms: u64,
        updates: &mut Updates,
    ) {
        while self.is_at_copies_max() && !self.paging.burst.is_futile {
            let before = self.resident_bytes();
            let Some(packs) = &mut self.paging.rule.packs else {
                return;
            };
            packs.resident_bytes = packs.resident_bytes.min(before / 8 * 7);
            packs.broadcast_bytes = packs.broadcast_bytes.min(packs.resident_bytes);
            let result = long_step(|| self.run_round(group, index, now_ms, updates));
            self.paging.burst.is_futile = result.is_err() || self.resident_bytes() >= before;
            self.paging.burst.failure = result.err();
        }
        // A stop for memory does not apply to a "drop-old" queue with chunks, so only a cut can bound such queues.
        let most = self.paging.burst.cut_copies.max(self.copies_max) + self.copies_max / 4;
        if self.evicts() && self.resident_copies() > most {
            let largest = self.sizes(Measure::Resident).largest(0).yielding;
            let asked = GiveWay {
                trim_bytes: Some(largest / 8 * 7),
                measure: Measure::Resident.into(),
                ..GiveWay::default()
            };
            self.trim(&asked, now_ms);
            self.paging.burst.cut_copies = self.resident_copies();
        }
    }

    fn run_round(
        &mut self,
        group: GroupId,
        index: u64,
        now_ms: u64,
        updates: &mut Updates,
    ) -> io::Result<()> {
        if let Some(mut round) = self.begin_round(group, index, now_ms) {
            while self.advance_round(&mut round, updates)? {
                round.run_io()?;
            }
            self.paging.burst.created = round.created;
        }
        Ok(())
    }
}

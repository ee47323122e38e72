//! Stages the records that are not entries: truncations, purges and votes. They use the reserve of a segment.

use bytes::Bytes;

use super::format::{self, Kind, Label};
use super::writer::{Region, Writer};
use super::{GroupId, JournalError, LogPosition};

impl Writer {
    pub(super) fn put_truncate(&mut self, group: GroupId, from: u64) -> Result<(), JournalError> {
        let label = Label {
            kind: Kind::Truncate,
            group,
            index: from,
            term: 0,
        };
        self.put(label, &[], Region::Control).map(|_| ())
    }

    pub(super) fn put_reset(&mut self, group: GroupId) -> Result<(), JournalError> {
        let label = Label {
            kind: Kind::Truncate,
            group,
            index: 0,
            term: format::RESET,
        };
        self.put(label, &[], Region::Control)?;
        self.hard_state.entry(group).or_default().purged = None;
        Ok(())
    }

    pub(super) fn put_purge(
        &mut self,
        group: GroupId,
        upto: LogPosition,
    ) -> Result<(), JournalError> {
        let label = Label {
            kind: Kind::Purge,
            group,
            index: upto.index,
            term: upto.term,
        };
        let (segment, _) = self.put(label, &[], Region::Control)?;
        let hard_state = self.hard_state.entry(group).or_default();
        if hard_state
            .purged
            .is_none_or(|(boundary, _)| boundary.index <= upto.index)
        {
            hard_state.purged = Some((upto, segment));
        }
        Ok(())
    }

    pub(super) fn put_vote(&mut self, group: GroupId, vote: &Bytes) -> Result<(), JournalError> {
        let label = Label {
            kind: Kind::Vote,
            group,
            index: 0,
            term: 0,
        };
        let (segment, _) = self.put(label, vote, Region::Control)?;
        self.hard_state.entry(group).or_default().vote = Some((vote.clone(), segment));
        Ok(())
    }
}

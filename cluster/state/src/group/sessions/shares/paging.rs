//! Runs the steps of long queues on the queues of shared subscriptions. See `parking` for what a share decides.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkFile;
use flotte_proto::{ChunkCopy, Fate};

use super::parking::ParkingStep;
use super::{Apply, Shares};
use crate::group::sessions::queue::{Demand, Queue};
use crate::group::sessions::{Counts, PayloadFiles};

impl Shares {
    /// Runs one step on a queue, and assigns what that has loaded. Returns `None` if the share does not exist.
    pub(in crate::group::sessions) fn page_queue<R>(
        &mut self,
        text: &str,
        apply: &mut Apply<'_>,
        step: impl FnOnce(&mut Queue, Demand, &mut PayloadFiles, &mut Counts) -> R,
    ) -> Option<R> {
        let share = self.all.get_mut(text)?;

        let (demand, head_end) = (
            share.demand(self.spill_rule, apply.now_ms),
            share.queue.head_end(),
        );
        self.files.lanes = share.lane.count();
        let result = step(&mut share.queue, demand, &mut self.files, apply.counts);
        if share.queue.head_end() > head_end {
            self.change(text, apply, |_, _| ());
        }
        Some(result)
    }

    /// Like `Sums::readers`. Takes time in proportion to all shares.
    pub(in crate::group::sessions) fn readers(&self) -> u64 {
        let all = self.all.values();
        all.filter(|one| one.queue.needs_part() && one.is_read())
            .count() as u64
    }

    /// Each queue with its name, and with what its members need.
    pub(in crate::group::sessions) fn demands(
        &self,
        now_ms: u64,
    ) -> impl Iterator<Item = (&Arc<str>, &Queue, Demand)> {
        let all = self.all.values();
        all.map(move |share| {
            (
                &share.text,
                &share.queue,
                share.demand(self.spill_rule, now_ms),
            )
        })
    }

    pub(in crate::group::sessions) fn demand_of(
        &self,
        text: &str,
        now_ms: u64,
    ) -> Option<(&Queue, Demand)> {
        let share = self.all.get(text)?;
        Some((&share.queue, share.demand(self.spill_rule, now_ms)))
    }

    pub(in crate::group::sessions) fn parking_step(
        &self,
        text: &str,
        now_ms: u64,
    ) -> Option<ParkingStep> {
        self.all.get(text)?.parking_step(self.spill_rule, now_ms)
    }

    /// `content` is that of the chunk to unpark. `create` makes a file. Fails on a disk error.
    pub(in crate::group::sessions) fn run_parking(
        &mut self,
        text: &str,
        step: &ParkingStep,
        content: Vec<ChunkCopy>,
        apply: &mut Apply<'_>,
        create: impl FnMut(Bytes) -> ChunkFile,
    ) -> io::Result<()> {
        let rule = self.spill_rule;
        let result = self.change(text, apply, |share, context| {
            match *step {
                ParkingStep::Search => share.park(rule, context.counts, create)?,
                ParkingStep::Unpark(place, _) => share.unpark(place, content, context),
                ParkingStep::Expire(place) => {
                    share.drop_parked(place, Some(Fate::Expired), context.counts)
                }
            }
            Ok(())
        });
        result.unwrap_or(Ok(()))
    }
}

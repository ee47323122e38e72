//! Moves messages of a lane to the dead letters.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_cluster::handle::Refused;
use futures::future::try_join_all;
use tokio::time::sleep;

use super::witness::WITNESSES_MAX;
use super::{Assignment, Pump};
use crate::course::Answer;
use crate::record::Stamped;

/// How often a lane looks whether the dead letters have room. It waits this long again for each MiB of its letter.
const ROOM_EVERY: Duration = Duration::from_secs(1);

impl Pump<'_> {
    /// Tells whether an operator has skipped the first message.
    pub(super) fn take_skip(&mut self) -> bool {
        self.suspect.take_if(|suspect| suspect.number != self.next);
        let Some(suspect) = self.suspect.take_if(|suspect| suspect.skip.is_cancelled()) else {
            return false;
        };
        self.skipped_end = match self.assignment.lane.view() {
            Some(view) if suspect.skips_run.load(Ordering::Acquire) => view.end,
            _ => self.next + 1,
        };
        true
    }

    /// Takes the answer for the first `count` messages. Tells whether the first is a dead letter, whatever the course says.
    pub(super) fn needs_no_evidence(&mut self, count: usize, answer: Answer) -> bool {
        match answer {
            Answer::Unsendable if self.is_of_place => return true,
            Answer::Unsendable | Answer::Refused | Answer::Failed | Answer::TimedOut => {
                return count == 1 && self.next < self.skipped_end;
            }
            Answer::Taken => self.skipped_end = 0,
            Answer::Empty | Answer::Throttled(_) | Answer::Away => {}
        }
        false
    }

    /// Makes dead letters of the first message. If its place is the cause, the claimed ones with a closed place follow it.
    pub(super) async fn bury_first(&mut self) -> Result<(), Refused> {
        self.suspect = None;
        let count = if self.is_of_place {
            WITNESSES_MAX as usize
        } else {
            1
        };
        let claimed_end = self
            .assignment
            .lane
            .view()
            .map_or(0, |view| view.claimed_end);
        let first = self.waiting(
            count,
            self.plan.settings.batch_max_bytes.into(),
            claimed_end,
        );
        let Some(mut batch) = self.batch_of(&first) else {
            return Ok(());
        };
        let reason = match self.next < self.skipped_end {
            true => &format!("an operator has skipped it: {}", self.why),
            false => &self.why,
        };
        batch.refuse(reason, &self.closed_places);
        if self.is_of_place {
            self.course.handle_place_buried();
        } else {
            self.course.handle_buried();
        }
        self.finish(batch).await
    }
}

impl Assignment {
    /// Stores dead letters. The lane waits while they have no room, so no message is lost.
    pub(super) async fn bury(&self, mut letters: Vec<Stamped>) -> Result<(), Refused> {
        let mut count = letters.len();
        while let Some(first) = letters.first() {
            self.outages.warn(
                &self.sink,
                "a sink has new dead letters: see `flotte ctl sinks dead`",
                &first.stamp.reason,
            );
            let dead = self.cluster.sinks().lane(self.sink.dead_lane())?;
            let pause = ROOM_EVERY * (1 + (first.message.payload.len() >> 20) as u32);
            let added = letters
                .iter()
                .take(count)
                .map(|one| dead.add(&self.lane, one.message.clone(), one.stamp.to_bytes()));
            let added = try_join_all(Vec::from_iter(added)).await?;
            let mut results = added.iter();
            letters.retain(|_| results.next() != Some(&true));
            count = letters.len();
            if added.contains(&false) {
                self.report("there is no room for more dead letters: resend or drop them, or raise `queue_max_bytes` or the limits of backlogs".into());
                // A refused letter goes through the log too, so try only one.
                count = 1;
                sleep(pause).await;
            }
        }
        Ok(())
    }
}

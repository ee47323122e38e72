//! Finds a later message that a lane can send ahead, claims enough messages for that, and repeats it if it came too early.

use flotte_cluster::handle::{QueuedCopy, Refused, SinkLane};
use flotte_cluster::wire::AdvanceLane;
use tokio::time::Instant;

use super::Pump;
use crate::batch::{Item, Progress};
use crate::course::{Answer, Next};
use crate::record::Stamped;

/// A lane that needs a witness claims up to this much. A claim stays in memory.
pub(super) const WITNESSES_MAX: u64 = 5_000;
const WITNESS_BYTES_MAX: u64 = 64 << 20;
/// No shortage cuts a claim. So those of a sink on one node may take only this part of the limits of all backlogs.
const BUDGET_PART: u64 = 8;
/// Probes take so many of the newest messages in turn: one may be bad, and a repeat proves little.
const PROBED_MAX: u64 = 64;

impl Pump<'_> {
    pub(super) async fn find_witness(&mut self) -> Result<Option<QueuedCopy>, Refused> {
        let claimed_end = |lane: &SinkLane| lane.view().map_or(0, |view| view.claimed_end);
        let lane = &self.assignment.lane;
        Ok(match self.choose_witness(claimed_end(lane)) {
            None if self.claim_witnesses().await? => self.choose_witness(claimed_end(lane)),
            found => found,
        })
    }

    /// Sends a probe if that is due. It stays in the lane, and is sent again in its place.
    pub(super) async fn go_on_without_witness(&mut self) -> Next {
        let view = self.assignment.lane.view().unwrap_or_default();
        let unclaimed = view.claimable_end - view.claimed_end;
        if unclaimed == 0 || !self.course.takes_probe() {
            let waiting = view.end.saturating_sub(self.next + self.ahead.len() as u64);
            return self.course.handle_no_witness(waiting);
        }
        let number = view.end - 1 - self.probes % unclaimed.min(PROBED_MAX);
        self.probes += 1;
        let found = self.assignment.lane.listing(number).next();
        let copy = found
            .and_then(Result::ok)
            .map(|(sequence, message)| QueuedCopy {
                sequence,
                message: Some(message),
                qos: 1,
                retain: false,
                subscription_ids: Default::default(),
                is_repeated: false,
            });
        let mut batch = self.batch_of(copy.as_slice()).unwrap_or_default();
        let (began, answer) = if batch.items.is_empty() {
            (Instant::now(), Answer::Empty)
        } else {
            let (began, result) = self.send(&mut batch.items).await;
            (
                began,
                result.map_or_else(|failure| failure.answer, |()| Answer::Taken),
            )
        };
        self.tell(
            &[number],
            batch.times_ms(|_| true),
            began..Instant::now(),
            answer,
        )
    }

    /// Returns whether the claim may have grown. No limit drops a claimed message, so half of a small queue stays unclaimed. Refused
    /// messages need no such room, because they leave a full lane.
    pub(super) async fn claim_witnesses(&mut self) -> Result<bool, Refused> {
        let lane = &self.assignment.lane;
        let Some(view) = lane.view().filter(|view| self.claims(view)) else {
            return Ok(false);
        };
        let part = if self.course.is_refused() { 1 } else { 2 };
        let claim_messages = (u64::from(view.limits.messages) / part).clamp(2, WITNESSES_MAX);
        let may_grow = view.claimed_end < view.claimable_end.min(view.first + claim_messages);
        if may_grow {
            let command = AdvanceLane {
                claim_messages,
                claim_bytes: self.claim_bytes_max().min(view.limits.bytes / part),
                ..self.advance(0)
            };
            lane.advance(command).await?;
        }
        Ok(may_grow)
    }

    /// The failing lanes share their part of the budget. The first message comes on top, because even a large one needs a witness.
    fn claim_bytes_max(&self) -> u64 {
        let budget = self.assignment.cluster.queues().backlog_budget();
        let lanes = (self.plan.health.lock().failing()).clamp(1, self.plan.settings.lanes);
        let share = budget.memory_max.min(budget.disk_max) / BUDGET_PART / u64::from(lanes);
        let first = self.waiting(1, 0, self.next + 1).pop();
        let first_bytes = first.and_then(|copy| Some(copy.message?.held_bytes()));
        WITNESS_BYTES_MAX.min(share + first_bytes.unwrap_or(0))
    }

    /// Takes the items of an attempt. If the target has stored a message after a witness of its publisher, that witness is sent again.
    /// So the last arrivals are always in order.
    pub(super) fn keep_order(&mut self, items: &[Item], is_witness: bool) {
        self.witnesses = self.witnesses.split_off(&self.next);
        let stored = items
            .iter()
            .filter(|item| item.progress == Progress::Stored);
        for item in stored {
            let publisher = &item.stamped.stamp.client;
            let too_early = self
                .witnesses
                .extract_if(item.number.., |_, other| other == publisher);
            for (number, _) in too_early {
                self.ahead.remove(&number);
            }
            if is_witness {
                self.witnesses.insert(item.number, publisher.clone());
            }
        }
    }

    /// The number of the next witness that the target has stored. A batch ends there, because that one may have to follow it.
    pub(super) fn next_witness(&self) -> Option<u64> {
        let (number, _) = self.witnesses.range(self.next + 1..).next()?;
        Some(*number)
    }

    fn choose_witness(&mut self, claimed_end: u64) -> Option<QueuedCopy> {
        let (lane, next, ahead) = (&self.assignment.lane, self.next, &self.ahead);
        let waiting = || {
            let copies = lane.page(next, claimed_end.saturating_sub(next) as usize, u64::MAX);
            let open = (copies.into_iter()).filter(|copy| !ahead.contains_key(&copy.sequence));
            open.map(|copy| {
                let head = copy.message.and_then(|one| Stamped::head_of(&one).ok());
                (copy.sequence, head.map(|one| one.stamp.client))
            })
        };
        lane.page(self.course.choose_witness(waiting)?, 1, 0).pop()
    }
}

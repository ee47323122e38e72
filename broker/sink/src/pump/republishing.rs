//! Publishes a batch into the cluster. The node reports on each message, so no batch is halved, and no witness is sent.
//!
//! A late repeat could replace a newer retained output for ever. Two rules prevent that. Each output carries the epoch of the pump's
//! [`Tenure`], so the fences refuse those of a former pump. And a former pump settles nothing, so the new one repeats all up to the newest.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use flotte_cluster::fences::FENCED_MS;
use flotte_cluster::handle::{Refused, Tenure};
use flotte_cluster::wire::{Fate, Origin};
use flotte_mqtt::ClientId;
use tokio::time::{Instant, sleep, timeout};

use super::{Pump, patience};
use crate::batch::Batch;
use crate::course::Next;
use crate::republish::{Outlet, Output, Unpublished};

/// A longer wait for the subscribers' queues shows in the state of the sink. A repeat would only double the messages for the others.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(5);
const ASK_EVERY: Duration = Duration::from_millis(50);
const PAUSE: Duration = Duration::from_millis(500);

impl Pump<'_> {
    pub(super) async fn republish(
        &mut self,
        outlet: &dyn Outlet,
        (tenure, began): (Tenure, Instant),
        mut batch: Batch,
    ) -> Result<Next, Refused> {
        let assignment = self.assignment;
        let publisher = ClientId::try_from(assignment.lane.id.clone()).unwrap_or_default();
        let is_young = began.elapsed() < Duration::from_millis(FENCED_MS);
        let (mut outputs, mut numbers) = (Vec::new(), Vec::new());
        for item in &mut batch.items {
            let resent_from_ms =
                (assignment.holds_dead_letters()).then_some(item.stamped.stamp.time_ms);
            for mut message in std::mem::take(&mut item.outputs) {
                message.publisher = publisher.clone();
                let origin = Origin {
                    epoch: tenure.epoch,
                    overtakes: is_young || message.retain,
                    ..Origin::default()
                };
                numbers.push(item.number);
                outputs.push(Output {
                    message,
                    origin,
                    resent_from_ms,
                });
            }
        }
        let weigh = |output: &Output| patience::weight(output.message.held_bytes());
        let weight = outputs.iter().map(weigh).sum();
        let newest_ms = *batch.times_ms(|_| true).end();
        let mut published = pin!(outlet.publish(outputs));
        let outcomes = match timeout(QUIET_WAIT_MAX, &mut published).await {
            Ok(outcomes) => outcomes,
            Err(_) => {
                assignment.report(
                    "a node or session group does not confirm the outputs: see `flotte ctl status`"
                        .into(),
                );
                published.await
            }
        };
        let (mut refused, mut next) = (BTreeMap::new(), Next::Batch);
        for (number, outcome) in numbers.into_iter().zip(outcomes) {
            match outcome {
                Ok(()) => {}
                Err(Unpublished::Refused(why)) => _ = refused.entry(number).or_insert(why),
                Err(Unpublished::ForNow(why)) => {
                    (self.why, next) = (why, Next::Pause(PAUSE));
                    batch.forget_items_from(number);
                }
            }
        }
        for mut item in std::mem::take(&mut batch.items) {
            if let Some(reason) = refused.remove(&item.number) {
                let fate = batch
                    .fates
                    .iter_mut()
                    .find(|(number, _)| *number == item.number);
                fate.into_iter().for_each(|(_, fate)| *fate = Fate::Handed);
                item.stamped.stamp.reason = reason;
                batch.dead.push(item.stamped);
            }
        }
        self.finish(batch).await?;
        let has_backlog = (assignment.lane.view()).is_some_and(|view| self.next < view.claimed_end);
        if weight > 0 && self.patience.handle_batch(weight, newest_ms, has_backlog) {
            self.await_subscribers(outlet).await;
        }
        Ok(next)
    }

    async fn await_subscribers(&mut self, outlet: &dyn Outlet) {
        let assignment = self.assignment;
        while self.patience.may_wait() && assignment.is_valid() {
            let began = Instant::now();
            let is_too_fast = outlet.is_too_fast(&assignment.sink.record.name).await;
            if is_too_fast {
                sleep(ASK_EVERY).await;
            }
            self.patience.handle_wait(began.elapsed());
            if !is_too_fast {
                return;
            }
        }
    }
}

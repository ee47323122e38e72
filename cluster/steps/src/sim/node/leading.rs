//! Connects the leader's steps to the modelled log, and models the ReadIndex.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_state::leader::{Draft, Screening, not_leader, responses};
use flotte_cluster_state::state_time::LeaderClock;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::replica::ProposeError;
use flotte_proto::envelope::Body;
use flotte_proto::{Batch, PackRule, ProposeRequest, SpillRule};

use super::process::{Asker, Process, Then, ms};
use crate::sim::world::ctx::{Ctx, id_of};
use crate::sim::world::net::MS;

/// The leader's side of proposals to one group.
#[derive(Default)]
pub struct Leading {
    waiting: VecDeque<(Batch, Asker)>,
    /// The submitted entries, by index and term.
    in_flight: BTreeMap<(u64, u64), Vec<Asker>>,
    clock: LeaderClock,
}

impl Process {
    /// The leader of a group, as the local replica sees it.
    pub fn leader(&self, ctx: &Ctx, group: GroupId) -> Option<NodeId> {
        ctx.view(group, self.idx).leader.map(id_of)
    }

    pub fn term_led(&self, ctx: &Ctx, group: GroupId) -> Option<u64> {
        let view = ctx.view(group, self.idx);
        (view.leader == Some(self.idx)).then_some(view.term)
    }

    pub fn take_batch(&mut self, ctx: &mut Ctx, asker: Asker, request: ProposeRequest) {
        let (group, batch) = (GroupId(request.group), request.batch.unwrap_or_default());
        if !self.replicas.contains_key(&group) {
            return self.respond(ctx, asker, Body::ProposeResponse(not_leader(None)));
        }
        let stored = self
            .group(group)
            .and_then(|state| state.stored_reply(&batch));
        if let Err(response) = Screening::new(group, &batch, self.meta()).finish(&batch, stored) {
            return self.respond(ctx, asker, response.map(Body::ProposeResponse));
        }
        self.leading(group).waiting.push_back((batch, asker));
        let delay = Duration::from_nanos(ctx.rng.below(2 * MS));
        self.after(ctx, delay, move |this, ctx| this.submit(ctx, group));
    }

    /// Puts the waiting batches into the log.
    pub fn submit(&mut self, ctx: &mut Ctx, group: GroupId) {
        if !self.replicas.contains_key(&group) {
            return;
        }
        let (idx, term_led) = (self.idx, self.term_led(ctx, group));
        let (wall, now) = (ctx.machines[idx].wall_ms(ctx.now), ctx.instant(idx));
        let (carried, level) = (
            self.replicas[&group].time.carried(),
            self.meta().feature_level(),
        );
        while let leading = self.leading(group)
            && !leading.waiting.is_empty()
            && let Some(time_ms) = leading.clock.poll(term_led, carried, wall, now)
        {
            let (mut draft, mut askers) = (Draft::default(), Vec::new());
            while draft.has_capacity()
                && let Some((batch, asker)) = leading.waiting.pop_front()
            {
                draft.push(batch);
                askers.push(asker);
            }
            let Some(term) = term_led else {
                self.answer(
                    ctx,
                    askers,
                    Err(ProposeError::NotLeader(self.leader(ctx, group))),
                );
                continue;
            };
            ctx.note(|| format!("node {idx}, group {group}, term {term}: an entry at {time_ms}"));
            // Tiny chunks, and now and then a leader that makes none.
            let rule = SpillRule {
                chunk_copies: 2,
                begin_copies: 2,
                disk_percent: 10_000,
                passed_max: 64,
                free_mib: 0,
                head_kib: 0,
                // Every second leader is short of memory.
                packs: (term % 2 == 0).then_some(PackRule {
                    resident_bytes: 1 << 10,
                    readers_bytes: 1 << 9,
                    spare_percent: 10_000,
                    join_from: 2,
                    broadcast_bytes: 1 << 10,
                    free_percent: 0,
                    packs_max_bytes: u64::MAX,
                    waiting_max: 2 * u32::from(term % 4 == 0),
                }),
            };
            draft.spill((term % 4 != 3).then_some(rule), level);
            // The entry of a node that only believes that it leads is never applied.
            let index = ctx.append(group, idx, term, draft.seal(time_ms, level));
            let key = (index.unwrap_or(0), term);
            leading.in_flight.entry(key).or_default().extend(askers);
        }
    }

    /// Answers the proposers of an entry that was applied here.
    pub fn answer_entry(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        index: u64,
        term: u64,
        reply: Bytes,
    ) {
        if let Some(askers) = self.leading(group).in_flight.remove(&(index, term)) {
            self.answer(ctx, askers, Ok(reply));
        }
    }

    fn answer(&self, ctx: &mut Ctx, askers: Vec<Asker>, result: Result<Bytes, ProposeError>) {
        let mut responses = responses(result, askers.len()).into_iter();
        for asker in askers {
            self.respond(ctx, asker, responses.next().map(Body::ProposeResponse));
        }
    }

    pub fn leader_changed(&mut self, ctx: &mut Ctx, group: GroupId) {
        if self.term_led(ctx, group).is_none() {
            for askers in std::mem::take(&mut self.leading(group).in_flight).into_values() {
                // The other proposers get no answer, whatever happens to their entry.
                if ctx.rng.percent(50) {
                    self.answer(ctx, askers, Err(ProposeError::Lost));
                }
            }
        }
        self.submit(ctx, group);
        self.sync_time(ctx, group);
        self.abandon_proposals(ctx, group);
    }

    fn leading(&mut self, group: GroupId) -> &mut Leading {
        self.leaders.entry(group).or_default()
    }

    /// Repeats quorum rounds until one confirms that this node leads, or the node learns that it does not.
    pub fn read_index(&mut self, ctx: &mut Ctx, group: GroupId, then: impl Then<Option<u64>>) {
        let Some(term) = self.term_led(ctx, group) else {
            return self.after(ctx, ms(0), |this, ctx| then(this, ctx, None));
        };
        let log = &ctx.logs[&group];
        let index = log.committed.max(log.first_of_term);
        let delay = Duration::from_nanos(ctx.rng.range(MS / 5, 8 * MS));
        self.after(ctx, delay, move |this, ctx| {
            if ctx.logs[&group].is_led_by(this.idx, term) && ctx.has_quorum(group, this.idx) {
                let delay = Duration::from_nanos(ctx.rng.below(20 * MS));
                this.after(ctx, delay, move |this, ctx| then(this, ctx, Some(index)));
            } else {
                this.after(ctx, ms(20), move |this, ctx| {
                    this.read_index(ctx, group, then)
                });
            }
        });
    }
}

//! Which parked chunks a member may pass: those that hold no message for it. The answer needs no file. It may be a needless "no" after
//! members have changed. The member then loads the chunk, and may pass the new chunks that are made of it.

use std::collections::BTreeMap;

use flotte_proto::ShareStrategy;
use flotte_proto::chunk_refuser::Extent;

use super::share::Share;
use super::slots::Slots;
use crate::group::sessions::queue::ParkedChunk;

impl Share {
    /// Call it after members have joined, left, stalled or changed places.
    pub fn handle_members_changed(&mut self) {
        self.returned.handle_members_changed();
        self.awaits_checks |= self
            .members
            .iter()
            .any(|one| one.terms.checked_bytes_min.is_some());
        for member in &mut self.members {
            member.passed_chunks = 0;
        }
        self.pass_from(0);
    }

    pub fn handle_chunk_parked(&mut self, place: usize) {
        for at in 0..self.members.len() {
            let passed = self.members[at].passed_chunks;
            if passed >= place {
                self.members[at].passed_chunks = if self.may_pass(at, &self.queue.parked()[place]) {
                    passed + 1
                } else {
                    place
                };
            }
        }
    }

    pub fn handle_chunk_removed(&mut self, place: usize) {
        for member in &mut self.members {
            member.passed_chunks -= usize::from(member.passed_chunks > place);
        }
        self.pass_from(place);
    }

    /// Lets the members that stand before this chunk go as far as they may.
    fn pass_from(&mut self, from: usize) {
        let mut moving = Vec::from_iter(
            (0..self.members.len()).filter(|at| self.members[*at].passed_chunks == from),
        );
        // Most chunks repeat the slots of earlier ones, and need no check.
        let mut checked: BTreeMap<_, Slots> = BTreeMap::new();
        for one in self.queue.parked().range(from..) {
            if checked
                .entry((&one.owner, &one.refusers))
                .or_default()
                .merge(&Slots::of(one))
            {
                moving.retain(|at| self.may_pass(*at, one));
            }
            if moving.is_empty() {
                return;
            }
            for at in &moving {
                self.members[*at].passed_chunks += 1;
            }
        }
    }

    /// A member passes what it has refused, and what the strategy would rather give to a member that has refused nothing of the chunk.
    pub fn may_pass(&self, at: usize, one: &ParkedChunk) -> bool {
        let member = &self.members[at];
        let refused = one.refused_by(&member.client);
        if member.node.is_none() || refused == Extent::All {
            return member.node.is_some();
        }
        let is_willing = |other: usize| {
            self.members[other].node.is_some()
                && one.refused_by(&self.members[other].client) == Extent::None
        };
        if self.strategy != ShareStrategy::WaitByTopic {
            return self.strategy == ShareStrategy::WaitSticky && (0..at).any(is_willing);
        }
        let owner = one
            .owner
            .as_ref()
            .and_then(|client| self.place_of(client))
            .filter(|owner| is_willing(*owner));
        if refused == Extent::Preferred
            && owner.is_some_and(|owner| member.is_stalled || !self.members[owner].is_stalled)
        {
            return true;
        }
        Slots::of(one).iter().all(|slot| {
            // The owner nearly always ends this search.
            let mut others = owner.into_iter().chain(0..self.members.len());
            others.any(|other| {
                (self.members[other].rank(slot), other) > (member.rank(slot), at)
                    && is_willing(other)
            })
        })
    }
}

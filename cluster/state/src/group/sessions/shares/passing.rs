//! Which parked chunks a member may pass: those that hold no message for it. The answer needs no file. It may be a needless "no" after
//! members have changed. The member then loads the chunk, and may pass the new chunks that are made of it.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotte_proto::ShareStrategy;
use flotte_proto::chunk_refuser::Extent;
use twox_hash::XxHash3_64;

use super::member::Member;
use super::share::Share;
use super::slots::Slots;
use crate::group::sessions::queue::ParkedChunk;

impl Share {
    /// Call it after members have joined, left, stalled or changed places.
    pub fn handle_members_changed(&mut self) {
        self.returned.handle_members_changed();
        for member in &mut self.members {
            member.passed_chunks = 0;
        }
        self.pass_from(0);
    }

    pub fn handle_chunk_parked(&mut self, place: usize) {
        let beyond = (0..self.members.len()).filter(|at| self.members[*at].passed_chunks >= place);
        let (passing, stopped): (Vec<usize>, Vec<usize>) =
            beyond.partition(self.passes(&self.queue.parked()[place]));
        for at in passing {
            self.members[at].passed_chunks += 1;
        }
        for at in stopped {
            self.members[at].passed_chunks = place;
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
                .entry(&one.readers)
                .or_default()
                .merge(&Slots::of(one))
            {
                moving.retain(self.passes(one));
            }
            if moving.is_empty() {
                return;
            }
            for at in &moving {
                self.members[*at].passed_chunks += 1;
            }
        }
    }

    /// Returns a test of whether the member at a place may pass this chunk.
    pub fn passes(&self, one: &ParkedChunk) -> impl Fn(&usize) -> bool {
        let readers = &one.readers;
        let has_refused = |member: &Member| one.refused_by(&member.client) == Extent::All;
        let reads_none = move |member: &Member| {
            readers
                .excluding
                .binary_search(&member.terms.rights)
                .is_ok()
                || has_refused(member)
        };
        // If no member may read a chunk, all must be asked, so that it is dropped.
        let has_reader = !self.members.iter().all(reads_none);
        move |&at| {
            let member = &self.members[at];
            if member.node.is_none() || has_refused(member) {
                return member.node.is_some();
            }
            has_reader && reads_none(member)
                || !readers.lineups.is_empty()
                    && readers
                        .lineups
                        .binary_search(&self.lineup(at, &readers.owners))
                        .is_ok()
                || self.prefers_others(at, one)
        }
    }

    /// A hash of all that decides between a member and these sorted owners, besides refusals.
    pub fn lineup(&self, at: usize, owners: &[Arc<[u8]>]) -> u64 {
        let client = &self.members[at].client;
        let rivals = self.members.iter().filter(|one| {
            one.node.is_some()
                && (one.client == *client || owners.binary_search(&one.client).is_ok())
        });
        rivals.fold(self.strategy as u64, |hash, one| {
            XxHash3_64::oneshot_with_seed(hash ^ one.terms.rights, &one.client)
                .rotate_left(one.is_stalled.into())
        })
    }

    /// Tells whether the strategy would rather give each message to a member that has refused none, and may read what this one may.
    fn prefers_others(&self, at: usize, one: &ParkedChunk) -> bool {
        let member = &self.members[at];
        let is_willing = |other: &Member| {
            other.node.is_some()
                && one.refused_by(&other.client) == Extent::None
                && (self.rights.covers(other.terms.rights, member.terms.rights)
                    || one
                        .readers
                        .admitting
                        .binary_search(&other.terms.rights)
                        .is_ok())
        };
        if self.strategy != ShareStrategy::WaitByTopic {
            return self.strategy == ShareStrategy::WaitSticky
                && self.members[..at].iter().any(is_willing);
        }
        let owner = one
            .readers
            .owners
            .first()
            .and_then(|client| self.place_of(client));
        Slots::of(one).iter().all(|slot| {
            // The owner nearly always ends this search.
            let mut others = owner.into_iter().chain(0..self.members.len());
            others.any(|other| {
                (self.members[other].rank(slot), other) > (member.rank(slot), at)
                    && is_willing(&self.members[other])
            })
        })
    }
}

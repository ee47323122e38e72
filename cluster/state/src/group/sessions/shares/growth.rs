//! Gives lanes to a queue that began without them. No job moves.
//!
//! ```text
//!   home:   no lanes --AddLanes--> begun --all lanes exist--> cut --the old jobs are done--> open
//!   lane:                          shut: it stores, and serves only cleared members -------> open
//! ```
//! From the cut on, the home group sends the publishers of other lanes away. Its jobs from before the cut are *old*. A member is
//! *cleared* when no old job can come to it any more, so the jobs of a lane do not pass earlier ones of their publishers.

use flotte_cluster_types::id::GroupId;
use flotte_proto::add_lanes_reply::Result as Added;
use flotte_proto::{AddLanes, LaneGate, LaneGrowth, LaneWish, ShareLane, ShareStrategy};

use super::affinity::score;
use super::member::{Given, Member, WIDE_WINDOW_MIN};
use super::moves::Moves;
use super::share::Share;
use super::{Apply, Shares};

/// How long a member may keep an old job before it gets later ones. It may wait for a whole batch.
const KEPT_MAX_MS: u64 = 1_000;
/// How long a lane that may open waits for members that only the home group has.
const JOINED_WITHIN_MS: u64 = 5_000;

/// How a queue without lanes can get them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Growing {
    /// When the cluster has more nodes than replicas.
    Automatic,
    /// The queue is older than that rule, or comes from a backup.
    OnRequest,
    /// Also only on request, because a member takes few jobs at a time, or its node forbids lanes.
    Unwanted,
}

impl Shares {
    /// Applies one of the two steps in the home group. `index` is that of the entry.
    pub fn add_lanes(&mut self, add: &AddLanes, index: u64, now_ms: u64) -> Added {
        let text = str::from_utf8(&add.share).unwrap_or_default();
        let share = self.all.get_mut(text);
        let Some(share) = share.filter(|one| one.other_lane().is_none()) else {
            return Added::NoQueue;
        };
        match (share.lane, add.cut) {
            (None, Some(_)) => return Added::NoQueue,
            (None, None) if share.is_sticky() => return Added::IsSticky,
            (None, None) => share.begin_growth(ShareLane {
                count: add.count,
                generation: index,
                home: true,
                added: true,
            }),
            (Some(lane), cut) if cut == Some(lane.generation) => share.cut(now_ms),
            (Some(_), _) => {}
        }
        if share.awaits_cut() {
            Added::Adding
        } else {
            Added::Present
        }
    }

    /// The group that takes a publisher's messages instead of this home group, and the generation of its lane.
    pub fn moved_to(&self, text: &[u8], publisher: &[u8]) -> Option<(GroupId, u64)> {
        let share = self.all.get(str::from_utf8(text).ok()?)?;
        let lane = share.lane.filter(|lane| lane.added && lane.home)?;
        // Each session group has an added lane, so the count also gives the home group.
        let group = GroupId::of(publisher, lane.count);
        (!share.awaits_cut() && group != GroupId::of(text, lane.count))
            .then_some((group, lane.generation))
    }

    /// Tells whether a message on the detour is for a queue that has ended. A later queue must not take it: a repeat may have come
    /// to another of its groups. Each number is 0 unless the message is on that part of the detour.
    pub fn has_ended_for(&self, text: &[u8], generation: u64, detour_version: u64) -> bool {
        let share = || self.all.get(str::from_utf8(text).ok()?);
        let has_lane = || {
            share()
                .and_then(|one| one.lane)
                .is_some_and(|lane| lane.generation == generation)
        };
        generation > 0 && !has_lane()
            || detour_version > 0 && share().is_some_and(|one| one.version > detour_version)
    }

    /// Looks at the old jobs in the home group. Returns `None` unless the share has added lanes, and has had its cut.
    pub fn gate(&mut self, text: &[u8], now_ms: u64) -> Option<LaneGate> {
        let share = self.all.get_mut(str::from_utf8(text).ok()?)?;
        share.lane.filter(|lane| lane.added && lane.home)?;
        let mut gate = match share.growth {
            Some(growth) => share.review_old_jobs(growth.cut_ms?, &self.moves, now_ms),
            None => LaneGate::default(),
        };
        gate.cleared.sort_unstable();
        gate.stalled.sort_unstable();
        (gate.open, gate.members) = (share.growth.is_none(), share.members_hash());
        Some(gate)
    }

    /// Applies the gate of the home group to this group's lane.
    pub fn pass_gate(&mut self, text: &str, gate: &LaneGate, apply: &mut Apply<'_>) {
        if self.all.get(text).is_some_and(Share::is_shut) {
            self.change(text, apply, |share, context| {
                share.pass_gate(gate, context.now_ms);
            });
        }
    }

    /// The shares of this home group whose lanes must be created, so that the cut can follow.
    pub fn awaiting_cut(&self) -> impl Iterator<Item = &str> {
        let begun = self.all.values().filter(|one| one.awaits_cut());
        begun.map(|one| &*one.text)
    }

    /// The shut lanes. The flag is set if a connected member waits for the lane.
    pub fn shut_lanes(&self) -> impl Iterator<Item = (&str, bool)> {
        let waits = |one: &Member| one.node.is_some() && one.is_shut;
        let shut = self.all.values().filter(|one| one.is_shut());
        shut.map(move |one| (&*one.text, one.members.iter().any(waits)))
    }

    /// The queues that could have lanes, and have none.
    pub fn lacking_lanes(&self) -> impl Iterator<Item = (&str, Growing)> {
        let all = self.all.values();
        all.filter_map(|one| Some((&*one.text, one.growing()?)))
    }
}

impl Share {
    pub fn begin_growth(&mut self, lane: ShareLane) {
        self.lane = Some(lane);
        self.growth = lane.added.then(LaneGrowth::default);
    }

    pub fn cut(&mut self, now_ms: u64) {
        if self.awaits_cut() {
            self.growth = (self.queue.len() > 0).then_some(LaneGrowth {
                cut_ms: Some(now_ms),
                open_ms: None,
            });
        }
    }

    pub fn awaits_cut(&self) -> bool {
        self.other_lane().is_none() && self.growth.is_some_and(|one| one.cut_ms.is_none())
    }

    pub fn is_shut(&self) -> bool {
        self.growth.is_some() && self.other_lane().is_some()
    }

    /// Tells whether this home group may hold jobs that belong before those of other lanes.
    pub fn has_old_jobs(&self) -> bool {
        let cut_ms = self.growth.and_then(|growth| growth.cut_ms);
        let times = self.queue.oldest_ms().zip(cut_ms);
        self.awaits_cut() || times.is_some_and(|(oldest_ms, cut_ms)| oldest_ms <= cut_ms)
    }

    /// The number of old jobs, or a little more. Takes time linear in the jobs in memory.
    pub fn old_jobs(&self) -> Option<u64> {
        let growth = self.growth.filter(|_| self.has_old_jobs())?;
        Some(self.queue.count_until(growth.cut_ms.unwrap_or(u64::MAX)))
    }

    /// Call it when a connection begins or ends. With affinity, that gives old jobs to other members.
    pub fn withdraw_clearance(&mut self, at: usize) {
        self.members[at].through_ms = None;
        if self.is_shut() {
            let places = match self.has_affinity() {
                true => 0..self.members.len(),
                false => at..at + 1,
            };
            for member in &mut self.members[places] {
                (member.is_shut, member.full_since_ms) = (true, 0);
            }
        }
    }

    /// Returns the cleared and the stalled members, and ends the growth if nobody needs to wait any more. If a cleared member gives
    /// an old job back, that may follow later ones.
    fn review_old_jobs(&mut self, cut_ms: u64, moves: &Moves, now_ms: u64) -> LaneGate {
        let is_old_time = |since_ms: u64| since_ms <= cut_ms;
        let is_old = |sequence: u64| {
            let message = self.message(sequence);
            message.is_some_and(|one| is_old_time(one.since_ms()))
        };
        let is_old_job = |given: Given| match given {
            Given::Here(sequence, _) | Given::Offered(sequence) => Some(is_old(sequence)),
            Given::Moving(key) => moves.get(key).map(|one| is_old(one.sequence)),
            Given::Moved => None,
        };
        let is_ahead = |chunks: usize| {
            let mut parked = self.queue.parked().iter().skip(chunks);
            self.queue.oldest_unsent_ms().is_some_and(is_old_time)
                || parked.any(|one| is_old_time(one.chunk.summary.oldest_ms))
        };
        let waits = is_ahead(0) || self.returned.waiting().first().copied().is_some_and(is_old);
        // Whether each member has been sent all its old jobs, and whether it still holds one.
        let findings = Vec::from_iter(self.members.iter().map(|one| {
            let jobs = one.given(0);
            let jobs =
                jobs.filter_map(|(number, given, _)| Some((number, given, is_old_job(given)?)));
            let jobs = Vec::from_iter(jobs);
            // A member gets its oldest job first.
            let is_past = one.has_capacity() || jobs.last().is_some_and(|(.., is_old)| !is_old);
            let taken_end = one.credit.map_or(0, |credit| credit.taken_end);
            let mut old = jobs.iter().filter(|(.., is_old)| *is_old);
            let holds = old.clone().next().is_some();
            let are_sent = old.all(|(number, given, _)| {
                matches!(given, Given::Here(..)) && *number < taken_end.max(one.repeated_end)
            });
            let is_ready = one.node.is_some() && one.stray_moves.is_empty() && !one.is_stalled;
            let is_awaited = waits && (!is_past || is_ahead(one.passed_chunks));
            (is_ready && are_sent && !is_awaited, holds)
        }));
        let mut gate = LaneGate::default();
        for (member, (is_through, holds)) in self.members.iter_mut().zip(findings) {
            member.through_ms = is_through.then(|| member.through_ms.unwrap_or(now_ms));
            let is_cleared = |since_ms: u64| !holds || now_ms >= since_ms + KEPT_MAX_MS;
            if member.through_ms.is_some_and(is_cleared) {
                gate.cleared.push(member.connection_hash());
            } else if member.is_stalled && member.node.is_some() {
                gate.stalled.push(member.connection_hash());
            }
        }
        let are_all_cleared = gate.cleared.len() == self.connected().count().max(1);
        // Open lanes would give a stalled member its place back, and wait for it anew.
        if self.has_old_jobs() && (waits || !are_all_cleared) || !gate.stalled.is_empty() {
            return gate;
        }
        self.growth = None;
        for member in &mut self.members {
            member.through_ms = None;
        }
        LaneGate::default()
    }

    /// With affinity, the lane must know the same members as the home group. Otherwise it would choose others.
    fn pass_gate(&mut self, gate: &LaneGate, now_ms: u64) {
        let agrees = !self.has_affinity() || gate.members == self.members_hash();
        let growth = self.growth.as_mut().filter(|_| gate.open);
        let open_ms = growth.map(|growth| *growth.open_ms.get_or_insert(now_ms));
        let opens = open_ms.is_some_and(|since_ms| agrees || now_ms >= since_ms + JOINED_WITHIN_MS);
        if opens {
            self.growth = None;
        }
        let is_in = |list: &[u64], one: &Member| list.binary_search(&one.connection_hash()).is_ok();
        // A stall gives old jobs to other members, and its end gives them back. So only this gate's clearances hold then.
        let has_changed = |one: &Member| one.is_shut && one.is_stalled != is_in(&gate.stalled, one);
        let shuts_all = agrees && self.connected().any(has_changed);
        for member in &mut self.members {
            let is_cleared = opens || agrees && is_in(&gate.cleared, member);
            member.is_shut = (member.is_shut || shuts_all) && !is_cleared;
            if member.is_shut && agrees {
                (member.is_stalled, member.full_since_ms) = (is_in(&gate.stalled, member), 0);
            }
        }
        self.handle_members_changed();
    }

    fn connected(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|one| one.node.is_some())
    }

    fn members_hash(&self) -> u64 {
        let hashes = self.connected().map(Member::connection_hash);
        hashes.fold(0, u64::wrapping_add)
    }

    fn is_sticky(&self) -> bool {
        matches!(
            self.strategy,
            ShareStrategy::Sticky | ShareStrategy::WaitSticky
        )
    }

    fn growing(&self) -> Option<Growing> {
        (self.lane.is_none() && !self.is_sticky()).then_some(())?;
        let durable = self.members.iter().filter(|one| one.terms.is_durable);
        let wishes = durable.map(|one| match one.terms.lane_wish {
            LaneWish::WantsNoLanes => Growing::Unwanted,
            // The window is 0 if the member comes from a backup, or has given jobs back.
            LaneWish::NoWish if (1..WIDE_WINDOW_MIN).contains(&one.terms.window) => {
                Growing::Unwanted
            }
            LaneWish::WantsLanes if self.may_grow => Growing::Automatic,
            _ => Growing::OnRequest,
        });
        wishes.max()
    }
}

impl Member {
    fn connection_hash(&self) -> u64 {
        score(self.epoch as u32, self.client_hash)
    }
}

//! Which lane of its queue a share is, and how a queue that began without lanes gets them. No job moves.
//!
//! ```text
//!   home:   no lanes --AddLanes--> begun --all lanes exist--> cut --the old jobs are done--> open
//!   lane:                          shut: it stores, and serves only cleared members -------> open
//! ```
//! From the cutover (`cut`) on, the home group sends publishers that belong to other lanes to those lanes. Its jobs from before
//! the cutover are *old*. A member is *cleared* when no old job can come to it any more. An added lane serves only cleared
//! members, so its jobs do not pass earlier jobs of the same publisher.

use flotte_proto::{
    BackupShare, JoinShare, LaneGate, LaneGrowth, LaneWish, QueueRecord, ShareLane,
};

use super::member::{Given, Member, WIDE_WINDOW_MIN};
use super::moves::Moves;
use super::returned::Returned;
use crate::group::sessions::queue::Queue;

/// How long an unacknowledged old job keeps a member from being cleared. The wait is bounded because the client may need a whole
/// batch before it acknowledges.
const KEPT_MAX_MS: u64 = 1_000;
/// How long a lane that may open waits for members that only the home group has.
const JOINED_WITHIN_MS: u64 = 5_000;

/// How a queue without lanes can get them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Growing {
    /// The queue gets lanes by itself when the cluster has more nodes than replicas.
    Automatic,
    /// The queue gets lanes only on request, because it is older than that automatic rule, or comes from a backup.
    OnRequest,
    /// Also only on request, because a member takes few jobs at a time, or its node forbids lanes.
    Unwanted,
}

/// The place of a share among the lanes of its queue.
#[derive(Debug, Default)]
pub(super) struct Lane {
    /// `None` if the queue has no lanes.
    lane: Option<ShareLane>,
    /// Set until added lanes are open.
    growth: Option<LaneGrowth>,
    /// The queue may get lanes without a request.
    may_grow: bool,
}

/// Finds the old jobs of a home group.
struct OldJobs<'a> {
    queue: &'a Queue,
    moves: &'a Moves,
    cut_ms: u64,
}

impl Lane {
    /// The lane of a share that a join creates in the entry `index`.
    pub fn of_join(join: &JoinShare, index: u64) -> Self {
        let home = (join.lanes > 0).then_some(ShareLane {
            count: join.lanes,
            generation: index,
            home: true,
            added: false,
        });
        Self {
            lane: join.lane.or(home),
            growth: join
                .lane
                .filter(|lane| lane.added)
                .map(|_| LaneGrowth::default()),
            may_grow: join.lane_wish() != LaneWish::NoWish,
        }
    }

    pub fn of_backup(record: &BackupShare) -> Self {
        let is_shut = record.lane.is_some_and(|lane| lane.added && !lane.home);
        Self {
            lane: record.lane,
            growth: is_shut.then(LaneGrowth::default),
            may_grow: false,
        }
    }

    pub fn restored(record: &QueueRecord) -> Self {
        Self {
            lane: record.lane,
            growth: record.growth,
            may_grow: record.may_grow,
        }
    }

    /// A record with only the fields of the lane.
    pub fn record(&self) -> QueueRecord {
        QueueRecord {
            lane: self.lane,
            growth: self.growth,
            may_grow: self.may_grow,
            ..QueueRecord::default()
        }
    }

    /// `None` if the queue has no lanes.
    pub fn get(&self) -> Option<ShareLane> {
        self.lane
    }

    /// The number of the queue's lanes, or 0.
    pub fn count(&self) -> u32 {
        self.lane.map_or(0, |lane| lane.count)
    }

    /// Set if this is a lane whose home is another group.
    pub fn other(&self) -> Option<ShareLane> {
        self.lane.filter(|lane| !lane.home)
    }

    /// Set if this is the home group of a queue whose lanes were added.
    pub fn grown_home(&self) -> Option<ShareLane> {
        self.lane.filter(|lane| lane.added && lane.home)
    }

    pub fn reset_generation(&mut self) {
        if let Some(lane) = &mut self.lane {
            lane.generation = 0;
        }
    }

    pub fn begin_growth(&mut self, lane: ShareLane) {
        self.lane = Some(lane);
        self.growth = lane.added.then(LaneGrowth::default);
    }

    pub fn cut(&mut self, queue: &Queue, now_ms: u64) {
        if self.awaits_cut() {
            self.growth = (queue.len() > 0).then_some(LaneGrowth {
                cut_ms: Some(now_ms),
                open_ms: None,
            });
        }
    }

    pub fn awaits_cut(&self) -> bool {
        self.other().is_none() && self.growth.is_some_and(|one| one.cut_ms.is_none())
    }

    pub fn is_shut(&self) -> bool {
        self.growth.is_some() && self.other().is_some()
    }

    /// Tells whether this home group may hold jobs that belong before those of other lanes.
    pub fn has_old_jobs(&self, queue: &Queue) -> bool {
        let cut_ms = self.growth.and_then(|growth| growth.cut_ms);
        let times = queue.oldest_ms().zip(cut_ms);
        self.awaits_cut() || times.is_some_and(|(oldest_ms, cut_ms)| oldest_ms <= cut_ms)
    }

    /// The number of old jobs, or a little more. Takes time linear in the jobs in memory.
    pub fn old_jobs(&self, queue: &Queue) -> Option<u64> {
        let growth = self.growth.filter(|_| self.has_old_jobs(queue))?;
        Some(queue.count_until(growth.cut_ms.unwrap_or(u64::MAX)))
    }

    /// Withdraws the clearance of the member `at`. Call it when its connection begins or ends. With affinity, that gives old jobs
    /// to other members, so all members lose their clearance.
    pub fn withdraw_clearance(&self, members: &mut [Member], at: usize, has_affinity: bool) {
        members[at].through_ms = None;
        if self.is_shut() {
            let places = if has_affinity {
                0..members.len()
            } else {
                at..at + 1
            };
            for member in &mut members[places] {
                (member.is_shut, member.full_since_ms) = (true, 0);
            }
        }
    }

    /// Runs in the home group, and tells the added lanes which members they may serve. Returns `None` unless the share has added
    /// lanes, and has had its cutover.
    pub fn gate(
        &mut self,
        members: &mut [Member],
        queue: &Queue,
        returned: &Returned,
        moves: &Moves,
        now_ms: u64,
    ) -> Option<LaneGate> {
        self.grown_home()?;
        let mut gate = match self.growth {
            Some(growth) => {
                let old = OldJobs {
                    queue,
                    moves,
                    cut_ms: growth.cut_ms?,
                };
                let waits = old.is_ahead(0)
                    || returned
                        .waiting()
                        .first()
                        .is_some_and(|one| old.is_old(*one));
                self.review(members, &old, waits, now_ms)
            }
            None => LaneGate::default(),
        };
        gate.cleared.sort_unstable();
        gate.stalled.sort_unstable();
        (gate.open, gate.members) = (self.growth.is_none(), members_hash(members));
        Some(gate)
    }

    /// Applies the home group's `gate` in an added lane. With affinity, its clearances count only if the lane knows the same
    /// members as the home group. Otherwise the lane would choose different members.
    pub fn pass_gate(
        &mut self,
        gate: &LaneGate,
        members: &mut [Member],
        has_affinity: bool,
        now_ms: u64,
    ) {
        let agrees = !has_affinity || gate.members == members_hash(members);
        let growth = self.growth.as_mut().filter(|_| gate.open);
        let open_ms = growth.map(|growth| *growth.open_ms.get_or_insert(now_ms));
        let opens = open_ms.is_some_and(|since_ms| agrees || now_ms >= since_ms + JOINED_WITHIN_MS);
        if opens {
            self.growth = None;
        }
        let is_in = |list: &[u64], one: &Member| list.binary_search(&one.connection_hash()).is_ok();
        // When a member stalls, its old jobs go to other members, and they return when the stall ends. So after either change,
        // earlier clearances are void, and only those of this gate count.
        let has_changed = |one: &Member| one.is_shut && one.is_stalled != is_in(&gate.stalled, one);
        let shuts_all = agrees && connected(members).any(has_changed);
        for member in members {
            let is_cleared = opens || agrees && is_in(&gate.cleared, member);
            member.is_shut = (member.is_shut || shuts_all) && !is_cleared;
            if member.is_shut && agrees {
                (member.is_stalled, member.full_since_ms) = (is_in(&gate.stalled, member), 0);
            }
        }
    }

    /// How a queue that is not sticky can get lanes. `None` if it has them, or has no durable member.
    pub fn growing(&self, members: &[Member]) -> Option<Growing> {
        self.lane.is_none().then_some(())?;
        let durable = members.iter().filter(|one| one.terms.is_durable);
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

    /// Returns the cleared and the stalled members, and opens the added lanes if nobody needs to wait any more. If a cleared
    /// member gives an old job back, that job may arrive after later ones. `waits` tells whether some old job is not assigned
    /// yet.
    fn review(
        &mut self,
        members: &mut [Member],
        old: &OldJobs<'_>,
        waits: bool,
        now_ms: u64,
    ) -> LaneGate {
        let mut gate = LaneGate::default();
        for member in members.iter_mut() {
            let (is_through, holds) = old.check(member, waits);
            member.through_ms = is_through.then(|| member.through_ms.unwrap_or(now_ms));
            let is_cleared = |since_ms: u64| !holds || now_ms >= since_ms + KEPT_MAX_MS;
            if member.through_ms.is_some_and(is_cleared) {
                gate.cleared.push(member.connection_hash());
            } else if member.is_stalled && member.node.is_some() {
                gate.stalled.push(member.connection_hash());
            }
        }
        let are_all_cleared = gate.cleared.len() == connected(members).count().max(1);
        // The lanes stay shut while a member is stalled. Open lanes would give it its topics back, and wait for it again.
        if self.has_old_jobs(old.queue) && (waits || !are_all_cleared) || !gate.stalled.is_empty() {
            return gate;
        }
        self.growth = None;
        for member in members {
            member.through_ms = None;
        }
        LaneGate::default()
    }
}

impl OldJobs<'_> {
    /// Tells whether a member has been sent all its old jobs, and whether it still holds one.
    fn check(&self, one: &Member, waits: bool) -> (bool, bool) {
        let jobs = one.given(0);
        let jobs =
            jobs.filter_map(|(number, given, _)| Some((number, given, self.is_old_job(given)?)));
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
        let is_awaited = waits && (!is_past || self.is_ahead(one.passed_chunks));
        (is_ready && are_sent && !is_awaited, holds)
    }

    fn is_old(&self, sequence: u64) -> bool {
        let message = self
            .queue
            .copy(sequence)
            .and_then(|copy| copy.message.as_ref());
        message.is_some_and(|one| one.since_ms() <= self.cut_ms)
    }

    /// Returns `None` for a job that has left the queue.
    fn is_old_job(&self, given: Given) -> Option<bool> {
        match given {
            Given::Here(sequence, _) | Given::Offered(sequence) => Some(self.is_old(sequence)),
            Given::Moving(key) => self.moves.get(key).map(|one| self.is_old(one.sequence)),
            Given::Moved => None,
        }
    }

    /// Tells whether an old job is unsent, or parked behind the first `chunks`.
    fn is_ahead(&self, chunks: usize) -> bool {
        let mut parked = self.queue.parked().iter().skip(chunks);
        self.queue
            .oldest_unsent_ms()
            .is_some_and(|ms| ms <= self.cut_ms)
            || parked.any(|one| one.chunk.summary.oldest_ms <= self.cut_ms)
    }
}

fn connected(members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(|one| one.node.is_some())
}

fn members_hash(members: &[Member]) -> u64 {
    let hashes = connected(members).map(Member::connection_hash);
    hashes.fold(0, u64::wrapping_add)
}

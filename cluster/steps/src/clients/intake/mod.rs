//! The jobs that the lanes of shared queues have assigned to one connection, and that its node has not *taken* yet.
//! **A job belongs to a consumer only when it can be sent at once.**
//!
//! 1. The node takes jobs only into the connection's *capacity*, in the order of their arrival.
//! 2. If a job has waited for `REVIEW_MS`, all untaken jobs of its lane go back, and the lane's *credit* becomes 0.
//! 3. A take uses one credit. Each place that becomes free gives one credit to the lane that has the least. Every `REVIEW_MS`, the
//!    credit of all lanes is raised to the unused capacity.
//! 4. At QoS 2, a take is committed before the job is sent. Until then it *reserves* its place.
//! 5. If the member's rights change, all untaken jobs go back. A lane gets credit again when it knows the new rights.

mod allowance;
mod lane;
mod limit;
#[cfg(test)]
mod tests;

pub use allowance::Allowance;
use lane::Lane;
pub use lane::{Job, LaneTerms, Report, Way};
use limit::JobLimit;

/// How long a job waits at a busy connection before it goes back to its lane.
pub const REVIEW_MS: u64 = 25;
/// A connection counts as hanging if it takes no job for this long. So does a lane that confirms no reservation for this long.
const HANG_MS: u64 = 5_000;

/// How long a job waits at a busy connection while lanes have no credit. It is longer than `REVIEW_MS`, because without credit a
/// returned job is assigned again at once, even if all members are busy.
const DEFER_MS: u64 = 250;

/// The state of a connection's output.
#[derive(Debug, Clone, Copy)]
pub struct Window {
    /// How many more messages it can send at once.
    pub free: usize,
    /// The jobs that the client has not completed.
    pub jobs: usize,
}

/// The untaken jobs of all shared subscriptions of a connection. `K` names a lane, and `C` is the copy of a job.
///
/// It does no IO. `handle_*` takes an input. After each, call [`Intake::poll_job`] and then [`Intake::poll_report`] until they
/// return `None`.
#[derive(Debug)]
pub struct Intake<K, C> {
    lanes: Vec<Lane<K, C>>,
    /// The lanes understand reports of credit. Below the feature level for that, only their windows limit the jobs.
    pub has_credit: bool,
    limit: JobLimit,
    arrivals: u64,
    /// The round-robin position: the lane at which the search for the least credit begins.
    cursor: usize,
    /// The free places of the connection at the last `look`. `capacity` is `free` minus the reserved places.
    free: usize,
    capacity: usize,
    /// The least capacity since the last `handle_review`.
    capacity_min: usize,
    /// The jobs that the client had not completed at the last `look`, plus the reserved ones.
    jobs: usize,
    taken_ms: u64,
}

impl<K, C> Default for Intake<K, C> {
    fn default() -> Self {
        Intake {
            lanes: Vec::new(),
            has_credit: false,
            limit: JobLimit::default(),
            arrivals: 0,
            cursor: 0,
            free: 0,
            capacity: 0,
            capacity_min: 0,
            jobs: 0,
            taken_ms: 0,
        }
    }
}

impl<K: Copy + PartialEq, C> Intake<K, C> {
    /// Adds a lane with the credit of its join, or changes its terms.
    pub fn handle_lane(&mut self, key: K, terms: LaneTerms, credit: u32) {
        match self.lane(key) {
            Some(lane) => lane.set_terms(terms),
            None => self.lanes.push(Lane::new(key, terms, credit)),
        }
        self.limit
            .set_lanes(self.lanes.iter().map(|lane| lane.terms));
    }

    /// Forgets the lanes that the member has left, with their jobs and reservations. Each lane takes those jobs back when it
    /// applies the leave.
    pub fn handle_leave(&mut self, has_left: impl Fn(K) -> bool) {
        self.lanes.retain(|lane| !has_left(lane.key));
        self.limit
            .set_lanes(self.lanes.iter().map(|lane| lane.terms));
    }

    pub fn handle_job(&mut self, key: K, job: Job<C>, now_ms: u64) {
        self.arrivals += 1;
        let arrival = self.arrivals;
        if let Some(lane) = self.lane(key) {
            lane.handle_job(job, arrival, now_ms);
        }
    }

    /// A job from [`Intake::poll_job`] moves into the session. It reserves its place until [`Intake::handle_arrived`].
    pub fn handle_accepted(&mut self, key: K, is_ordered: bool, now_ms: u64) {
        if let Some(lane) = self.lane(key) {
            lane.handle_accepted(is_ordered, now_ms);
        }
    }

    /// The oldest moving job of this lane has arrived in the session's queue, so its reservation ends.
    pub fn handle_arrived(&mut self, key: K, now_ms: u64) {
        if let Some(lane) = self.lane(key) {
            lane.handle_arrived(now_ms);
        }
    }

    /// The lane has committed a report. If the member had left before, its reserved jobs must not be sent.
    pub fn handle_committed(&mut self, key: K, report: Report, is_member: bool, now_ms: u64) {
        if let Some(lane) = self.lane(key) {
            lane.handle_committed(report, is_member, now_ms);
        }
    }

    /// Tells whether jobs of these lanes are taken, and have not reached the output yet.
    pub fn has_reserved(&self, is_meant: impl Fn(K) -> bool, now_ms: u64) -> bool {
        self.lanes
            .iter()
            .any(|lane| is_meant(lane.key) && lane.reserved(now_ms) > 0)
    }

    /// Tells whether this lane knows the member's current rights. Only then do refusals count in it. Otherwise its new jobs go
    /// back.
    pub fn knows_rights(&self, key: K) -> bool {
        self.lanes
            .iter()
            .any(|lane| lane.key == key && lane.knows_rights())
    }

    pub fn needs_review(&self) -> bool {
        let lacks_credit = |lane: &Lane<K, C>| lane.would_rise_to(self.capacity.max(1));
        self.lanes.iter().any(|lane| {
            lane.waiting() > 0
                || lane.terms.is_paused
                || lane.terms.is_leaving
                || lacks_credit(lane)
        })
    }

    pub fn handle_review(&mut self, now_ms: u64) {
        // A busy connection has a few free places while its next jobs are on their way. So its unused capacity is the least since
        // the last call, not the current one.
        let unused = if self.capacity >= self.jobs {
            self.capacity
        } else {
            self.capacity_min
        };
        self.capacity_min = self.capacity;
        self.lanes.iter_mut().for_each(|lane| lane.raise_to(unused));
        if now_ms >= self.taken_ms + HANG_MS {
            self.limit.handle_silence();
        }
    }

    /// Returns the next job to send, or to accept for a move.
    pub fn poll_job(&mut self, window: Window, now_ms: u64) -> Option<(K, Job<C>)> {
        if let Some(found) = self
            .lanes
            .iter_mut()
            .find_map(|lane| Some((lane.key, lane.poll_confirmed()?)))
        {
            return Some(found);
        }
        self.look(window, now_ms);
        while self.capacity > 0 {
            let ready = self
                .lanes
                .iter_mut()
                .filter_map(|lane| Some((lane.next_arrival(now_ms)?, lane)));
            let (_, lane) = ready.min_by_key(|(arrival, _)| *arrival)?;
            (self.capacity, self.taken_ms) = (self.capacity - 1, now_ms);
            self.capacity_min = self.capacity_min.min(self.capacity);
            self.limit.handle_take(now_ms);
            let job = lane.take()?;
            if !self.has_credit || !lane.must_commit(&job) {
                return Some((lane.key, job));
            }
            lane.reserve(job, now_ms);
        }
        None
    }

    /// Returns the next report for a lane. After a give-back, read that lane only from the log index that commits the give-back.
    pub fn poll_report(&mut self, now_ms: u64) -> Option<(K, Report)> {
        self.has_credit.then_some(())?;
        let waiting: usize = self.lanes.iter().map(Lane::waiting).sum();
        let idle_ms = now_ms.saturating_sub(self.taken_ms);
        let is_stuck = self.free == 0 && idle_ms >= REVIEW_MS;
        self.lanes.iter_mut().find_map(|lane| {
            let is_due = match lane.waited_ms(now_ms) {
                None => lane.terms.is_paused && lane.credit() > 0 && idle_ms >= HANG_MS,
                Some(waited_ms) if lane.hangs(now_ms) => waited_ms >= REVIEW_MS,
                // The jobs fit, so they stay. Compare with `free`, not `capacity`: a job that has just moved into the session
                // counts twice in `capacity` for a moment.
                Some(_) if waiting <= self.free => false,
                Some(_) if lane.terms.is_bound || lane.terms.is_alone => idle_ms >= HANG_MS,
                Some(waited_ms) => waited_ms >= REVIEW_MS || is_stuck,
            };
            if is_due || lane.is_outdated {
                lane.give_back();
            }
            Some((lane.key, lane.poll_report()?))
        })
    }

    /// Without credit, returns a job that has waited at a busy connection. Its lane then prefers another member.
    pub fn poll_deferred(&mut self, now_ms: u64) -> Option<Job<C>> {
        (self.free == 0 && now_ms >= self.taken_ms + DEFER_MS).then_some(())?;
        let mut lanes = self
            .lanes
            .iter_mut()
            .filter(|lane| !lane.terms.is_bound && !lane.terms.is_alone);
        lanes
            .find(|lane| lane.waited_ms(now_ms) >= Some(DEFER_MS))?
            .take()
    }

    /// Updates the capacity, and gives credit for the places that have become free.
    fn look(&mut self, window: Window, now_ms: u64) {
        let reserved: usize = self.lanes.iter().map(|lane| lane.reserved(now_ms)).sum();
        self.limit.handle_jobs(window.jobs + reserved, now_ms);
        self.free = window
            .free
            .min(self.limit.at(now_ms).saturating_sub(window.jobs));
        let capacity = self.free.saturating_sub(reserved);
        let freed = capacity.saturating_sub(self.capacity);
        (self.capacity, self.jobs) = (capacity, window.jobs + reserved);
        self.capacity_min = self.capacity_min.min(capacity);
        if let [only] = &mut self.lanes[..] {
            // Nothing competes for the capacity, so no job has to go back.
            return only.raise_to(capacity);
        }
        let count = self.lanes.len();
        for _ in 0..freed {
            let from_cursor = (0..count).map(|step| (self.cursor + step) % count);
            let lacking = from_cursor.filter(|at| self.lanes[*at].would_rise_to(usize::MAX));
            let Some(at) = lacking.min_by_key(|at| self.lanes[*at].credit()) else {
                return;
            };
            let lane = &mut self.lanes[at];
            lane.raise_to(lane.credit() as usize + 1);
            self.cursor = at + 1;
        }
    }

    fn lane(&mut self, key: K) -> Option<&mut Lane<K, C>> {
        self.lanes.iter_mut().find(|lane| lane.key == key)
    }
}

//! The jobs and the credit of one lane at one connection. A queue without lanes is one lane.
//!
//! ```text
//!   waiting --taken--> sent                                    Way::Direct
//!      |    --taken--> committing --confirmed--> sent          Way::Committed
//!      |    --taken--> moving --> the session shows it         Way::Moved
//!      +--> given back
//! ```

use std::collections::VecDeque;

use flotte_cluster_state::group::QueuedCopy;
use flotte_proto::IntakeReport;

use super::HANG_MS;

/// How a job reaches the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Direct,
    /// A previous connection may have sent it. It needs no capacity, and never goes back.
    Repeated,
    /// QoS 2 to a live session.
    Committed,
    /// QoS 2 to a durable session.
    Moved,
}

#[derive(Debug)]
pub struct Job<C> {
    /// Its delivery number in the lane.
    pub number: u64,
    pub way: Way,
    pub copy: C,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LaneTerms {
    /// The highest credit that the lane can get.
    pub window: u32,
    /// This is the lane in the home group. Each subscription has exactly one.
    pub is_home: bool,
    /// The lane must learn of each take. A home group needs that after lanes were added, because those lanes serve a member only
    /// once its old jobs are sent.
    pub reports_takes: bool,
    /// The strategy binds each job to a member. The lane then has no credit while the member hangs, and otherwise any amount.
    pub is_bound: bool,
    /// The subscription has QoS 2, so no other member gets a job once it is taken.
    pub is_exact: bool,
    /// The member is about to unsubscribe, and takes nothing more.
    pub is_leaving: bool,
    /// No other member could take a job that goes back.
    pub is_alone: bool,
    /// The node has no memory to read the lane.
    pub is_paused: bool,
    /// How often the member's rights have changed. Each time, all untaken jobs go back.
    pub rights_version: u32,
    /// The lane does not know the current rights yet, and gets no credit.
    pub is_rejoining: bool,
}

/// What a lane is told.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Report {
    pub taken_end: u64,
    pub credit: u32,
    pub gives_back: bool,
    /// Propose it at once, and call `handle_committed`.
    pub is_awaited: bool,
}

#[derive(Debug)]
struct Waiting<C> {
    job: Job<C>,
    /// Its place among the jobs of all lanes.
    arrival: u64,
    came_ms: u64,
}

/// One lane, as a connection sees it. The member's window in the lane bounds the length of all its lists.
#[derive(Debug)]
pub(super) struct Lane<K, C> {
    pub key: K,
    pub terms: LaneTerms,
    /// The next report.
    report: Report,
    must_report: bool,
    is_giving_back: bool,
    /// The untaken jobs were assigned under other rights, and must go back.
    pub is_outdated: bool,
    waiting: VecDeque<Waiting<C>>,
    committing: VecDeque<Job<C>>,
    /// The jobs in `committing` below this number may be sent.
    confirmed_end: u64,
    moving: usize,
    /// This many of the moving jobs must arrive in the session before a job of a lower QoS is sent. The last of them must keep
    /// its order.
    moving_ahead: usize,
    /// Since when the reservations have made no progress.
    reserved_ms: u64,
}

impl<K, C> Lane<K, C> {
    pub fn new(key: K, terms: LaneTerms, credit: u32) -> Self {
        Lane {
            key,
            terms,
            report: Report {
                credit,
                ..Report::default()
            },
            must_report: false,
            is_giving_back: false,
            is_outdated: terms.rights_version > 0,
            waiting: VecDeque::new(),
            committing: VecDeque::new(),
            confirmed_end: 0,
            moving: 0,
            moving_ahead: 0,
            reserved_ms: 0,
        }
    }

    pub fn set_terms(&mut self, terms: LaneTerms) {
        if terms.rights_version != self.terms.rights_version {
            self.is_outdated = true;
            self.waiting.clear();
        }
        self.must_report |= terms.reports_takes && !self.terms.reports_takes;
        self.terms = terms;
    }

    pub fn knows_rights(&self) -> bool {
        !self.is_outdated && !self.terms.is_rejoining
    }

    pub fn credit(&self) -> u32 {
        self.report.credit
    }

    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub fn waited_ms(&self, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(self.waiting.front()?.came_ms))
    }

    /// The places that this lane has reserved. A hanging lane counts none: without a quorum, it must not hold capacity that the
    /// other lanes need.
    pub fn reserved(&self, now_ms: u64) -> usize {
        if self.hangs(now_ms) {
            0
        } else {
            self.reservations()
        }
    }

    fn reservations(&self) -> usize {
        self.committing.len() + self.moving
    }

    pub fn hangs(&self, now_ms: u64) -> bool {
        self.reservations() > 0 && now_ms >= self.reserved_ms + HANG_MS
    }

    pub fn handle_job(&mut self, job: Job<C>, arrival: u64, came_ms: u64) {
        // Repeats come before all other jobs of their lane.
        if job.way == Way::Repeated {
            (self.report.taken_end, self.confirmed_end) = (job.number + 1, job.number + 1);
            return self.committing.push_back(job);
        }
        if !self.knows_rights() {
            self.is_outdated = true;
            return;
        }
        self.waiting.push_back(Waiting {
            job,
            arrival,
            came_ms,
        });
    }

    /// The arrival of the job that can be taken now.
    pub fn next_arrival(&self, now_ms: u64) -> Option<u64> {
        let next = self
            .waiting
            .front()
            .filter(|_| !self.hangs(now_ms) && !self.terms.is_leaving)?;
        (self.moving_ahead == 0 || next.job.way == Way::Moved).then_some(next.arrival)
    }

    pub fn take(&mut self) -> Option<Job<C>> {
        let job = self.waiting.pop_front()?.job;
        self.report.taken_end = job.number + 1;
        self.report.credit = self.credit().saturating_sub(1);
        self.must_report |= self.terms.reports_takes;
        Some(job)
    }

    /// Tells whether a taken job must wait for the commit of its take. A job of a lower QoS waits too if reserved jobs are before
    /// it, to keep the order.
    pub fn must_commit(&self, job: &Job<C>) -> bool {
        job.way == Way::Committed || !self.committing.is_empty()
    }

    pub fn reserve(&mut self, job: Job<C>, now_ms: u64) {
        self.begin_reservation(now_ms);
        self.committing.push_back(job);
        (self.must_report, self.report.is_awaited) = (true, true);
    }

    pub fn handle_accepted(&mut self, is_ordered: bool, now_ms: u64) {
        self.begin_reservation(now_ms);
        self.moving += 1;
        if is_ordered {
            self.moving_ahead = self.moving;
        }
    }

    fn begin_reservation(&mut self, now_ms: u64) {
        if self.reservations() == 0 {
            self.reserved_ms = now_ms;
        }
    }

    pub fn handle_arrived(&mut self, now_ms: u64) {
        self.moving = self.moving.saturating_sub(1);
        self.moving_ahead = self.moving_ahead.saturating_sub(1);
        self.reserved_ms = now_ms;
    }

    pub fn handle_committed(&mut self, report: Report, is_member: bool, now_ms: u64) {
        self.is_giving_back &= !report.gives_back;
        if !is_member {
            self.committing.retain(|job| job.number >= report.taken_end);
        } else if !self.committing.is_empty() {
            self.confirmed_end = self.confirmed_end.max(report.taken_end);
            self.reserved_ms = now_ms;
        }
    }

    pub fn poll_confirmed(&mut self) -> Option<Job<C>> {
        self.committing
            .pop_front_if(|job| job.number < self.confirmed_end)
    }

    pub fn would_rise_to(&self, credit: usize) -> bool {
        // With credit during a give-back, the join with new rights could come before the next give-back.
        self.knows_rights()
            && !self.terms.is_paused
            && !(self.terms.is_bound && self.is_giving_back)
            && (self.credit() as usize) < credit.min(self.terms.window as usize)
    }

    pub fn raise_to(&mut self, credit: usize) {
        if self.would_rise_to(credit) {
            self.report.credit = self.terms.credit_for(credit);
            self.must_report = true;
        }
    }

    pub fn give_back(&mut self) {
        if !std::mem::replace(&mut self.is_giving_back, true) {
            self.waiting.clear();
            self.is_outdated = false;
            self.report = Report {
                credit: 0,
                gives_back: true,
                is_awaited: true,
                ..self.report
            };
            self.must_report = true;
        }
    }

    pub fn poll_report(&mut self) -> Option<Report> {
        let report = self.report;
        (self.report.gives_back, self.report.is_awaited) = (false, false);
        std::mem::take(&mut self.must_report).then_some(report)
    }
}

impl LaneTerms {
    /// The credit that covers this capacity.
    pub fn credit_for(self, capacity: usize) -> u32 {
        if self.is_bound {
            u32::MAX
        } else {
            capacity.min(self.window as usize) as u32
        }
    }
}

impl Way {
    /// How this copy reaches the client. `exact` is the way that QoS 2 jobs take to this session.
    pub fn of(copy: &QueuedCopy, exact: Way) -> Way {
        match copy.qos {
            _ if copy.is_repeated => Way::Repeated,
            0 | 1 => Way::Direct,
            _ => exact,
        }
    }
}

impl Report {
    pub fn to_wire(self, random: u32) -> IntakeReport {
        IntakeReport {
            taken_end: self.taken_end,
            credit: self.credit,
            gives_back: self.gives_back.then_some(random),
        }
    }
}

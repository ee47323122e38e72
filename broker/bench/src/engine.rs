//! Runs the steps at one broker: starts operations when they are due, waits for their end, and measures.

use std::fmt::Display;
use std::mem::take;
use std::time::Duration;

use crate::error::Error;
use crate::load::{Load, Target};
use crate::measure::meter::Histogram;
use crate::measure::process;
use crate::plan::Plan;
use crate::pool::ClientPool;
use crate::report::{BrokerReport, Span, Step};
use crate::schedule::Schedule;
use crate::watch::Watch;

/// Operations that start before the sockets are served again.
const BURST_MAX: usize = 1024;
/// The longest sleep. Ctrl-C and due pings are noticed within this time.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// How long a load goes on.
#[derive(Clone, Copy)]
pub enum Extent {
    Count(u64),
    Time(Duration),
}

/// Starts the operation with this number and due time. Returns `false` if it cannot start yet.
pub trait Start<'a>: FnMut(&mut ClientPool<'a>, u64, Duration) -> Result<bool, Error> {}

impl<'a, F: FnMut(&mut ClientPool<'a>, u64, Duration) -> Result<bool, Error>> Start<'a> for F {}

/// One broker under one load.
pub struct Engine<'a> {
    pub load: &'a Load,
    pub plan: &'a Plan,
    pub pool: ClientPool<'a>,
    pids: &'a [u32],
    watch: &'a Watch,
    /// How late the operations of this step started, and how many never did.
    late: Histogram,
    skipped: u64,
    /// Copies that timed out. Later waits do not wait for them again.
    given_up: u64,
    report: BrokerReport,
}

impl<'a> Engine<'a> {
    /// Fails if the broker cannot be reached, or its processes cannot be read.
    pub fn new(load: &'a Load, target: &'a Target, watch: &'a Watch) -> Result<Self, Error> {
        let report = BrokerReport::new(load, target, process::usage(&target.pids)?);
        Ok(Self {
            load,
            plan: &target.plan,
            pool: ClientPool::new(load, target)?,
            pids: &target.pids,
            watch,
            late: Histogram::default(),
            skipped: 0,
            given_up: 0,
            report,
        })
    }

    /// Writes a line of progress.
    pub fn say(&self, what: impl Display) {
        self.watch
            .say(format_args!("{}: {what}", self.report.address));
    }

    /// Does the work, and adds its operations, time and CPU time to the steps, even if it fails.
    pub fn measure(
        &mut self,
        steps: &[Step],
        work: impl FnOnce(&mut Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // A process that has ended has no figures. Its clients report the failure.
        let before = process::usage(self.pids).unwrap_or(None);
        let begin = self.pool.now();
        let result = work(self);
        let span = Span {
            length: self.pool.now() - begin,
            usage: before.zip(process::usage(self.pids).unwrap_or(None)),
            meters: take(&mut self.pool.context.meters),
            late: take(&mut self.late),
            skipped: take(&mut self.skipped),
        };
        self.report.add(steps, &span);
        result
    }

    /// Starts connects or subscribes within the window, and waits for their answers.
    pub fn request(
        &mut self,
        schedule: &mut Schedule,
        extent: Extent,
        mut start: impl Start<'a>,
    ) -> Result<(), Error> {
        let pace = schedule.pace;
        self.drive(schedule, extent, |pool, number, due| {
            Ok(pace.allows(pool.busy()) && start(pool, number, due)?)
        })?;
        self.wait_until(|pool| pool.busy() == 0)
    }

    /// Publishes, and waits for the deliveries, also after Ctrl-C. So the CPU time of a turn covers exactly its own messages.
    pub fn send(
        &mut self,
        schedule: &mut Schedule,
        extent: Extent,
        start: impl Start<'a>,
    ) -> Result<(), Error> {
        let result = self.drive(schedule, extent, start);
        match result {
            Ok(()) | Err(Error::Interrupted) => {
                self.await_deliveries()?;
                self.await_acknowledgements()?;
            }
            Err(Error::Silent(_)) => {
                self.given_up = self.pool.context.tally.missing();
                // Lost messages have filled the windows. That is a failed check if the broker still answers.
                if self.given_up > 0 && self.ping().is_ok() {
                    return Err(Error::Check);
                }
            }
            Err(_) => {}
        }
        result
    }

    /// Starts each operation when it is due. One that cannot start delays those behind it, and that adds to their latency.
    /// After the end of a turn, late operations still start for as long as the patience lasts.
    pub fn drive(
        &mut self,
        schedule: &mut Schedule,
        extent: Extent,
        mut start: impl Start<'a>,
    ) -> Result<(), Error> {
        let begin = self.pool.now();
        let (count, end) = match extent {
            Extent::Count(count) => (count, Duration::MAX),
            Extent::Time(length) => (u64::MAX, begin + length),
        };
        let (mut started_at, mut burst) = (begin, 0);
        let mut now = begin;
        while schedule.next < count {
            let planned = schedule.due().map(|offset| begin + offset);
            let due = planned.unwrap_or(now);
            if now >= end && (due >= end || now - end >= self.load.patience) {
                self.skipped += schedule.end_turn(end - begin);
                break;
            }
            let wake = if due > now || burst == BURST_MAX {
                due.min(end)
            } else if start(&mut self.pool, schedule.next, due)? {
                if planned.is_some() {
                    self.late.record(now - due);
                }
                schedule.next += 1;
                (started_at, burst) = (now, burst + 1);
                continue;
            } else if now < end {
                self.deadline(started_at.max(planned.unwrap_or(begin)))?
                    .min(end)
            } else {
                end + self.load.patience
            };
            self.turn(wake)?;
            (now, burst) = (self.pool.now(), 0);
        }
        Ok(())
    }

    /// Waits for all copies. Those that do not come in time count as lost.
    pub fn await_deliveries(&mut self) -> Result<(), Error> {
        let given_up = self.given_up;
        match self.wait_until(|pool| pool.context.tally.missing() <= given_up) {
            Err(Error::Silent(_)) => self.given_up = self.pool.context.tally.missing(),
            other => other?,
        }
        Ok(())
    }

    pub fn await_acknowledgements(&mut self) -> Result<(), Error> {
        self.wait_until(|pool| pool.context.unacknowledged == 0)
    }

    /// Only keeps the connections alive.
    pub fn pause(&mut self, length: Duration) -> Result<(), Error> {
        let end = self.pool.now() + length;
        while self.pool.now() < end {
            self.turn(end)?;
        }
        Ok(())
    }

    /// Checks that the broker still answers every client.
    pub fn ping(&mut self) -> Result<(), Error> {
        self.pool.ping();
        self.wait_until(|pool| pool.context.pings == 0)
    }

    /// Disconnects all clients. Duplicates that are still on their way are counted.
    pub fn leave(&mut self) -> Result<(), Error> {
        self.pool.leave();
        self.wait_until(|pool| pool.busy() == 0)
    }

    pub fn finish(mut self) -> BrokerReport {
        let context = &self.pool.context;
        if self.plan.publishers > 0 {
            self.report.messages = Some(context.tally.counts(self.given_up));
        }
        self.report.tls_resumed = self.load.resume.then_some(context.resumed);
        self.report
    }

    fn wait_until(&mut self, is_done: impl Fn(&ClientPool<'a>) -> bool) -> Result<(), Error> {
        let begin = self.pool.now();
        while !is_done(&self.pool) {
            self.turn(self.deadline(begin)?)?;
        }
        Ok(())
    }

    /// When a wait that began at `begin` times out. Fails if that time has passed without a packet from the broker.
    fn deadline(&self, begin: Duration) -> Result<Duration, Error> {
        let deadline = begin.max(self.pool.context.heard_at) + self.load.patience;
        // The time of the last poll is compared: if this process was paused, the sockets must be read first.
        match self.pool.polled_at < deadline {
            true => Ok(deadline),
            false => Err(Error::Silent(self.load.patience.as_secs_f64())),
        }
    }

    fn turn(&mut self, wake: Duration) -> Result<(), Error> {
        let tick = self.pool.next_tick(SLEEP_MAX);
        self.pool.turn(wake.min(tick))?;
        self.watch.count(take(&mut self.pool.context.meters.fresh));
        self.watch.check()
    }
}

//! Logs the start and end of outages: a lost lease, or a lost quorum of a group. At most one start per minute is logged for each
//! cause; the others are counted. The core is pure: `now` is an argument.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotte_cluster_process::log_limit::LogLimit;
use flotte_cluster_process::tick;
use flotte_cluster_types::id::GroupId;
use metrics::counter;
use parking_lot::Mutex;
use tracing::{info, warn};

use super::problems::groups_named;
use super::reporter::Reporter;

/// How often quorums are checked. A quorum is lost only after two failed checks, so a reconnect is not an outage.
const LOOK: Duration = Duration::from_secs(1);

/// Something that the node needs in order to serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    Lease,
    /// The lease, for a loss so short that it ended before the next check.
    LeaseAtOnce,
    Quorum(GroupId),
}

/// An ongoing outage.
#[derive(Debug, Clone, Copy)]
struct Outage {
    since: Instant,
    /// The start was logged, so the end will be logged too.
    logged: bool,
}

/// The log line that a check produces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Line {
    /// An outage has started. Holds the number of outages since the last line, including this one.
    Lost(u64),
    /// The outage has ended after this duration.
    Back(Duration),
    /// There is no outage now, but there were this many short ones since the last line.
    WasLost(u64),
}

/// The ongoing outages and the rate limit for their log lines.
pub struct Outages {
    pub reporter: Reporter,
    core: Mutex<Core>,
}

#[derive(Debug, Default)]
struct Core {
    missing: BTreeMap<Need, Outage>,
    limit: LogLimit<Need>,
}

impl Core {
    /// Records that `need` is missing. May be called at every check.
    fn handle_missing(&mut self, need: Need, now: Instant) -> Option<Line> {
        if self.missing.contains_key(&need) {
            return None;
        }
        let times = self.limit.handle(need, now);
        let outage = Outage {
            since: now,
            logged: times.is_some(),
        };
        self.missing.insert(need, outage);
        times.map(Line::Lost)
    }

    /// Records a short lease loss between two checks. It has its own rate limit, so that it cannot hide longer outages.
    fn handle_moment(&mut self, now: Instant) -> Option<Line> {
        let times = self.limit.handle(Need::LeaseAtOnce, now);
        times.map(Line::WasLost)
    }

    /// Records that `need` is available.
    fn handle_there(&mut self, need: Need, now: Instant) -> Option<Line> {
        let outage = self.missing.remove(&need)?;
        outage
            .logged
            .then(|| Line::Back(now.saturating_duration_since(outage.since)))
    }

    /// Returns a line that the rate limit suppressed earlier and allows now.
    fn poll(&mut self, now: Instant) -> Option<(Need, Line)> {
        let (need, times) = self.limit.poll(now)?;
        let line = match self.missing.get_mut(&need) {
            Some(outage) => {
                outage.logged = true;
                Line::Lost(times)
            }
            None => Line::WasLost(times),
        };
        Some((need, line))
    }
}

impl Outages {
    pub fn new(reporter: Reporter) -> Self {
        let core = Mutex::default();
        Outages { reporter, core }
    }

    /// Records that the lease had expired and is held again.
    pub fn note_lease_moment(&self) {
        let now = Instant::now();
        let mut core = self.core.lock();
        if core.missing.contains_key(&Need::Lease) {
            // This is the end of a longer outage that is already recorded.
            drop(core);
            return self.note_lease(true);
        }
        let line = core.handle_moment(now);
        drop(core);
        counter!("flotte_leases_lost_total").increment(1);
        if let Some(line) = line {
            self.log_lease(line);
        }
    }

    /// Records the result of a lease check.
    pub fn note_lease(&self, held: bool) {
        let now = Instant::now();
        let mut core = self.core.lock();
        let begins = !held && !core.missing.contains_key(&Need::Lease);
        let line = match held {
            true => core.handle_there(Need::Lease, now),
            false => core.handle_missing(Need::Lease, now),
        };
        drop(core);
        if begins {
            counter!("flotte_leases_lost_total").increment(1);
        }
        if let Some(line) = line {
            self.log_lease(line);
        }
    }

    fn log_lease(&self, line: Line) {
        match line {
            Line::Lost(times) => {
                let why = self.reporter.why_unleased();
                warn!(
                    times,
                    why, "lost the lease to serve: not reading from clients"
                );
            }
            Line::Back(after) => info!(?after, "has the lease to serve again"),
            Line::WasLost(times) => info!(times, "was without the lease to serve for a moment"),
        }
    }

    /// Periodically checks the quorums of all groups. Never returns.
    pub async fn watch_quorums(&self) {
        let mut looks = tick::interval(LOOK);
        let mut lacking: Vec<GroupId> = Vec::new();
        loop {
            looks.tick().await;
            let before = std::mem::take(&mut lacking);
            lacking = self.reporter.without_quorum();
            let lost: Vec<GroupId> = lacking
                .iter()
                .copied()
                .filter(|group| before.contains(group))
                .collect();
            self.note_quorums(&lost, &lacking);
        }
    }

    /// The `lost` groups have had no quorum for two checks. Groups that are not in `lacking` have a quorum now.
    fn note_quorums(&self, lost: &[GroupId], lacking: &[GroupId]) {
        let now = Instant::now();
        let (mut begin, mut back, mut after) = (Vec::new(), Vec::new(), Duration::ZERO);
        let mut others = Vec::new();
        let mut core = self.core.lock();
        for group in lost {
            let need = Need::Quorum(*group);
            if !core.missing.contains_key(&need) {
                counter!("flotte_quorums_lost_total", "group" => group.to_string()).increment(1);
            }
            if core.handle_missing(need, now).is_some() {
                begin.push(*group);
            }
        }
        let known: Vec<Need> = core.missing.keys().copied().collect();
        for need in known {
            let Need::Quorum(group) = need else { continue };
            if !lacking.contains(&group)
                && let Some(Line::Back(lasted)) = core.handle_there(need, now)
            {
                back.push(group);
                after = after.max(lasted);
            }
        }
        while let Some((need, line)) = core.poll(now) {
            match (need, line) {
                (Need::Quorum(group), Line::Lost(_)) => begin.push(group),
                other => others.push(other),
            }
        }
        drop(core);
        for why in self.reporter.why_without_quorum(&begin) {
            warn!("{why}");
        }
        if !back.is_empty() {
            info!(?after, "there is a quorum of {} again", groups_named(&back));
        }
        for (need, line) in others {
            match (need, line) {
                (Need::Lease | Need::LeaseAtOnce, line) => self.log_lease(line),
                (Need::Quorum(group), Line::WasLost(times)) => {
                    warn!(
                        times,
                        "lost the quorum of {} for moments",
                        groups_named(&[group])
                    );
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotte_cluster_process::log_limit::LOG_EVERY;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn an_outage_is_logged_once_with_its_begin_and_its_end() {
        let (mut core, begin) = (Core::default(), Instant::now());
        let lost = |core: &mut Core, after| core.handle_missing(Need::Lease, begin + after);
        assert_eq!(core.handle_there(Need::Lease, begin), None);
        assert_eq!(lost(&mut core, Duration::ZERO), Some(Line::Lost(1)));
        assert_eq!(lost(&mut core, SECOND), None);
        let back = core.handle_there(Need::Lease, begin + 3 * SECOND);
        assert_eq!(back, Some(Line::Back(3 * SECOND)));
        assert_eq!(core.handle_there(Need::Lease, begin + 4 * SECOND), None);
    }

    #[test]
    fn a_flapping_lease_is_logged_once_a_minute_with_its_state() {
        let (mut core, begin) = (Core::default(), Instant::now());
        let mut lines = Vec::new();
        for second in 0..60 {
            let now = begin + second * SECOND;
            lines.extend(match second % 2 {
                0 => core.handle_missing(Need::Lease, now),
                _ => core.handle_there(Need::Lease, now),
            });
        }
        assert_eq!(lines, [Line::Lost(1), Line::Back(SECOND)]);
        let now = begin + LOG_EVERY;
        assert_eq!(core.poll(now), Some((Need::Lease, Line::WasLost(29))));
        for second in [1, 3] {
            core.handle_there(Need::Lease, now + second * SECOND);
            core.handle_missing(Need::Lease, now + (second + 1) * SECOND);
        }
        assert_eq!(
            core.poll(now + LOG_EVERY),
            Some((Need::Lease, Line::Lost(2)))
        );
        let back = core.handle_there(Need::Lease, now + LOG_EVERY);
        assert_eq!(
            back,
            Some(Line::Back(LOG_EVERY - 4 * SECOND)),
            "its begin is logged"
        );
    }

    #[test]
    fn a_moment_without_the_lease_does_not_hide_an_outage() {
        let (mut core, now) = (Core::default(), Instant::now());
        assert_eq!(core.handle_moment(now), Some(Line::WasLost(1)));
        assert_eq!(core.handle_moment(now), None);
        let lost = core.handle_missing(Need::Lease, now);
        assert_eq!(lost, Some(Line::Lost(1)));
    }

    #[test]
    fn groups_do_not_hide_each_other() {
        let (mut core, now) = (Core::default(), Instant::now());
        for group in [1, 2] {
            let need = Need::Quorum(GroupId(group));
            assert_eq!(core.handle_missing(need, now), Some(Line::Lost(1)));
        }
    }
}

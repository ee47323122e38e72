//! Problems that are events: each is over at once, so the status says how many there were lately. The limits are those of the
//! alerts on the same counters.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotte_cluster::problem::{Kind, Problem};
use flotte_core::metrics::TAPPED;
use parking_lot::Mutex;

/// Events within this time share an entry, which bounds the memory.
const BUCKET: Duration = Duration::from_secs(10);
const RESTARTS_MIN: usize = 3;
const RESTARTS_WITHIN_MS: u64 = 30 * 60_000;

struct Rule {
    kind: Kind,
    counter: &'static AtomicU64,
    /// This many events in `minutes` are a problem.
    count_min: u64,
    minutes: u64,
    /// For this long after an event, the problem is a present one. It is 0 if the node gets over such an event by itself, because
    /// scripts wait for the end of present problems.
    present_s: u64,
    what: &'static str,
    advice: &'static str,
}

static RULES: [Rule; 7] = [
    Rule {
        kind: Kind::LeaseUnstable,
        counter: &TAPPED.leases_lost,
        count_min: 3,
        minutes: 15,
        present_s: 0,
        what: "this node has lost its lease, and its clients had to wait",
        advice: "check its CPU limit, its disk and its network",
    },
    Rule {
        kind: Kind::DiskDamaged,
        counter: &TAPPED.damaged_files,
        count_min: 1,
        minutes: 60,
        present_s: 0,
        what: "this node has found damaged files",
        advice: "its log names them; check its disk",
    },
    Rule {
        kind: Kind::ClientsRefused,
        counter: &TAPPED.clients_refused,
        count_min: 1,
        minutes: 5,
        present_s: 0,
        what: "a limit of this node has kept clients out",
        advice: "its log names them and the limit",
    },
    Rule {
        kind: Kind::BacklogExpired,
        counter: &TAPPED.backlog_expired,
        count_min: 1,
        minutes: 5,
        present_s: 0,
        what: "queued messages have expired with their sessions",
        advice: "the log of this node names the clients",
    },
    Rule {
        kind: Kind::ProxyRefused,
        counter: &TAPPED.proxies_refused,
        count_min: 1,
        minutes: 5,
        present_s: 30,
        what: "this node has refused connections at a listener with the PROXY protocol",
        advice: "they have no valid header, or come from outside its `proxies`; the log names the addresses",
    },
    Rule {
        kind: Kind::AdminRequestsRefused,
        counter: &TAPPED.admin_requests_refused,
        count_min: 10,
        minutes: 15,
        present_s: 30,
        what: "this node has refused admin requests",
        advice: "a program has lost its access, or somebody is guessing; the audit log names the caller",
    },
    Rule {
        kind: Kind::SessionTaken,
        counter: &TAPPED.backlog_taken,
        count_min: 1,
        minutes: 5,
        present_s: 30,
        what: "queued messages are lost, because other users have connected with their client ids",
        advice: "the log of this node names them; bind client ids to users with a `connect` rule",
    },
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tense {
    Present,
    Past,
}

/// The history of each rule's counter.
#[derive(Default)]
pub(crate) struct Incidents(Mutex<[History; RULES.len()]>);

#[derive(Default)]
struct History {
    total: u64,
    /// When the counter was seen to rise, and by how much. Oldest first.
    rises: VecDeque<(Instant, u64)>,
    last_rise: Option<Instant>,
}

impl Incidents {
    /// Reads the counters. An event is dated by the first look that sees it.
    pub(crate) fn look(&self) {
        let now = Instant::now();
        for (history, rule) in self.0.lock().iter_mut().zip(&RULES) {
            history.handle_total(rule, rule.counter.load(Ordering::Relaxed), now);
        }
    }

    pub(crate) fn problems(&self, tense: Tense) -> Vec<Problem> {
        self.look();
        let (histories, now) = (self.0.lock(), Instant::now());
        let all = histories
            .iter()
            .zip(&RULES)
            .filter_map(|(history, rule)| history.problem(rule, now));
        all.filter_map(|(found, problem)| (found == tense).then_some(problem))
            .collect()
    }
}

impl History {
    fn handle_total(&mut self, rule: &Rule, total: u64, now: Instant) {
        let rise = total - std::mem::replace(&mut self.total, total);
        if rise > 0 {
            self.last_rise = Some(now);
            match self.rises.back_mut() {
                Some((at, count)) if now - *at < BUCKET => *count += rise,
                _ => self.rises.push_back((now, rise)),
            }
        }
        self.rises
            .retain(|(at, _)| (now - *at).as_secs() < rule.minutes * 60);
    }

    fn problem(&self, rule: &Rule, now: Instant) -> Option<(Tense, Problem)> {
        let count: u64 = self.rises.iter().map(|(_, count)| count).sum();
        let is_present = (now - self.last_rise?).as_secs() < rule.present_s;
        let Rule {
            what,
            minutes,
            advice,
            ..
        } = rule;
        let problem = rule.kind.says(format!(
            "{what} ({count} in the last {minutes} minutes): {advice}"
        ));
        (count >= rule.count_min).then_some((
            if is_present {
                Tense::Present
            } else {
                Tense::Past
            },
            problem,
        ))
    }
}

/// The first start from a data directory is no restart.
pub(crate) fn restarts(starts_ms: &[u64], now_ms: u64) -> Option<Problem> {
    let recent = starts_ms
        .iter()
        .skip(1)
        .filter(|start| now_ms.saturating_sub(**start) < RESTARTS_WITHIN_MS);
    let text = "this node has restarted at least three times in 30 minutes: unless you did that, see its exit codes and its log";
    (recent.count() >= RESTARTS_MIN).then(|| Kind::NodeRestarting.says(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enough_events_are_a_present_problem_then_a_past_one_then_none() {
        let (rule, began, mut history) = (&RULES[5], Instant::now(), History::default());
        for (second, total, tense) in [
            (0, 0, None),
            (1, 9, None),
            (100, 10, Some(Tense::Present)),
            (129, 10, Some(Tense::Present)),
            (130, 10, Some(Tense::Past)),
            (900, 10, Some(Tense::Past)),
            (901, 11, None),
        ] {
            let now = began + Duration::from_secs(second);
            history.handle_total(rule, total, now);
            assert_eq!(
                history.problem(rule, now).map(|(tense, _)| tense),
                tense,
                "at {second} s"
            );
        }
    }

    #[test]
    fn three_restarts_in_half_an_hour_are_a_problem() {
        assert_eq!(restarts(&[1, 2, 3], 3), None);
        assert!(restarts(&[1, 2, 3, 4], RESTARTS_WITHIN_MS + 1).is_some());
        assert_eq!(restarts(&[1, 2, 3, 4], RESTARTS_WITHIN_MS + 2), None);
    }
}

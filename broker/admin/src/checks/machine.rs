//! Judges one node's state, open files, disk and certificates. Pure: the caller measures.

use std::time::Duration;

use flotte_cluster::config::DiskLimits;
use flotte_cluster::handle::DiskUsage;

use super::judgement::{Judgement, graded};
use super::measurements::DiskSync;
use crate::erased;
use crate::time::{DAY_MS, rfc3339};

/// A limit of open files is low if fewer clients fit, unless the configuration wants no more.
const CLIENTS_FEW: usize = 10_000;
/// A disk is nearly full when this is left before it counts as full. On a small volume, a tenth of it counts.
const DISK_MARGIN_BYTES: u64 = 1 << 30;
/// A durable publish waits for a sync.
pub(crate) const SYNC_SLOW_MS: f64 = 100.0;
/// With syncs this slow, elections and leases fail.
const SYNC_TOO_SLOW_MS: f64 = 1_000.0;
/// A certificate ends soon below this. Automatic renewals of 90-day certificates come earlier.
pub(crate) const CERTIFICATE_DAYS: u64 = 14;

/// `problems` are those of `ctl status`.
pub(crate) fn status(serves: bool, problems: &[String]) -> Judgement {
    let finding = match (problems, serves) {
        ([], true) => return Judgement::ok("status", "the node is up"),
        ([], false) => "the node is not up".to_owned(),
        ([only], _) => only.clone(),
        ([first, more @ ..], _) => format!("{first} (and {} more)", more.len()),
    };
    let advice = "`flotte ctl overview` lists the problems of all nodes, each with what to do";
    match serves {
        true => Judgement::warn("status", finding, advice),
        false => Judgement::fail("status", finding, advice),
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct OpenFiles {
    pub limit: u64,
    /// How many clients fit beside the node's own files.
    pub clients_fit: usize,
    pub clients: usize,
    /// `limits.max_connections`.
    pub clients_wanted: Option<usize>,
    /// Clients are refused for lack of files, or soon will be.
    pub are_short: bool,
}

pub(crate) fn open_files(files: &OpenFiles) -> Judgement {
    let (check, limit, fit) = ("open_files", files.limit, files.clients_fit);
    let advice = "raise the limit (LimitNOFILE of the service, `ulimit -n`, or `--ulimit nofile` of the container), and restart the node";
    if files.are_short {
        let finding = format!(
            "this node has few or no open files left for new clients, as its limit of {limit} is enough for {fit} clients"
        );
        return Judgement::fail(check, finding, advice);
    }
    let finding = format!(
        "the limit of {limit} open files is enough for {fit} clients, and {} are connected",
        files.clients
    );
    match files.clients_wanted {
        Some(wanted) if wanted > fit => {
            let finding = format!("{finding}, but `limits.max_connections` is {wanted}");
            Judgement::warn(check, finding, advice)
        }
        None if fit < CLIENTS_FEW || files.clients > fit / 5 * 4 => {
            let advice = format!("{advice}; or set `limits.max_connections` if no more are needed");
            Judgement::warn(check, finding, advice)
        }
        _ => Judgement::ok(check, finding),
    }
}

pub(crate) fn disk_space(usage: &DiskUsage, is_full: bool) -> Judgement {
    let (check, limits) = ("disk_space", DiskLimits::default());
    let advice = "make room on the volume of its data directory, enlarge it, or delete retained messages and unused sessions";
    let free = format!("{} of {} MiB are free", usage.free >> 20, usage.total >> 20);
    if is_full {
        let finding =
            format!("the disk of this node is full, so it refuses new data and clients; {free}");
        return Judgement::fail(check, finding, advice);
    }
    let reserve = limits.reserve(usage);
    // The total is 0 before the first measurement.
    if usage.total > 0 && usage.reservable() < reserve + DISK_MARGIN_BYTES.min(usage.total / 10) {
        let finding = format!(
            "the disk of this node is nearly full; {free}, and below {} MiB it refuses new data and clients",
            reserve >> 20
        );
        return Judgement::warn(check, finding, advice);
    }
    Judgement::ok(check, free)
}

/// `journal_ms` has the 99th percentile of the journal's syncs for each recent interval that had any.
pub(crate) fn disk_sync(probe: DiskSync, mut journal_ms: Vec<f64>) -> Judgement {
    let check = "disk_sync";
    let advice = "durable publishes and new clients wait for this disk: put `node.data_dir` on a local SSD, or on a volume with \
                  more IOPS that no other busy program uses";
    let probe_ms = match probe {
        DiskSync::Took(median) => median.as_secs_f64() * 1e3,
        DiskSync::Hangs(time) => {
            let finding = format!(
                "a sync in the data directory has not ended after {} s",
                time.as_secs()
            );
            return Judgement::fail(check, finding, advice);
        }
        DiskSync::Failed(why) => {
            let finding = format!("a test file in the data directory cannot be written: {why}");
            let advice = "check the space, the permissions and the kernel's log for that volume";
            return Judgement::fail(check, finding, advice);
        }
    };
    let mut finding = format!("a sync of 4 KiB takes {probe_ms:.1} ms");
    erased::sort_by(&mut journal_ms, f64::total_cmp);
    // The lower median, so that one stall is not taken for a slow disk.
    let usual_ms = (journal_ms.len() > 1).then(|| journal_ms[(journal_ms.len() - 1) / 2]);
    if let Some(ms) = usual_ms {
        finding +=
            &format!("; the journal's syncs of the last minute usually took up to {ms:.1} ms");
    }
    let worst_ms = probe_ms.max(usual_ms.unwrap_or(0.0));
    Judgement::ok(check, finding).turned(graded(worst_ms, SYNC_SLOW_MS, SYNC_TOO_SLOW_MS), advice)
}

/// `user` is a listener's name, "admin" or "cluster".
pub(crate) fn certificate(user: &str, begin_ms: u64, end_ms: u64, now_ms: u64) -> Judgement {
    let (check, what) = (
        "certificates",
        format!("the certificate of `{user}` on this node"),
    );
    let (end, advice) = (
        rfc3339(end_ms),
        "replace its files, then run `flotte ctl reload`",
    );
    if now_ms < begin_ms {
        let finding = format!(
            "{what} is not valid before {}, so peers refuse it",
            rfc3339(begin_ms)
        );
        return Judgement::fail(
            check,
            finding,
            format!("check the clock of this machine, or {advice}"),
        );
    }
    let Some(left_ms) = end_ms.checked_sub(now_ms) else {
        let finding = format!("{what} expired at {end}, so peers refuse it");
        return Judgement::fail(check, finding, advice);
    };
    let days = left_ms / DAY_MS as u64;
    let left = match days {
        0..2 => format!("{} h", Duration::from_millis(left_ms).as_secs() / 3_600),
        _ => format!("{days} days"),
    };
    let finding = format!("{what} expires in {left}, at {end}");
    match days < CERTIFICATE_DAYS {
        true => Judgement::warn(check, finding, advice),
        false => Judgement::ok(check, finding),
    }
}

/// `None` unless an update of the listener's revocation lists is overdue.
pub(crate) fn revocation_list(listener: &str, end_ms: u64, now_ms: u64) -> Option<Judgement> {
    (end_ms < now_ms).then(|| {
        let finding = format!(
            "a revocation list of `{listener}` on this node expired at {}",
            rfc3339(end_ms)
        );
        Judgement::warn(
            "certificates",
            finding,
            "replace the file, then run `flotte ctl reload`",
        )
    })
}

pub(crate) fn damaged_files() -> Judgement {
    Judgement::warn(
        "damaged_files",
        "the node has found a damaged file since its start",
        "check the disk, and restart the node only while `flotte_disk_damaged` is 0",
    )
}

#[cfg(test)]
mod tests {
    use flotte_api::nodes::Verdict::{Fail, Ok, Warn};

    use super::*;

    #[test]
    fn open_files_are_judged_by_what_is_wanted_and_used() {
        for (clients_fit, clients, clients_wanted, are_short, verdict) in [
            (60_000, 100, None, false, Ok),
            (860, 0, None, false, Warn),
            (860, 700, Some(800), false, Ok),
            (60_000, 0, Some(100_000), false, Warn),
            (60_000, 50_000, None, false, Warn),
            (60_000, 59_990, None, true, Fail),
        ] {
            let files = OpenFiles {
                limit: 65_536,
                clients_fit,
                clients,
                clients_wanted,
                are_short,
            };
            assert_eq!(open_files(&files).verdict, verdict, "{files:?}");
        }
    }

    #[test]
    fn a_disk_is_nearly_full_shortly_before_the_node_refuses_data() {
        for (free_mib, total_mib, is_full, verdict) in [
            (5_000, 1_000_000, false, Ok),
            (900, 1_000_000, false, Warn),
            (900, 1_024, false, Ok),
            (120, 1_024, false, Warn),
            (0, 0, false, Ok),
            (3, 1_024, true, Fail),
        ] {
            let usage = DiskUsage {
                free: free_mib << 20,
                total: total_mib << 20,
                ..DiskUsage::default()
            };
            assert_eq!(disk_space(&usage, is_full).verdict, verdict, "{usage:?}");
        }
    }

    #[test]
    fn the_slower_of_probe_and_journal_counts_but_one_stall_does_not() {
        let took = |ms| DiskSync::Took(Duration::from_millis(ms));
        for (probe, journal_ms, verdict) in [
            (took(2), vec![], Ok),
            (took(2), vec![3.0, 5_000.0], Ok),
            (took(2), vec![300.0, 3.0, 200.0], Warn),
            (took(150), vec![3.0], Warn),
            (took(1_200), vec![], Fail),
            (DiskSync::Hangs(Duration::from_secs(2)), vec![], Fail),
            (DiskSync::Failed("read-only".into()), vec![], Fail),
        ] {
            let found = disk_sync(probe, journal_ms);
            assert_eq!(found.verdict, verdict, "{found:?}");
            assert_eq!(found.advice.is_some(), verdict != Ok);
        }
    }

    #[test]
    fn certificates_are_judged_by_their_period() {
        let day = |number: u64| number * DAY_MS as u64;
        for (now, verdict, words) in [
            (day(9), Fail, "is not valid before 1970-01-11"),
            (day(86), Ok, "expires in 14 days"),
            (day(86) + 1, Warn, "expires in 13 days"),
            (day(99), Warn, "expires in 24 h"),
            (day(100) + 1, Fail, "expired at 1970-04-11"),
        ] {
            let found = certificate("mqtts", day(10), day(100), now);
            assert!(
                found.verdict == verdict && found.finding.contains(words),
                "{found:?}"
            );
        }
        assert!(revocation_list("mqtts", day(2), day(1)).is_none());
        assert!(revocation_list("mqtts", day(2), day(3)).is_some());
    }
}

//! Process statistics from the operating system, under the standard Prometheus names.

use std::fmt::Write;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::LazyLock;
use std::sync::OnceLock;

use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge};
use rustix::time::{ClockId, clock_gettime};

/// When the machine started, in seconds since 1970. `/proc/stat` has that too, but systemd's `ProcSubset=pid` hides the file.
static BOOT_S: LazyLock<f64> = LazyLock::new(|| {
    let [now, uptime] = [ClockId::Realtime, ClockId::Boottime].map(clock_gettime);
    (now.tv_sec - uptime.tv_sec - i64::from(now.tv_nsec < uptime.tv_nsec)) as f64
});

/// A snapshot of this process from `/proc`. Unreadable values are `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Process {
    /// CPU time in user and system mode.
    pub cpu_s: Option<f64>,
    pub resident_bytes: Option<u64>,
    /// Address space.
    pub virtual_bytes: Option<u64>,
    pub threads: Option<u64>,
    /// Start time since the Unix epoch.
    pub start_s: Option<f64>,
}

pub fn resident_bytes() -> Option<u64> {
    // The file stays open, because even an idle node reads it several times a second.
    static FILE: OnceLock<File> = OnceLock::new();
    let open = || File::open("/proc/self/statm").map(|file| FILE.get_or_init(|| file));
    let file = FILE.get().or_else(|| open().ok())?;
    let mut buffer = [0; 160];
    let len = file.read_at(&mut buffer, 0).ok()?;
    let statm = str::from_utf8(&buffer[..len]).ok()?;
    resident_of(statm, rustix::param::page_size() as u64)
}

fn resident_of(statm: &str, page_bytes: u64) -> Option<u64> {
    let pages: u64 = statm.split_ascii_whitespace().nth(1)?.parse().ok()?;
    Some(pages * page_bytes)
}

impl Process {
    /// Reads the current values.
    pub fn now() -> Process {
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let ticks = rustix::param::clock_ticks_per_second();
        parse(&stat, *BOOT_S, ticks, rustix::param::page_size() as u64)
    }
}

/// Parses `/proc/PID/stat`. The process name may contain any character, so fields are indexed from the state after it.
fn parse(stat: &str, boot_s: f64, ticks: u64, page_bytes: u64) -> Process {
    let Some((_, rest)) = stat.rsplit_once(')') else {
        return Process::default();
    };
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    let number = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok());
    let seconds = |ticked: u64| ticked as f64 / ticks as f64;
    Process {
        cpu_s: number(11).zip(number(12)).map(|(u, s)| seconds(u + s)),
        threads: number(17),
        start_s: number(19).map(|since| boot_s + seconds(since)),
        virtual_bytes: number(20),
        resident_bytes: number(21).map(|pages| pages * page_bytes),
    }
}

/// Describes and initializes the metrics of the process, its open files and evicted connections.
pub(super) fn describe() {
    describe_histogram!(
        "flotte_event_loop_lag_seconds",
        "Delay of the workers in handling a 100 ms timer"
    );
    describe_gauge!(
        "flotte_memory_above_high_water",
        "1 while the node refuses new clients and throttles publishers because memory is short"
    );
    describe_gauge!("flotte_build_info", "Version and commit of this binary");
    let commit = option_env!("FLOTTE_COMMIT").unwrap_or("unknown");
    gauge!("flotte_build_info", "version" => env!("CARGO_PKG_VERSION"), "commit" => commit)
        .set(1.0);
    describe_gauge!(
        "flotte_open_files_short",
        "1 while the process has few or no file descriptors left for new clients"
    );
    describe_counter!(
        "flotte_open_files_waits_total",
        "Times that the node waited to open one of its own files because too many files were open"
    );
    describe_counter!(
        "flotte_admin_connections_ended_total",
        "Closed admin connections, by reason: silent (idle too long) or room (evicted for a new one)"
    );
    describe_counter!(
        "flotte_strangers_closed_total",
        "Cluster connections without a completed handshake that were evicted for new ones"
    );
    for name in [
        "flotte_open_files_waits_total",
        "flotte_strangers_closed_total",
    ] {
        counter!(name).absolute(0);
    }
    for reason in [
        "no_token",
        "bad_token",
        "expired",
        "role",
        "origin",
        "not_served",
    ] {
        counter!("flotte_admin_requests_refused_total", "reason" => reason).absolute(0);
    }
    for reason in ["silent", "room"] {
        counter!("flotte_admin_connections_ended_total", "reason" => reason).absolute(0);
    }
}

/// Appends the process metrics in the Prometheus format. Bypasses the recorder, whose counters are integers only.
pub(super) fn render(text: &mut String) {
    let process = Process::now();
    // Do not count the descriptor that reads the directory.
    let open = std::fs::read_dir("/proc/self/fd").map(|all| all.count().saturating_sub(1) as f64);
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let number = |value: Option<u64>| value.map(|value| value as f64);
    let names = [
        (
            "cpu_seconds_total",
            "CPU time in user and system mode in seconds",
            process.cpu_s,
        ),
        ("open_fds", "Open file descriptors", open.ok()),
        ("max_fds", "Limit on open file descriptors", number(limit)),
        (
            "virtual_memory_bytes",
            "Address space in bytes",
            number(process.virtual_bytes),
        ),
        (
            "resident_memory_bytes",
            "Resident memory in bytes",
            number(process.resident_bytes),
        ),
        (
            "start_time_seconds",
            "Start time in seconds since 1970",
            process.start_s,
        ),
        ("threads", "Threads", number(process.threads)),
    ];
    for (name, help, value) in names {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        if let Some(value) = value {
            // Writing to a `String` cannot fail.
            let _ = writeln!(
                text,
                "# HELP process_{name} {help}\n# TYPE process_{name} {kind}\nprocess_{name} {value}\n"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_after_any_process_name() {
        let stat = "4242 (a ) (b) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0 20 0 7 0 1000 8192 3 18446744073709551615";
        let process = parse(stat, 1_700_000_000.0, 100, 4096);
        assert_eq!(process.cpu_s, Some(2.0));
        assert_eq!(process.threads, Some(7));
        assert_eq!(process.start_s, Some(1_700_000_010.0));
        assert_eq!(process.virtual_bytes, Some(8192));
        assert_eq!(process.resident_bytes, Some(3 * 4096));
        assert_eq!(resident_of("10 3 2 1 0 5 0", 4096), Some(12_288));
    }

    #[test]
    fn unreadable_values_are_none() {
        assert_eq!(parse("", 0.0, 100, 4096), Process::default());
        assert_eq!(parse("1 (x) S 1", 0.0, 100, 4096), Process::default());
        assert_eq!(resident_of("", 4096), None);
    }

    #[test]
    fn every_name_is_rendered_with_its_help_and_type() {
        let mut text = String::new();
        render(&mut text);
        for name in ["cpu_seconds_total", "open_fds", "max_fds", "threads"] {
            for begin in ["# HELP ", "# TYPE ", ""] {
                let line = format!("{begin}process_{name} ");
                assert!(text.lines().any(|one| one.starts_with(&line)), "{line}");
            }
        }
    }

    #[test]
    fn this_process_has_memory_and_threads() {
        let process = Process::now();
        assert!(process.resident_bytes > Some(0) && process.threads > Some(0));
        assert!(process.start_s.is_some() && process.cpu_s.is_some());
        assert!(resident_bytes() > Some(0));
    }
}

//! What `ctl backup` and `ctl restore` share: progress on a terminal, a limit for a node that has stopped answering, and the
//! summary of a file.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use flotte_api::backup::{Backup, Items};
use flotte_api::output::note;
use flotte_api::{Exit, Failure as _};
use parking_lot::Mutex;

use crate::ctl::http::CtlError;

/// The file name that stands for stdin or stdout.
pub(crate) const STANDARD: &str = "-";
/// The size of one read.
pub(crate) const PIECE_BYTES: usize = 256 << 10;
/// A transfer ends if it makes no progress for this long. A node gives up on its own steps sooner.
const STALLED_AFTER: Duration = Duration::from_secs(180);
const SHOW_EVERY: Duration = Duration::from_millis(200);

/// What a transfer is doing, and when it last said so.
pub(crate) struct Progress(Mutex<(String, Instant)>);

impl Progress {
    pub fn report(&self, doing: String) {
        *self.0.lock() = (doing, Instant::now());
    }
}

/// Runs a transfer with the node at `url` and shows its progress. Ends the process if the transfer stalls: the HTTP client has
/// timeouts only for whole requests.
pub(crate) fn watched<T>(url: &str, transfer: impl FnOnce(&Progress) -> T) -> T {
    let progress = &Progress(Mutex::new(("waiting for the node".into(), Instant::now())));
    let (running, ended) = mpsc::sync_channel::<()>(0);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while ended.recv_timeout(SHOW_EVERY) == Err(RecvTimeoutError::Timeout) {
                let (doing, since) = progress.0.lock().clone();
                show(&doing);
                if since.elapsed() > STALLED_AFTER {
                    give_up(url);
                }
            }
            show("");
        });
        let _running = running;
        transfer(progress)
    })
}

/// Replaces the last line of a terminal.
fn show(text: &str) {
    let mut out = io::stderr();
    if out.is_terminal() {
        let _ = write!(out, "\r\x1b[K{text}");
    }
}

fn give_up(url: &str) -> ! {
    let error = CtlError::Unreachable {
        url: url.to_owned(),
        reason: format!("nothing was transferred for {STALLED_AFTER:?}; run the command again"),
    };
    show("");
    note(format_args!("flotte: {error}"));
    std::process::exit(error.exit().code().into())
}

pub(crate) fn file_error(name: &str, reason: impl ToString, exit: Exit) -> CtlError {
    CtlError::File {
        name: name.to_owned(),
        reason: reason.to_string(),
        exit,
    }
}

/// Two lines about a backup.
pub(crate) fn summary(backup: &Backup) -> String {
    let patterns = backup.device_topics.iter();
    let patterns = patterns.map(|one| format!("device topics: {}\n", one.escape_debug()));
    let sinks = if backup.sinks > 0 {
        format!(", {} sinks (a restore pauses them)", backup.sinks)
    } else {
        String::new()
    };
    format!(
        "backup {} of cluster {}, taken {}, {}\n{}, {} subscriptions, {} shared queues, {} bans, {} users, {} roles{sinks}\n{}",
        backup.id,
        backup.cluster_id,
        backup.taken_at,
        size(backup.bytes),
        items(backup.items),
        backup.subscriptions,
        backup.shares,
        backup.bans,
        backup.users,
        backup.roles,
        String::from_iter(patterns),
    )
}

pub(crate) fn items(items: Items) -> String {
    format!(
        "{} retained messages, {} sessions, {} queued messages",
        items.retained, items.sessions, items.queued
    )
}

pub(crate) fn size(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(bits, _)| bytes >> bits > 0) {
        Some((bits, unit)) => format!("{:.1} {unit}", bytes as f64 / (1u64 << bits) as f64),
        None => format!("{bytes} bytes"),
    }
}

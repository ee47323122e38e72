//! Commits a batch so that a success means "stored": on the disk, and at the synchronous standbys.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join4;
use tokio_postgres::error::DbError;
use tokio_postgres::{Client, Error};

/// A commit waits for the disk and the standbys only with these settings, and only if its transaction has written something. A
/// repeat may write nothing, although the first attempt has reached no standby. So it writes an empty message into the log.
const FENCE: &str = "SELECT set_config('client_min_messages', 'warning', true),
    CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN set_config('synchronous_commit', 'on', true) END,
    CASE WHEN txid_current_if_assigned() IS NULL THEN pg_logical_emit_message(true, 'flotte', '') END";
/// These classes of errors pass, so they do not show that a server lacks the functions above.
const PASSING_CLASSES: [&str; 7] = ["08", "25", "40", "53", "55", "57", "58"];

/// Whether a commit has stopped waiting for a standby. The server then sends only a warning, and reports a success.
#[derive(Default)]
pub(super) struct Unreplicated(AtomicBool);

impl Unreplicated {
    pub fn handle_notice(&self, notice: &DbError) {
        if notice.routine() == Some("SyncRepWaitForLSN") {
            self.0.store(true, Ordering::Release);
        }
    }

    pub fn has_happened(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// Tells whether the server can run [`durably`]. Other databases speak this protocol, too.
pub(super) async fn is_supported(client: &Client) -> Result<bool, Error> {
    let tried = client.batch_execute(&format!("BEGIN; {FENCE}")).await;
    let ended = client.batch_execute("ROLLBACK").await;
    let Err(error) = tried else {
        return ended.map(|()| true);
    };
    match super::class_of(&error) {
        Some(class) if !PASSING_CLASSES.contains(&class) => Ok(false),
        _ => Err(error),
    }
}

/// Runs a statement in a transaction, in one round trip. After an error, COMMIT rolls back.
pub(super) async fn durably(
    client: &Client,
    statement: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    // The client sends the requests in the order of their first poll.
    let run = |text: &'static str| client.batch_execute(text);
    let (begun, executed, fenced, committed) =
        join4(run("BEGIN"), statement, run(FENCE), run("COMMIT")).await;
    begun.and(executed).and(fenced).and(committed)
}

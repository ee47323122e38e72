//! Makes sure that a committed batch is stored: on the disk, and at the synchronous standbys.
//!
//! A commit waits for those only with the right settings, and only if it has written to the log. A repeat may write nothing, although
//! its first attempt has reached no standby. So each batch has a *fence*. Its commit waits for all that the log holds before it.
//! The fence belongs to the transaction of its batch. A later one might run after a crash, which a pooler hides.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::{join, join3};
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::{Client, Error};

const FENCE: &str = "SELECT set_config('client_min_messages', 'warning', true), pg_logical_emit_message(true, 'flotte', ''),
    CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN set_config('synchronous_commit', 'on', true) END";
/// The part that needs no right.
const SYNC: &str = "SELECT CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN set_config('synchronous_commit', 'on', true) END";
/// A pooler does not keep this setting.
const SYNC_OF_SESSION: &str = "SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') IN ('off', 'local')";

/// The query that makes the commit of a batch wait.
#[derive(Clone, Copy)]
pub(super) struct Fence(&'static str);

/// What has failed. Only an error of the statement may be due to its records.
pub(super) enum Failed {
    Statement(Error),
    Fence(Error),
}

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

impl Fence {
    /// Finds out what a connection can run. The error says why that is not the whole fence: its user lacks a right, or another
    /// database speaks this protocol. Its commits then wait as far as they can.
    pub async fn choose(client: &Client) -> Result<(Option<Self>, Option<Error>), Error> {
        // The server checks the functions, but calls none.
        let check = format!("{FENCE} WHERE random() < 0");
        match client.batch_execute(&check).await {
            Ok(()) => Ok((Some(Self(FENCE)), None)),
            Err(error) if error.code().is_none() || super::is_of_server(&error) => Err(error),
            Err(error) => {
                let _ = client.batch_execute(SYNC_OF_SESSION).await;
                let lacks_right = error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE);
                Ok((lacks_right.then_some(Self(SYNC)), Some(error)))
            }
        }
    }

    /// Adds the fence to `INSERT ... SELECT`.
    pub fn within(self, insert: &str) -> String {
        format!(
            "WITH fence AS ({}) {insert} WHERE EXISTS (SELECT FROM fence)",
            self.0
        )
    }

    /// Runs a user's statement and the fence in one transaction, and in one round trip.
    pub async fn around(
        self,
        client: &Client,
        statement: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Failed> {
        let (begin, commit) = (
            client.batch_execute("BEGIN"),
            client.batch_execute("COMMIT"),
        );
        let (begun, fenced, committed) = join3(begin, self.after(client, statement), commit).await;
        begun.map_err(Failed::Fence)?;
        fenced?;
        committed.map_err(Failed::Statement)
    }

    /// For a procedure that commits by itself. Both go out together, so PgBouncer runs them on one connection.
    pub async fn after(
        self,
        client: &Client,
        statement: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Failed> {
        let (stored, fenced) = join(statement, client.batch_execute(self.0)).await;
        stored.map_err(Failed::Statement)?;
        fenced.map_err(Failed::Fence)
    }
}

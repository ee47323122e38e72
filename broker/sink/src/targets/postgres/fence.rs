//! Makes sure that a committed batch is stored: on the disk, and at the synchronous standbys.
//!
//! A commit waits for those only with the right settings, and only if it has written to the log. A repeat may write nothing, although
//! its first attempt has reached no standby. So each batch has a *fence*. Its commit waits for all that the log holds before it.
//! The fence belongs to the transaction of its batch. A later one might run after a crash, which a pooler hides.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join4;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::{Client, Error, SimpleQueryMessage};

const FENCE: &str = "SELECT set_config('client_min_messages', 'warning', true), pg_logical_emit_message(true, 'flotte', ''),
    CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN set_config('synchronous_commit', 'on', true) END";
/// The part that needs no right.
const SYNC: &str = "SELECT CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN set_config('synchronous_commit', 'on', true) END";
/// A fence in a transaction of its own must write something. This one does so without the right for a message, but at a higher cost.
const WRITE: &str = "SELECT lo_unlink(lo_create(0)),
    CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN set_config('synchronous_commit', 'on', true) END";
/// A pooler does not keep this setting.
const SYNC_OF_SESSION: &str = "SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') IN ('off', 'local')";

/// It changes with each start of a server, and with each recovery from a crash.
const LIFE: &str = "SELECT concat(extract(epoch FROM pg_postmaster_start_time()), extract(epoch FROM stats_reset)) FROM pg_stat_bgwriter";

/// Tells whether a new session would commit without waiting for the disk.
const IS_ASYNC: &str =
    "SELECT 1 FROM pg_settings WHERE name = 'synchronous_commit' AND reset_val = 'off'";

/// The queries that make the commit of a batch wait.
#[derive(Clone, Copy)]
pub(super) struct Fence {
    inside: &'static str,
    /// For a transaction of its own, after the batch. `None` if a crash could lose the batch whatever that does.
    behind: Option<&'static str>,
}

/// What has failed. Only an error of the statement may be due to its records.
pub(super) enum Failed {
    Statement(Error),
    Fence(Error),
    /// The server that has run the fence may have lost the rows.
    Restarted,
    /// See [`Fence::can_follow`].
    Impossible,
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
        let Some(error) = obstacle(client, FENCE).await? else {
            let (inside, behind) = (FENCE, Some(FENCE));
            return Ok((Some(Self { inside, behind }), None));
        };
        let _ = client.batch_execute(SYNC_OF_SESSION).await;
        if error.code() != Some(&SqlState::INSUFFICIENT_PRIVILEGE) {
            return Ok((None, Some(error)));
        }
        let behind = if obstacle(client, WRITE).await?.is_none() {
            Some(WRITE)
        } else {
            last_value(client, IS_ASYNC)
                .await?
                .is_none()
                .then_some(SYNC)
        };
        Ok((
            Some(Self {
                inside: SYNC,
                behind,
            }),
            Some(error),
        ))
    }

    /// Tells whether the rows of a procedure that commits by itself are sure to reach the disk.
    pub fn can_follow(self) -> bool {
        self.behind.is_some()
    }

    /// Adds the fence to `INSERT ... SELECT`.
    pub fn within(self, insert: &str) -> String {
        format!(
            "WITH fence AS ({}) {insert} WHERE EXISTS (SELECT FROM fence)",
            self.inside
        )
    }

    /// Runs a user's statement and the fence in one transaction, and in one round trip.
    pub async fn around(
        self,
        client: &Client,
        statement: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Failed> {
        let [begin, fence, commit] =
            ["BEGIN", self.inside, "COMMIT"].map(|text| client.batch_execute(text));
        let (begun, stored, fenced, committed) = join4(begin, statement, fence, commit).await;
        begun.map_err(Failed::Fence)?;
        stored.map_err(Failed::Statement)?;
        fenced.map_err(Failed::Fence)?;
        committed.map_err(Failed::Statement)
    }

    /// For a procedure that commits by itself. The fence must not go out with it: it would go on waiting after a cancel.
    pub async fn after(
        self,
        client: &Client,
        statement: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Failed> {
        let fence = self.behind.ok_or(Failed::Impossible)?;
        let before = last_value(client, LIFE).await.map_err(Failed::Fence)?;
        statement.await.map_err(Failed::Statement)?;
        let after = last_value(client, &format!("{fence}; {LIFE}")).await;
        (before == after.map_err(Failed::Fence)?)
            .then_some(())
            .ok_or(Failed::Restarted)
    }
}

/// Why this connection cannot run a fence. The server checks the functions, but calls none.
async fn obstacle(client: &Client, fence: &str) -> Result<Option<Error>, Error> {
    match client
        .batch_execute(&format!("{fence} WHERE random() < 0"))
        .await
    {
        Err(error) if error.code().is_none() || super::is_of_server(&error) => Err(error),
        checked => Ok(checked.err()),
    }
}

async fn last_value(client: &Client, query: &str) -> Result<Option<String>, Error> {
    let answer = client.simple_query(query).await?;
    Ok(answer.iter().rev().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.try_get(0).ok()?.map(String::from),
        _ => None,
    }))
}

//! Makes sure that a committed batch is stored: on the disk, and at the synchronous standbys.
//!
//! A commit waits for those only with the right settings, and only if it has written to the log. A repeat may write nothing, although
//! its first attempt has reached no standby. So each batch has a *fence*. Its commit waits for all that the log holds before it.
//! After a user's statement it is one of its own, because PgBouncer's statement mode and a procedure that commits allow no transaction
//! around both.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio_postgres::error::DbError;
use tokio_postgres::{Client, Error};

const FENCE: &str = "SELECT set_config('client_min_messages', 'warning', true), pg_logical_emit_message(true, 'flotte', ''),
    CASE WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN set_config('synchronous_commit', 'on', true) END";
const WITHOUT_FENCE: &str = "SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') IN ('off', 'local')";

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

/// Returns the error for which a connection cannot [`run`] the fence: its user lacks a right, or another database speaks this protocol.
/// Its ordinary commits then wait as far as they can.
pub(super) async fn obstacle(client: &Client) -> Result<Option<Error>, Error> {
    // The server checks the functions, but calls none.
    match client
        .batch_execute(&format!("{FENCE} WHERE random() < 0"))
        .await
    {
        Ok(()) => Ok(None),
        Err(error) if error.code().is_none() || super::is_of_server(&error) => Err(error),
        Err(error) => {
            let _ = client.batch_execute(WITHOUT_FENCE).await;
            Ok(Some(error))
        }
    }
}

/// Adds the fence to `INSERT ... SELECT`, which saves a commit.
pub(super) fn within(insert: &str) -> String {
    format!("WITH fence AS ({FENCE}) {insert} WHERE EXISTS (SELECT FROM fence)")
}

pub(super) async fn run(client: &Client) -> Result<(), Error> {
    client.batch_execute(FENCE).await
}

//! Makes the connections of this node obey changes of the cluster's users and roles.
//!
//! A connection enters the index first, and then reads its user again. So either it sees a change, or the change finds it.

use std::sync::Arc;
use std::time::Duration;

use flotte_auth::acl::Account;
use flotte_cluster::users::{Change, Changed};
use tokio::sync::oneshot;

use crate::session::{Session, Wake, flush_dirty};
use crate::state::Shared;

/// How long one round waits for connections to close.
const CLOSE_MAX: Duration = Duration::from_secs(1);
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// Enforces each change that this node applies. Returns at once if the node does not use the cluster's users.
pub async fn enforce(shared: Arc<Shared>) {
    let (index, cluster) = (&shared.user_sessions, shared.cluster());
    // Bounded by the connections.
    let mut closing: Vec<oneshot::Receiver<()>> = Vec::new();
    while shared.auth.has_cluster_users() {
        let round = index.begin_round();
        let changed = cluster.users().take_changed();
        if !changed.is_empty() {
            let shared = Arc::clone(&shared);
            // A role may have a million sessions, so do not block the runtime.
            let Ok(revoked) =
                tokio::task::spawn_blocking(move || refresh_all(&shared, &changed)).await
            else {
                return;
            };
            closing.extend(revoked);
        }
        let closed = async {
            while let Some(last) = closing.last_mut() {
                let _ = last.await;
                closing.pop();
            }
        };
        if tokio::time::timeout(CLOSE_MAX, closed).await.is_ok() {
            index.end_round(round);
            tokio::select! {
                () = cluster.users().changed() => {}
                () = index.round_wanted() => {}
            }
        }
    }
}

/// Ends the previous passwords of users who have logged in here with a newer one. No login waits for that. If the node stops
/// first, the next login does it.
pub async fn end_previous_passwords(shared: Arc<Shared>) {
    while let Some(used) = shared.auth.used_hashes().await {
        let change = Change::UsedHashes(used);
        while shared
            .cluster()
            .users()
            .change(change.clone(), None)
            .await
            .is_err()
        {
            tokio::time::sleep(REPEAT_AFTER).await;
        }
    }
}

/// Waits until all connections obey the changes that this node has applied so far.
pub async fn enforced(shared: &Shared) {
    if shared.auth.has_cluster_users() {
        shared.user_sessions.next_round().await;
    }
}

/// Gives a session the current rights of its user. If the login is revoked, the result resolves when the connection is closed.
pub(crate) fn refresh(shared: &Shared, session: &Arc<Session>) -> Option<oneshot::Receiver<()>> {
    // The handshake and a round may do this at once. Each looks again after its change, so the newest account stays.
    loop {
        let subject = session.subject()?;
        let account = shared.auth.account(subject.username.as_deref());
        if Account::revokes(account.as_deref(), subject.user_epoch()) {
            // The rights stay until the close. Without them, the session would drop its queue.
            subject.mark_revoked();
            let (done, closed) = oneshot::channel();
            session.close(Wake::UNAUTHORIZED, Box::new(move || drop(done)));
            return Some(closed);
        }
        if account == subject.account {
            return None;
        }
        if session.replace_subject(&subject, subject.with_account(account)) {
            shared.router.subject_changed(session);
        }
    }
}

fn refresh_all(shared: &Shared, changed: &Changed) -> Vec<oneshot::Receiver<()>> {
    let sessions = match changed {
        Changed::Users(names) => names
            .iter()
            .flat_map(|name| shared.user_sessions.of(name))
            .collect(),
        Changed::All => shared.registry.all(),
    };
    let closing = sessions
        .iter()
        .filter_map(|session| refresh(shared, session))
        .collect();
    flush_dirty(shared.cluster().lease());
    closing
}

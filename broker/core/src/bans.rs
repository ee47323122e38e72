//! Closes the connections of banned clients at this node. The handshake keeps new ones out.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::session::{Session, Wake};
use crate::state::Shared;

/// The pause after each search, so that a script that adds many bans causes few searches.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// How long the connections may take to close.
const CLOSE_MAX: Duration = Duration::from_secs(2);

/// Searches all connections whenever this node learns of a ban. The node that adds a ban also asks for that, but its request may
/// never arrive. Never returns.
pub async fn enforce(shared: Arc<Shared>) {
    loop {
        shared.cluster().bans().added().await;
        if shared.cluster().bans().count() > 0 {
            close_banned(Arc::clone(&shared), None).await;
            tokio::time::sleep(SEARCH_PAUSE).await;
        }
    }
}

/// Closes the connections that a ban matches, and waits a short time until they are closed. With `client`, it looks only at the
/// connection of this client id.
pub async fn close_banned(shared: Arc<Shared>, client: Option<String>) {
    // There may be a million sessions, so do not block the runtime.
    let search = tokio::task::spawn_blocking(move || {
        let sessions = match client {
            Some(client) => Vec::from_iter(shared.registry.find(&client)),
            None => shared.registry.all(),
        };
        let clients = sessions
            .iter()
            .filter(|one| !shared.is_own_client(&one.client));
        let banned = clients.filter(|one| is_banned(&shared, one));
        banned.map(|session| close(session)).collect::<Vec<_>>()
    });
    let closed = futures::future::join_all(search.await.unwrap_or_default());
    let _ = tokio::time::timeout(CLOSE_MAX, closed).await;
}

fn is_banned(shared: &Shared, session: &Session) -> bool {
    session.client_info().is_some_and(|info| {
        let (cluster, user) = (shared.cluster(), info.username.as_deref());
        cluster
            .bans()
            .find(&session.client, user, info.address)
            .is_some()
    })
}

/// The result resolves when the session has no connection.
fn close(session: &Session) -> oneshot::Receiver<()> {
    let (done, closed) = oneshot::channel();
    session.close(Wake::BANNED, Box::new(move || drop(done)));
    closed
}

//! Finds out that the peer of a control stream no longer answers.
//!
//! HTTP/2 pings each idle connection once a second, so its pings grow with the square of the nodes. A node of a large cluster
//! sends its own pings instead. It pings a silent peer after a second only while it needs that peer, and otherwise seldom.

use std::sync::Arc;

use flotte_cluster_process::tick;
use tokio::time::sleep;

use super::calls::Session;
use super::network::Shared;

/// From this many peers on, a cluster is large.
pub(super) const LARGE_FROM: usize = 5;
/// A node pings this many unused peers in one interval, on average.
const IDLE_PINGS: usize = 2;

/// Who sends the pings of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pinger {
    Http2,
    /// [`until_silent`] sends them.
    Node,
}

/// Each link to a peer holds a clone. A cut link is reported by way of the control stream, so that stream counts as used.
#[derive(Clone, Debug, Default)]
pub(super) struct LinkCount(Arc<()>);

/// Resolves once the peer has left a ping unanswered.
pub(super) async fn until_silent(shared: &Shared, session: &Session, links: &LinkCount) {
    let config = &shared.config;
    let mut ticks = tick::interval(config.keep_alive_interval);
    let (mut alarms, mut silent_ticks) = (shared.alarms.subscribe(), 0);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                silent_ticks = if session.take_heard() { 0 } else { silent_ticks + 1 };
                let is_used = session.is_asked() || Arc::strong_count(&links.0) > 1;
                let silent_max = if is_used { 1 } else { shared.peers.read().len() / IDLE_PINGS };
                if silent_ticks < silent_max.max(1) {
                    continue;
                }
            }
            _ = alarms.changed() => {}
        }
        session.ping();
        sleep(config.keep_alive_timeout / 2).await;
        if !session.take_heard() {
            // The node with the most cut links goes Down, so this node must find all of its own at about the same time.
            shared.alarms.send_replace(());
            sleep(config.keep_alive_timeout / 2).await;
            if !session.take_heard() {
                return;
            }
        }
        silent_ticks = 0;
    }
}

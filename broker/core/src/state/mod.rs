//! The state that all workers of a node share. Connections, listeners, drains and the admin API use this module; it imports none of them.

mod activity;
mod bridges;
mod connect_budget;
mod departures;
mod early_connections;
mod listeners;
mod rebalancing;
mod user_sessions;

pub use bridges::{
    ASKS_FOR_CLUSTER, BridgeStatus, Bridges, NAMES_CLUSTER, RemoteStatus, SEND_LATER, Way, lock_id,
    queue_id,
};
pub use connect_budget::{PendingConnect, PendingConnects};
pub use departures::{Departure, Departures};
pub use early_connections::{EarlyConnections, begin_presence};
pub use listeners::{ListenerInfo, Listeners};
pub use rebalancing::Rebalancing;
pub use user_sessions::UserSessions;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use flotte_auth::Authenticator;
use flotte_cluster::clients::publisher::limits::CLOSE_WAIT;
use flotte_cluster::handle::{Cluster, Opened, Refused};
use flotte_cluster::wire::Close;
use flotte_config::Config;
use flotte_mqtt::session::Delivery;
use flotte_mqtt::topic::TopicName;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::activity::{Reports, Ring};
use crate::admission::Admission;
use crate::notices::dollar_topics::DollarWarnings;
use crate::notices::{Cause, Notices};
use crate::router::{AckTarget, Completion, Router};
use crate::session::{Limits, Registry, Session};

/// The client that receives the answers to a node's requests has this id, followed by 32 random hexadecimal digits.
pub const INBOX_PREFIX: &str = "$requests/";

pub(crate) fn is_inbox(client: &str) -> bool {
    let is_random =
        |rest: &str| rest.len() == 32 && rest.bytes().all(|one| one.is_ascii_hexdigit());
    client.strip_prefix(INBOX_PREFIX).is_some_and(is_random)
}

/// The state that all workers share.
pub struct Shared {
    /// The whole configuration.
    pub config: Config,
    /// Routes messages to subscribers.
    pub router: Arc<Router>,
    /// The sessions of this node.
    pub registry: Registry,
    pub user_sessions: UserSessions,
    /// The limits of each new session. A reload changes them.
    pub limits: parking_lot::RwLock<Limits>,
    /// Limits connections and publish rates.
    pub admission: Arc<Admission>,
    /// Authenticates clients.
    pub auth: Authenticator,
    /// Logs notices about clients.
    pub notices: Arc<Notices>,
    /// The recent events of clients.
    pub events: Ring,
    /// The connects and disconnects that wait to be published under `$SYS`. `None` if that is off.
    pub client_events: Option<Reports>,
    pub early_connections: EarlyConnections,
    pub listeners: Listeners,
    pub bridges: Bridges,
    pub departures: Departures,
    /// Whether clients are being spread over the nodes.
    pub rebalancing: Rebalancing,
    /// The number of connections on all listeners.
    pub connections: AtomicUsize,
    pub connections_most: AtomicUsize,
    /// The memory budget for unfinished handshakes.
    pub pending: Arc<PendingConnects>,
    /// The clients already logged for publishing to `$...` topics.
    pub dollar_warnings: DollarWarnings,
    /// The number of pending tasks of closed connections, such as uncommitted Closes.
    pub closing: AtomicUsize,
    /// The number of ended connections that give their peers time to read the final packet.
    pub lingering: AtomicUsize,
}

impl Shared {
    /// Commits a Close in a background task, which outlives the caller and ends after the commit. A Close with an old epoch
    /// changes nothing.
    pub fn commit_close(self: &Arc<Self>, close: Close) -> tokio::task::JoinHandle<()> {
        self.closing.fetch_add(1, Ordering::AcqRel);
        let shared = Arc::clone(self);
        // Propose before returning, so that the Close is ordered before the client's next request.
        let closing = self.cluster().clients().close(close);
        tokio::spawn(async move {
            // An error means that the incarnation has ended, which closes all its connections anyway.
            let _ = closing.await;
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        })
    }

    /// Commits a Close after the client's publishes are enqueued, so that it does not overtake them. Until then the group does
    /// not know that they are in flight, so this node remembers it for the client's next connection.
    pub fn commit_close_behind(
        self: &Arc<Self>,
        enqueued: futures::future::BoxFuture<'static, ()>,
        close: Close,
    ) -> tokio::task::JoinHandle<()> {
        self.closing.fetch_add(1, Ordering::AcqRel);
        let shared = Arc::clone(self);
        let uncommitted = self
            .cluster()
            .order()
            .hold_uncommitted(close.client.clone());
        tokio::spawn(async move {
            let _ = tokio::time::timeout(CLOSE_WAIT, enqueued).await;
            let _ = shared.cluster().clients().close(close).await;
            drop(uncommitted);
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        })
    }

    /// Commits a Close for a client that was never accepted. Discards its will, unless its Open dropped a pending will.
    pub fn close_unopened(self: &Arc<Self>, client: Bytes, opened: &Opened) {
        let will_after_s = self.config.mqtt.will_after_drain_s;
        drop(self.commit_close(Close {
            client,
            epoch: opened.epoch,
            discard_will: !opened.drops_will,
            will_after_s: opened.drops_will.then_some(will_after_s),
            // Nothing was sent. With `None`, a durable queue would assume that all copies within its window were.
            sent_end: Some(0),
            ..Close::default()
        }));
    }

    /// Waits for the Open of an already rejected connection, and closes it if it commits. Must be called on a worker.
    pub fn undo_open(
        self: &Arc<Self>,
        client: Bytes,
        opening: impl Future<Output = Result<Opened, Refused>> + 'static,
    ) {
        self.closing.fetch_add(1, Ordering::AcqRel);
        let shared = Arc::clone(self);
        tokio::task::spawn_local(async move {
            if let Ok(opened) = opening.await {
                shared.close_unopened(client, &opened);
            }
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        });
    }

    /// Tells whether clients may not send a publish or will to this topic (0x87). Logs the rejection.
    pub fn refuses_topic(&self, client: &str, topic: &TopicName) -> bool {
        let config = &self.config.mqtt;
        let refuses = self.config.refuses_topic(topic);
        if refuses
            && !self
                .dollar_warnings
                .refused(client, topic, config.dollar_topics)
        {
            let notices = &self.notices;
            notices.log(Cause::DollarTopics, client, || topic.as_str().to_owned());
        }
        refuses
    }

    /// Tells whether open and lingering connections leave too few file descriptors for new clients.
    pub fn is_full(&self) -> bool {
        let lingering = self.lingering.load(Ordering::Relaxed);
        let clients = self.connections.load(Ordering::Relaxed);
        self.admission.descriptors.are_short(clients + lingering)
    }

    pub fn most_connections(&self) -> u64 {
        self.connections_most.load(Ordering::Relaxed) as u64
    }

    /// The cluster this node is part of.
    pub fn cluster(&self) -> &Cluster {
        self.router.cluster()
    }

    /// The id of the cluster, as the API shows it.
    pub fn cluster_name(&self) -> String {
        format!("{:016x}", self.cluster().cluster_id())
    }

    /// The connected clients that a drain or a rebalancing may move. The node's own clients leave by themselves.
    pub fn movable_clients(&self) -> Vec<Arc<Session>> {
        let mut all = self.registry.all();
        all.retain(|session| session.is_connected() && !self.is_own_client(&session.client));
        all
    }

    /// Tells whether a client id is that of a bridge or an inbox. No other client may use it.
    pub fn is_own_client(&self, client: &str) -> bool {
        self.bridges.own(client) || is_inbox(client)
    }

    /// The longest time that a healthy cluster needs to answer.
    pub fn barrier_max(&self) -> std::time::Duration {
        self.cluster().barrier_max()
    }

    /// Ends a session and removes its subscriptions. Undelivered messages of shared subscriptions go to other members. All other
    /// queued messages are dropped and counted.
    pub fn end_session(self: &Arc<Self>, session: &Arc<Session>) {
        if self.registry.remove(session) {
            if self.auth.has_cluster_users() {
                self.user_sessions.remove(session);
            }
            self.router.forget(session);
            let mut output = session.output().lock();
            let shared = output.take_undelivered_shared(|_| true);
            if let Some(stored) = session.stored() {
                stored.end_sending(&mut output);
            }
            output.end();
            self.record_sums(session, &mut output, u64::MAX);
            drop(output);
            if !shared.is_empty() {
                self.redeliver(shared);
            }
        }
    }

    /// Redelivers a member's undelivered messages to other members. Shutdown waits for this.
    fn redeliver(self: &Arc<Self>, taken: Vec<Delivery>) {
        self.closing.fetch_add(1, Ordering::AcqRel);
        let (task, routed) = oneshot::channel();
        let completion = Completion::new(AckTarget::Task(Mutex::new(Some(task))));
        self.router.redeliver(taken, Some(&completion));
        completion.done();
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            let _ = routed.await;
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        });
    }
}

//! The sessions of this node, shared between threads. The thread that routes a message puts it into the outbound half of the
//! subscriber's session. The same thread writes it to the socket at the end of its turn.

mod access;
mod acks;
mod counters;
mod durable;
mod flush;
mod id_blocks;
mod limits;
mod output;
mod registry;
mod retained_dedup;
mod signal;
mod subscriptions;

pub use acks::ack_packet;
pub use counters::{Counters, EarlierCounters};
pub use durable::Durable;
pub use flush::{flush_dirty, mark_dirty};
pub use limits::{Limits, backlog_config};
pub use output::{Output, OutputLink};
pub use registry::{Claim, Registry};
pub use retained_dedup::Replayed;
pub use signal::{Signal, Wake};
pub use subscriptions::SubscriptionSet;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering};

use flotte_auth::Proof;
use flotte_auth::acl::Subject;
pub use flotte_cluster::clock::wall_ms;
use flotte_cluster::fences::FENCED_MS;
use flotte_cluster::handle::{DurableSession, Progress, QueueWatcher};
use flotte_cluster::lease::boot_ns;
use flotte_cluster::wire::Origin;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::session::{Inbound, Outbound};
use flotte_mqtt::topic::{PackedFilter, SubscriptionFilter};
use flotte_mqtt::{ClientId, PacketId, Version};
use parking_lot::Mutex;

/// The session clock in ms. It is monotonic and keeps running while the machine is suspended.
pub fn now_ms() -> u64 {
    boot_ns() / 1_000_000
}

#[derive(Debug, Clone)]
pub struct Subscription {
    /// The filter, including any mountpoint.
    pub filter: SubscriptionFilter,
    pub options: SubscribeOptions,
    /// The subscription identifier; 0 if there is none.
    pub id: u32,
}

/// A session that this node holds in memory, with or without its client connected.
#[derive(Debug)]
pub struct Session {
    pub client: ClientId,
    /// The epoch of the latest Open. It fences all older connections.
    epoch: AtomicU64,
    /// The session outlives its connection.
    outlives_connection: AtomicBool,
    /// The session has ended and gets no more deliveries.
    ended: AtomicBool,
    output: Mutex<Output>,
    inbound: Mutex<Inbound>,
    subscriptions: Mutex<SubscriptionSet>,
    memberships: Mutex<()>,
    /// The session ends with its connection despite its expiry, because the cluster ended it or gave it to another node.
    doomed: AtomicBool,
    attachment: Mutex<Attachment>,
    /// The generation of the ACL rules that fully grant all subscriptions. 0 means that deliveries need ACL checks.
    granted: AtomicU32,
    /// Until when publishes of previous connections may be in flight, in seconds on the clock of [`now_ms`]; 0 if none are.
    overtakes_until_s: AtomicU32,
    /// Set if the cluster stores the session. This `Session` is then only the local part, and ends with the connection.
    stored: Option<Box<Durable>>,
    /// PUBLISH packets from the client. Only its connection writes this.
    received: AtomicU64,
    /// The position of the latest connection's listener among those of the node; `u16::MAX` before the first connection.
    listener: AtomicU16,
}

/// A session's connection, for callers that close or describe it.
#[derive(Default)]
struct Attachment {
    client: Option<Box<Attached>>,
    rare: Option<Box<Rare>>,
}

/// State that most sessions do not need.
#[derive(Default)]
struct Rare {
    /// Called once the connection is closed. Bounded by the cluster's kicks: one for each later Open.
    closers: Vec<Closer>,
    /// The ACL subject, while there are rules.
    subject: Option<Arc<Subject>>,
    /// The generation of the rules that checked the queued messages when the client last connected.
    checked: u32,
}

impl Attachment {
    fn take_closers(&mut self) -> Vec<Closer> {
        let rare = self.rare.as_deref_mut();
        rare.map(|rare| std::mem::take(&mut rare.closers))
            .unwrap_or_default()
    }
}

/// Called once when a connection is closed. It must not lock the registry.
pub type Closer = Box<dyn FnOnce() + Send>;

/// The connection that holds a session.
#[derive(Debug)]
struct Attached {
    info: ClientInfo,
    /// Wakes the connection's task. It is set before the output is connected, so an early request to close is not lost.
    signal: Arc<Signal>,
}

impl std::fmt::Debug for Attachment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Attachment")
            .field("client", &self.client)
            .finish_non_exhaustive()
    }
}

/// A connected client, as operators see it.
#[derive(Debug, Clone)]
pub struct ClientInfo {
    /// The authenticated user name.
    pub username: Option<Arc<str>>,
    pub proof: Proof,
    /// The client's address, or `None` on a Unix socket. A [`std::net::SocketAddr`] would take 32 bytes.
    pub address: Option<IpAddr>,
    pub port: u16,
    pub version: Version,
    /// When the client connected, on the wall clock.
    pub connected_at_ms: u64,
    /// The keep-alive interval; 0 disables it.
    pub keep_alive_s: u16,
    /// The client asked for a new session.
    pub clean_start: bool,
}

impl Progress for Session {
    /// Reports that another part of the client's large publish has reached its destination.
    fn progressed(&self) {
        if let Some(signal) = self.output.lock().signal() {
            signal.raise(Wake::PROGRESS);
        }
    }
}

impl Session {
    /// A session without a connection.
    pub fn new(client: ClientId, limits: &Limits) -> Session {
        Session {
            client,
            epoch: AtomicU64::new(0),
            outlives_connection: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            output: Mutex::new(Output::new(Outbound::new(Arc::clone(&limits.outbound)))),
            inbound: Mutex::new(Inbound::new(limits.inbound)),
            subscriptions: Mutex::default(),
            memberships: Mutex::default(),
            doomed: AtomicBool::new(false),
            attachment: Mutex::default(),
            granted: AtomicU32::new(0),
            overtakes_until_s: AtomicU32::new(0),
            stored: None,
            received: AtomicU64::new(0),
            listener: AtomicU16::new(u16::MAX),
        }
    }

    /// Creates the local part of a durable session. Call [`Durable::begin`] afterwards.
    pub fn new_stored(
        client: ClientId,
        limits: &Limits,
        stored: DurableSession,
        watcher: Arc<dyn QueueWatcher>,
    ) -> Session {
        let begun = stored.begun().iter().copied().filter_map(PacketId::new);
        let outbound = Outbound::stored(Arc::clone(&limits.outbound), stored.waited_end());
        Session {
            output: Mutex::new(Output::new(outbound)),
            inbound: Mutex::new(Inbound::resumed(limits.inbound, begun)),
            stored: Some(Box::new(Durable::new(stored, watcher))),
            ..Session::new(client, limits)
        }
    }

    /// Marks the client's messages for `FENCED_MS`, so that receivers reject messages from its previous connections.
    pub fn set_overtaking(&self) {
        let until_s = (now_ms() + FENCED_MS) / 1_000;
        self.overtakes_until_s
            .store(u32::try_from(until_s).unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns the origin for a message from the connection with this epoch.
    pub fn origin(&self, epoch: u64) -> Origin {
        let until_s = self.overtakes_until_s.load(Ordering::Relaxed);
        Origin {
            epoch,
            overtakes: until_s != 0 && now_ms() / 1_000 < u64::from(until_s),
            ..Origin::default()
        }
    }

    /// Returns the handle to the durable session, if the cluster stores one.
    pub fn stored(&self) -> Option<&Durable> {
        self.stored.as_deref()
    }

    pub fn shares(&self) -> Vec<SubscriptionFilter> {
        let known = self.subscriptions.lock();
        known.shared().map(PackedFilter::unpack).collect()
    }

    /// The epoch of its latest Open.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Tells whether the cluster stores the session.
    pub fn is_durable(&self) -> bool {
        self.stored.is_some()
    }

    /// Tells whether the session outlives its connection.
    pub fn outlives_connection(&self) -> bool {
        self.outlives_connection.load(Ordering::Acquire)
    }

    pub fn is_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    /// Sets whether the session outlives its connection.
    pub fn set_outlives_connection(&self, outlives: bool) {
        self.outlives_connection.store(outlives, Ordering::Release);
    }

    /// The outbound half and its socket. Hold the lock only to encode and write.
    pub fn output(&self) -> &Mutex<Output> {
        &self.output
    }

    /// The inbound half. Lock it before the output.
    pub fn inbound(&self) -> &Mutex<Inbound> {
        &self.inbound
    }

    pub fn subscriptions(&self) -> &Mutex<SubscriptionSet> {
        &self.subscriptions
    }

    /// Held from a change or read of the session's subscriptions in the router until it has joined or left their queues. Other
    /// threads than the connection's join too, and must not undo a SUBSCRIBE or UNSUBSCRIBE. Take it before all other locks.
    pub fn memberships(&self) -> &Mutex<()> {
        &self.memberships
    }

    /// Attaches a connection and tells the previous connection to close. Returns the callbacks that wait for that close. They may
    /// run at once, because the epoch now fences the previous connection.
    #[must_use]
    fn attach(&self, info: ClientInfo, signal: Arc<Signal>) -> Vec<Closer> {
        let mut attachment = self.attachment.lock();
        let attached = Box::new(Attached { info, signal });
        if let Some(previous) = attachment.client.replace(attached) {
            previous.signal.raise(Wake::TAKEN_OVER);
        }
        attachment.take_closers()
    }

    /// Detaches the connection with this signal and runs the close callbacks. Does nothing if a newer connection is attached.
    pub fn detach(&self, signal: &Arc<Signal>) {
        let mut attachment = self.attachment.lock();
        let attached = attachment.client.as_ref();
        if !attached.is_some_and(|attached| Arc::ptr_eq(&attached.signal, signal)) {
            return;
        }
        attachment.client = None;
        let closers = attachment.take_closers();
        drop(attachment);
        for done in closers {
            done();
        }
    }

    /// Tells the connection to close, and calls `done` once it is closed. Returns `done` if there is no connection.
    pub fn close(&self, wake: Wake, done: Closer) -> Option<Closer> {
        let mut attachment = self.attachment.lock();
        let Some(attached) = &attachment.client else {
            return Some(done);
        };
        attached.signal.raise(wake);
        let rare = attachment.rare.get_or_insert_default();
        rare.closers.push(done);
        None
    }

    /// Wakes the connection, if there is one.
    pub fn wake(&self, wake: Wake) {
        if let Some(attached) = &self.attachment.lock().client {
            attached.signal.raise(wake);
        }
    }

    pub fn is_connected(&self) -> bool {
        self.attachment.lock().client.is_some()
    }

    pub fn client_info(&self) -> Option<ClientInfo> {
        let attachment = self.attachment.lock();
        Some(attachment.client.as_ref()?.info.clone())
    }

    /// Counts a PUBLISH from the client. There is one writer, so this needs no atomic addition.
    pub fn count_received(&self) {
        self.received.store(self.received() + 1, Ordering::Relaxed);
    }

    /// The number of PUBLISH packets from the client.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Records the position of the client's listener among those of the node.
    pub fn set_listener(&self, position: usize) {
        let position = u16::try_from(position).unwrap_or(u16::MAX);
        self.listener.store(position, Ordering::Relaxed);
    }

    /// The value of [`Session::set_listener`].
    pub fn listener(&self) -> usize {
        self.listener.load(Ordering::Relaxed).into()
    }

    /// Makes the session end with its connection.
    pub fn doom(&self) {
        self.doomed.store(true, Ordering::Release);
    }

    /// Tells whether this local `Session` ends with its connection.
    pub fn ends_with_connection(&self) -> bool {
        self.doomed.load(Ordering::Acquire) || !self.outlives_connection() || self.is_durable()
    }

    /// Tells whether the client can resume the session, on this node or another.
    pub fn is_resumable(&self) -> bool {
        self.outlives_connection() && !self.doomed.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn an_idle_session_is_small() {
        // The 16 bytes are the reference counts of the `Arc`. The next allocation size is 448.
        assert!(size_of::<Session>() + 16 <= 384, "{}", size_of::<Session>());
        assert!(size_of::<Attached>() <= 56, "{}", size_of::<Attached>());
    }
}

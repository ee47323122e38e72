//! Access to a durable session from its client's node.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_state::group::{GroupMachine, PageSize, QueueWatcher, QueuedCopy};
use flotte_cluster_state::meta::DeviceGroups;
use flotte_cluster_steps::clients::acks::QueueKey;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::session_command::Command;
use flotte_proto::{
    Addressee, DeviceSubscribe, Enqueue, Fate, Open, Publication, QueueLimits, ReplayStep,
    Replayed, SnTopicId, Subscribe, SubscribeReply, Subscription, Wants,
};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::subscribed::{Subscribed, route};
use crate::runtime::{Due, Incarnation, InitialState, Message, Node, RemoteReader};

/// The limits of one page: copies and bytes.
const PAGE: PageSize = PageSize::new(256, 256 << 10);
/// How long to wait for the local replica to apply an Open before reading from another node.
const NEAR_WITHIN: Duration = Duration::from_millis(500);

/// A connection's handle to its durable session. Reads from the local replica, or from another node if there is none.
pub struct DurableSession {
    pub(super) node: Arc<Node>,
    pub(super) incarnation: Arc<Incarnation>,
    pub(super) group: GroupId,
    pub(super) client: Bytes,
    pub(super) epoch: u64,
    /// The log index of the Open, or of the last catch-up. Reads never see an older state.
    index: AtomicU64,
    /// How many copies may be sent before the group has settled the first of them.
    window: u32,
    /// How many QoS 2 copies the group offers before it has recorded their outcome.
    unreceived_max: u32,
    /// The current replica at the time of the Open. Weak, so that a replica that moves away frees its memory and its files.
    near: Weak<GroupMachine>,
    /// The remote reader. Created on demand when there is no local replica.
    remote: OnceLock<Arc<RemoteReader>>,
    /// The state of the session at the time of the Open.
    beginning: InitialState,
    /// The active patterns of device topics.
    devices: Arc<DeviceGroups>,
    /// How many of them the Open has named. A filter stays own, or routed, for the whole connection.
    patterns: u32,
    /// The last page was empty, although the queue has further copies.
    is_held_back: AtomicBool,
    /// Held from a request for more copies near the high-water mark until the next acknowledgement.
    loan: Mutex<Option<OwnedSemaphorePermit>>,
}

impl std::fmt::Debug for DurableSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("DurableSession");
        shown
            .field("group", &self.group)
            .field("epoch", &self.epoch);
        shown.finish_non_exhaustive()
    }
}

impl DurableSession {
    /// Loads the session of a client whose Open has this log index.
    pub(super) async fn open(
        node: &Arc<Node>,
        incarnation: &Arc<Incarnation>,
        open: &Open,
        index: u64,
        epoch: u64,
    ) -> Result<Self, Refused> {
        let (client, group) = (&open.client, incarnation.group_of(&open.client));
        let devices = Arc::clone(node.meta.read().device_patterns().active());
        let near = tokio::time::timeout(NEAR_WITHIN, node.replica_at(group, index));
        let near = near.await.ok().flatten();
        let mut durable = Self {
            node: Arc::clone(node),
            incarnation: Arc::clone(incarnation),
            group,
            client: client.clone(),
            epoch,
            index: AtomicU64::new(index),
            window: open.queue.map_or(0, |limits| limits.window),
            unreceived_max: open.queue.map_or(0, |limits| limits.unreceived_max),
            near: near.as_ref().map_or_else(Weak::new, Arc::downgrade),
            remote: OnceLock::new(),
            beginning: InitialState::default(),
            devices,
            patterns: open.queue.map_or(0, |limits| limits.device_patterns),
            is_held_back: AtomicBool::new(false),
            loan: Mutex::default(),
        };
        durable.beginning = match near {
            Some(machine) => {
                let state = machine.read();
                let record = state.client(client);
                let (session, sessions) = (record.and_then(|one| one.session), state.sessions());
                session.map_or_else(InitialState::default, |number| InitialState {
                    subscriptions: sessions.subscriptions(number),
                    begun: sessions.begun(number),
                    end: sessions.queue_end(number),
                    is_recovered: state.is_recovered(number),
                    topic_ids: record.map_or(Vec::new(), |one| one.topic_ids()),
                })
            }
            None => durable.remote().begin().await?,
        };
        Ok(durable)
    }

    /// Takes the subscriptions that the session had when it was opened.
    pub fn take_subscriptions(&mut self) -> Vec<Subscription> {
        std::mem::take(&mut self.beginning.subscriptions)
    }

    /// Takes the topic ids that the session has kept for a client of MQTT-SN.
    pub fn take_topic_ids(&mut self) -> Vec<SnTopicId> {
        std::mem::take(&mut self.beginning.topic_ids)
    }

    /// Returns the nearest outcome that all replicas know.
    pub fn fit(&self, fate: Fate) -> Fate {
        let is_below = |level: FeatureLevel| self.node.meta.read().feature_level() < level;
        match fate {
            Fate::Undeliverable if is_below(FeatureLevel::SN_SESSIONS) => Fate::Invalid,
            Fate::Withheld if is_below(FeatureLevel::UNSENT_JOBS) => Fate::Received,
            fate => fate,
        }
    }

    /// Packet ids of the client's QoS 2 publishes that were not yet released when the session was opened.
    pub fn begun(&self) -> &[u16] {
        &self.beginning.begun
    }

    /// Tells whether the session is older than the last recovery from a lost majority, or comes from a backup. It may then
    /// have missed a PUBREL.
    pub fn is_recovered(&self) -> bool {
        self.beginning.is_recovered
    }

    /// Registers `watcher` to be notified of new messages for the client.
    pub fn watch(&self, watcher: Weak<dyn QueueWatcher>) {
        let watchers = self.node.remote.watchers(self.group);
        watchers.insert(&self.client, self.epoch, watcher);
    }

    /// Returns queued copies from sequence `from` that are available and may be sent now. The watcher is notified of more.
    pub fn page(&self, from: u64) -> Vec<QueuedCopy> {
        let (page, is_held_back) = if let Some(machine) = self.machine() {
            let state = machine.read();
            let (session, sessions) =
                (state.session_of(&self.client, self.epoch), state.sessions());
            let page = session.map_or(Vec::new(), |number| sessions.page(number, from, PAGE));
            let waits =
                page.is_empty() && session.is_some_and(|one| sessions.waits_for_load(one, from));
            (page, waits)
        } else {
            self.remote().page(from)
        };
        self.is_held_back.store(is_held_back, Ordering::Relaxed);
        page
    }

    /// Tells whether the last page was empty because further copies may lie on disk.
    pub fn is_held_back(&self) -> bool {
        self.is_held_back.load(Ordering::Relaxed)
    }

    /// Asks the group to load the copies from sequence `from` on, although its memory is short. The connection will hold some of them,
    /// so near the high-water mark only a few connections ask. Their acknowledgements then free memory for the others.
    pub fn ask_for(&self, from: u64) {
        let (backlogs, mut loan) = (&self.node.backlogs, self.loan.lock());
        let has_spare = backlogs.has_spare_memory();
        if !has_spare && loan.is_none() {
            *loan = Arc::clone(&backlogs.borrowers).try_acquire_owned().ok();
        }
        if (has_spare || loan.is_some())
            && self.node.meta.read().feature_level() >= FeatureLevel::PACKS
        {
            self.incarnation.acks.add(self.group, |acks| {
                acks.handle_wanted(self.key(), from);
                Due::Later
            });
        }
    }

    /// How many copies the group lets the connection read, until they are settled.
    pub fn window(&self) -> u32 {
        self.window
    }

    /// One past the sequence of the last queued message, or `u64::MAX` without a local replica.
    pub fn end(&self) -> u64 {
        let Some(machine) = self.machine() else {
            return u64::MAX;
        };
        let state = machine.read();
        let session = state.client(&self.client).and_then(|client| client.session);
        session.map_or(0, |number| state.sessions().queue_end(number))
    }

    /// Waits until reads see all that the group has committed before this call. Returns the end of the queue.
    pub async fn catch_up(&self) -> Result<u64, Refused> {
        // An empty change finds the leader from any node, and shares its log entry with the commands of other clients.
        let index = self.subscribe(Vec::new(), Vec::new()).await?.index;
        if self.machine().is_some() {
            self.node.replica_at(self.group, index).await;
        }
        self.index.fetch_max(index, Ordering::AcqRel);
        match self.end() {
            u64::MAX => self.remote().catch_up(index).await,
            end => Ok(end),
        }
    }

    /// Counts the queued messages from sequence `from` on, and the messages that the full queue has dropped. Returns `None` if no
    /// local replica has the session.
    pub fn counts_from(&self, from: u64) -> Option<(u64, u64)> {
        let machine = self.machine()?;
        let state = machine.read();
        let (number, sessions) = (state.client(&self.client)?.session?, state.sessions());
        Some((
            sessions.count_from(number, from),
            sessions.overflowed(number),
        ))
    }

    /// One past the sequence of the last queued message at the time of the Open.
    pub fn waited_end(&self) -> u64 {
        self.beginning.end
    }

    /// Tells whether the sequences below `next` cover everything that was queued at the time of the Open.
    pub fn has_had_all(&self, next: u64) -> bool {
        // The last messages may already be settled, so `next` may never reach the end.
        next >= self.beginning.end || self.is_empty_from(next)
    }

    /// Tells whether the queue is known to hold nothing from sequence `from` on.
    pub fn is_empty_from(&self, from: u64) -> bool {
        let Some(machine) = self.machine() else {
            return self.remote().is_empty_from(from);
        };
        let state = machine.read();
        let sessions = state.sessions();
        let session = state.session_of(&self.client, self.epoch);
        session.is_none_or(|number| {
            sessions.page(number, from, PAGE).is_empty() && !sessions.holds_back(number)
        })
    }

    /// The current replica, if it has applied the Open. The original replica may have been removed or replaced.
    fn machine(&self) -> Option<Arc<GroupMachine>> {
        match self.near.upgrade() {
            Some(machine) if !machine.is_retired() && !self.incarnation.is_stalled(self.group) => {
                Some(machine)
            }
            _ => self.node.replica_beyond(self.group, self.index()),
        }
    }

    fn index(&self) -> u64 {
        self.index.load(Ordering::Acquire)
    }

    fn remote(&self) -> &Arc<RemoteReader> {
        let (node, incarnation) = (&self.node, &self.incarnation);
        let reader = || RemoteReader::new(node, incarnation, self.group, self.index(), self.key());
        self.remote.get_or_init(|| Arc::new(reader()))
    }

    fn key(&self) -> QueueKey {
        QueueKey {
            client: self.client.clone(),
            epoch: self.epoch,
            share: Bytes::new(),
        }
    }

    /// The ms left until this state time. Copies read from another node already hold their remaining lifetime.
    pub fn left_ms(&self, expires_at_ms: u64) -> u64 {
        let now_ms = self.machine().map_or(0, |machine| machine.time().now_ms());
        expires_at_ms.saturating_sub(now_ms)
    }

    /// Records acknowledged or dropped messages. `watcher` is notified once the group has committed the received QoS 2 ones.
    pub fn settle(&self, settled: &[(u64, Fate)], watcher: &Weak<dyn QueueWatcher>) {
        self.loan.lock().take();
        // Skipped QoS 2 copies hold back the later ones until the commit.
        let skipped = settled.iter().filter(|(_, fate)| *fate != Fate::Delivered);
        let may_stall = 2 * skipped.count() >= self.unreceived_max.max(1) as usize;
        self.incarnation.acks.add(self.group, |acks| {
            let is_urgent = acks.handle_settled(self.key(), settled, self.window, watcher);
            let is_urgent = is_urgent || may_stall;
            if is_urgent { Due::Now } else { Due::Later }
        });
    }

    /// Proposes the outcomes so far at once, and tells `watcher` these sequence numbers when they are committed.
    pub fn await_record(
        &self,
        sequences: impl Iterator<Item = u64>,
        watcher: &Weak<dyn QueueWatcher>,
    ) {
        self.incarnation.acks.add(self.group, |acks| {
            acks.handle_awaited(self.key(), sequences, watcher);
            Due::Now
        });
    }

    /// Like [`DurableSession::settle`], for outcomes that may wait for the next lazy sync.
    pub fn settle_lazily(&self, settled: &[(u64, Fate)], watcher: &Weak<dyn QueueWatcher>) {
        // The copies stay in the queue meanwhile. They must be only a small part of its limits, which a reload can change.
        let has_large_limits = self
            .limits()
            .is_some_and(|limits| limits.messages >= 1_000 && limits.bytes >= 2 << 20);
        self.incarnation.acks.add(self.group, |acks| {
            if acks.handle_settled(self.key(), settled, self.window, watcher) {
                Due::Now
            } else if has_large_limits && acks.may_linger(&self.key()) {
                Due::Lazily
            } else {
                Due::Later
            }
        });
    }

    /// The present limits of the queue, or `None` without a local replica.
    fn limits(&self) -> Option<QueueLimits> {
        let machine = self.machine()?;
        let state = machine.read();
        state
            .sessions()
            .limits(state.session_of(&self.client, self.epoch)?)
    }

    /// Records how far the client has received the retained replay of each subscription.
    pub fn replayed(&self, replayed: impl Iterator<Item = Replayed>) {
        self.incarnation.acks.add(self.group, |acks| {
            acks.handle_replayed(self.key(), replayed);
            Due::Later
        });
    }

    /// Queues a retained message for a subscription. Resolves to one past its sequence, or `None` if the caller must retry.
    /// Fails with [`Refused::Overtaken`] if the connection or this replay has been replaced.
    pub fn replay(
        &self,
        message: Publication,
        subscription_ids: Vec<u32>,
        step: ReplayStep,
    ) -> BoxFuture<'static, Result<Option<u64>, Refused>> {
        let enqueue = Enqueue {
            message: Some(message),
            // Order is kept per publisher, so a large message does not delay other clients.
            publisher: self.client.clone(),
            to: Some(Addressee {
                client: self.client.clone(),
                epoch: self.epoch,
                subscription_ids,
                replay: Some(step),
                connected: false,
                source: None,
            }),
            ..Enqueue::default()
        };
        let (done, reply) = oneshot::channel();
        let message = Message {
            enqueue,
            since: Instant::now(),
            progress: None,
            disk_space: None,
            done: Box::new(move |reply| {
                let _ = done.send(reply);
            }),
        };
        // No backpressure is needed: the caller has only a few messages in flight.
        let _ = self.incarnation.enqueuing.enqueue(self.group, message);
        Box::pin(async move {
            let reply = reply.await.map_err(|_| Refused::NotServing)?;
            match reply.unmatched || reply.superseded {
                true => Err(Refused::Overtaken),
                false => Ok(Some(reply.end).filter(|_| !reply.held && !reply.overtaken)),
            }
        })
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Tells whether a topic, or all that a filter matches, is a device topic of this client. The group serves it without a route.
    pub fn owns(&self, text: &str) -> bool {
        let mut patterns = self
            .devices
            .topics()
            .patterns()
            .iter()
            .take(self.patterns as usize);
        patterns.any(|pattern| {
            pattern
                .owner_of(text)
                .is_some_and(|id| id.as_bytes() == self.client)
        })
    }

    /// Changes the subscriptions. Calls take effect in order.
    pub fn subscribe(
        &self,
        set: Vec<Subscription>,
        removed: Vec<Bytes>,
    ) -> BoxFuture<'static, Result<Subscribed, Refused>> {
        let filters: Vec<Bytes> = set.iter().map(|one| one.filter.clone()).collect();
        let subscribe = Subscribe {
            client: self.client.clone(),
            epoch: self.epoch,
            set,
            removed,
        };
        let (node, incarnation, group) = (
            Arc::clone(&self.node),
            Arc::clone(&self.incarnation),
            self.group,
        );
        let own = (0..).zip(&filters);
        let own =
            own.filter(|(_, filter)| str::from_utf8(filter).is_ok_and(|text| self.owns(text)));
        let command = match Vec::from_iter(own.map(|(at, _)| at)) {
            own if own.is_empty() => Command::Subscribe(subscribe),
            own => Command::DeviceSubscribe(DeviceSubscribe {
                subscribe: Some(subscribe),
                own,
            }),
        };
        let (reply, devices) = (
            incarnation.proposers.session(group, command),
            Arc::clone(&self.devices),
        );
        Box::pin(async move {
            let (index, reply) = reply.await?;
            let reply = SubscribeReply::decode(reply).map_err(|_| Refused::NotServing)?;
            if reply.elsewhere {
                return Err(Refused::Overtaken);
            }
            let unretained = reply.unretained.iter();
            let unretained = unretained.filter_map(|at| filters.get(*at as usize).cloned());
            let unretained = unretained.collect();
            let routes = filters.into_iter().zip(reply.wants);
            let routes = routes.filter(|(filter, _)| !devices.leads_to(filter, group));
            let routes = routes.filter(|(_, wanted)| wanted.wants() != Wants::Nothing);
            let set =
                routes.map(|(filter, wanted)| route(&node, &incarnation, group, filter, wanted));
            let indexes = join_all(set).await.into_iter();
            let indexes: Vec<u64> = indexes.collect::<Result<_, _>>()?;
            Ok(Subscribed {
                index,
                routed: indexes.into_iter().max(),
                unretained,
            })
        })
    }
}

impl Drop for DurableSession {
    fn drop(&mut self) {
        let watchers = self.node.remote.watchers(self.group);
        watchers.remove(&self.client, self.epoch);
        if let Some(remote) = self.remote.get() {
            remote.end();
        }
    }
}

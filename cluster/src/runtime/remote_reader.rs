//! How local clients read their durable sessions. A local replica signals new messages and is read directly. Without one, this
//! node asks a remote replica, and tries the next replica if there is no answer. It long-polls each group for news, then fetches
//! pages for each client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flotte_proto::envelope::Body;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{
    CopiesAsked, NewsAsked, ReadCopy, SessionsRequest, SessionsResponse, Subscription,
    SubscriptionsAsked,
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::incarnation::Life;
use super::node::Node;
use super::remote_read_server::{APPLIED_WITHIN, NEWS_EVERY};
use crate::group::{Followers, KeptCopy, Shares, Stored};
use crate::id::{GroupId, NodeId};
use crate::lease::boot_ns;
use crate::level::FeatureLevel;
use crate::port::Refused;

/// Pause before another node is asked.
const AGAIN: Duration = Duration::from_millis(50);
/// The timeout for an answer, added to the time that the callee may wait.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The maximum number of page requests in flight.
const PAGES_MAX: usize = 32;

/// The read state of all session groups.
pub(super) struct RemoteReads {
    /// At most one entry per session group.
    ways: Mutex<BTreeMap<GroupId, Arc<Way>>>,
    pages: Semaphore,
}

/// The read state of one group.
#[derive(Default)]
struct Way {
    followers: Arc<Followers>,
    /// The highest group index received with news. Pages must not be older.
    seen: AtomicU64,
    /// The node that currently gets the requests.
    source: Mutex<Option<NodeId>>,
}

impl Default for RemoteReads {
    fn default() -> Self {
        Self {
            ways: Mutex::default(),
            pages: Semaphore::new(PAGES_MAX),
        }
    }
}

impl RemoteReads {
    /// The local connections that are notified of new messages in a group.
    pub fn followers(&self, group: GroupId) -> Arc<Followers> {
        Arc::clone(&self.way(group).followers)
    }

    fn way(&self, group: GroupId) -> Arc<Way> {
        Arc::clone(self.ways.lock().entry(group).or_default())
    }
}

impl Node {
    /// The local connections that are notified of new messages in a group.
    pub(crate) fn followers(&self, group: GroupId) -> Arc<Followers> {
        self.afar.followers(group)
    }

    /// Starts the tasks that notify this incarnation's connections of new messages.
    pub(super) fn follow_groups(self: &Arc<Self>, life: &Arc<Life>) {
        for group in (1..=life.session_groups).map(GroupId) {
            let (node, life) = (Arc::clone(self), Arc::clone(life));
            tokio::spawn(async move {
                let both = async {
                    tokio::join!(
                        node.tell_followers(group),
                        node.hear_from_afar(&life, group)
                    )
                };
                life.shutdown.run_until_cancelled(both).await;
            });
        }
    }

    async fn tell_followers(&self, group: GroupId) {
        let followers = self.followers(group);
        loop {
            followers.wait().await;
            let told = followers.take();
            told.iter().for_each(|follower| follower.news());
            self.local.flush();
        }
    }

    /// Polls other nodes for news of a group while no local replica has caught up.
    async fn hear_from_afar(&self, life: &Life, group: GroupId) {
        let way = self.afar.way(group);
        let mut caught_up = life.caught_up.subscribe();
        let (mut begins, mut was_near) = (true, false);
        loop {
            let is_near = caught_up.borrow_and_update().contains(&group);
            if is_near && !was_near {
                // A connection may have got remote news and read the local replica before it had those messages.
                way.followers.note_all();
            }
            (was_near, begins) = (is_near, begins || is_near);
            let is_idle = is_near || self.meta.read().feature_level() < FeatureLevel::KEPT_SESSIONS;
            let ask = Ask::News(NewsAsked { begins });
            let answered = async {
                match is_idle {
                    true => std::future::pending().await,
                    false => self.ask_replica(group, (0, ask), NEWS_EVERY).await,
                }
            };
            let answer = tokio::select! {
                answer = answered => answer,
                changed = caught_up.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => return,
                },
                () = tokio::time::sleep(NEWS_EVERY), if is_idle && !is_near => continue,
            };
            begins = answer.is_none();
            match answer {
                None => tokio::time::sleep(AGAIN).await,
                Some(news) => {
                    way.seen.fetch_max(news.index, Ordering::AcqRel);
                    if news.all {
                        way.followers.note_all();
                    }
                    let clients = news.clients.iter().map(|client| (&**client).into());
                    way.followers.note(clients.collect());
                }
            }
        }
    }

    /// Queries a remote replica that has applied `index`. Without an answer, returns `None` and switches to the next replica.
    pub(super) async fn ask_replica(
        &self,
        group: GroupId,
        (index, ask): (u64, Ask),
        patience: Duration,
    ) -> Option<SessionsResponse> {
        let way = self.afar.way(group);
        let known = *way.source.lock();
        let source = match known {
            Some(source) => source,
            None => self.replica_behind(group, None)?,
        };
        *way.source.lock() = Some(source);
        let request = Body::SessionsRequest(SessionsRequest {
            group: group.0,
            index,
            ask: Some(ask),
        });
        let limit = patience + ANSWER_WITHIN;
        if let Ok(Body::SessionsResponse(answer)) = self.network.call(source, request, limit).await
        {
            return Some(answer);
        }
        let next = self.replica_behind(group, Some(source));
        let mut current = way.source.lock();
        if *current == Some(source) {
            *current = next;
        }
        None
    }

    /// The next connected node after `former` that has a replica of the group.
    fn replica_behind(&self, group: GroupId, former: Option<NodeId>) -> Option<NodeId> {
        let members = self.meta.read().placement().get(&group)?.members.clone();
        let mut members = members.into_iter();
        let is_there = |id: &NodeId| *id != self.id && self.network.connected(*id);
        let usable: Vec<NodeId> = members.by_ref().filter(is_there).collect();
        let former = usable.iter().position(|id| Some(*id) == former);
        // Start at an offset given by the node id, to spread the load over the replicas.
        let at = former.map_or(self.id.0 as usize, |at| at + 1);
        usable.get(at % usable.len().max(1)).copied()
    }
}

/// A session as it was when its connection began.
#[derive(Debug, Default)]
pub struct InitialState {
    pub subscriptions: Vec<Subscription>,
    /// Packet ids of QoS 2 publishes of the client that are not released.
    pub begun: Vec<u16>,
    /// One past the sequence of the last queued message.
    pub end: u64,
}

/// Reads one connection's messages from a remote replica.
pub struct RemoteReader {
    node: Arc<Node>,
    life: Arc<Life>,
    group: GroupId,
    whose: QueueKey,
    /// The connection's key among the followers of the group.
    follower: Arc<[u8]>,
    /// Reads never see a state older than this log index.
    index: u64,
    reading: Mutex<Reading>,
    /// The connection has closed.
    is_over: AtomicBool,
}

/// Identifies the queue to read.
#[derive(Debug, Clone)]
pub struct QueueKey {
    pub client: Bytes,
    /// The epoch of the connection.
    pub epoch: u64,
    /// The shared subscription that the client reads as a member. Empty for the client's own queue.
    pub share: Bytes,
}

/// The progress of a remote reader.
#[derive(Default)]
pub struct Reading {
    /// Copies that were fetched but not consumed yet. At most one page.
    copies: Vec<KeptCopy>,
    is_asking: bool,
    /// The follower's notification count at the time when a read returned nothing.
    dry_since: Option<u64>,
}

impl RemoteReader {
    /// Creates a reader that sees the group's state at `index` or later.
    pub fn new(
        (node, life): (&Arc<Node>, &Arc<Life>),
        (group, index): (GroupId, u64),
        whose: QueueKey,
    ) -> Self {
        let follower = match &*whose.share {
            [] => (&*whose.client).into(),
            share => Shares::follower_of(share, &whose.client),
        };
        Self {
            node: Arc::clone(node),
            life: Arc::clone(life),
            group,
            whose,
            follower,
            index,
            reading: Mutex::default(),
            is_over: AtomicBool::new(false),
        }
    }

    /// Stops fetching, because the connection has closed.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::Release);
    }

    /// Fetches the state of the session at the start of the connection.
    pub async fn begin(&self) -> Result<InitialState, Refused> {
        let mut found = InitialState::default();
        let all = async {
            loop {
                let last = found.subscriptions.last().map(|one| one.filter.clone());
                let asked = Ask::Subscriptions(SubscriptionsAsked {
                    client: self.whose.client.clone(),
                    epoch: self.whose.epoch,
                    after: last.unwrap_or_default(),
                });
                let Some(page) = self.ask(asked).await else {
                    tokio::time::sleep(AGAIN).await;
                    continue;
                };
                if page.elsewhere {
                    return Err(Refused::Overtaken);
                }
                found.subscriptions.extend(page.subscriptions);
                let begun = page.begun.into_iter();
                found
                    .begun
                    .extend(begun.filter_map(|id| u16::try_from(id).ok()));
                found.end = found.end.max(page.end);
                if !page.more {
                    return Ok(());
                }
            }
        };
        let limit = self.node.config().barrier_max();
        let done = tokio::time::timeout(limit, all).await;
        done.map_err(|_| Refused::TimedOut)??;
        Ok(found)
    }

    /// Returns the fetched copies from sequence `from` on. If there are none, fetches more and then notifies the connection.
    pub fn page(self: &Arc<Self>, from: u64) -> Vec<KeptCopy> {
        let mut reading = self.reading.lock();
        reading.copies.retain(|copy| copy.sequence >= from);
        if reading.copies.is_empty() && !reading.is_asking && !self.is_dry(&reading) {
            reading.is_asking = true;
            let runtime = self.life.kicks.runtime();
            runtime.spawn(Arc::clone(self).read(from));
        }
        reading.copies.clone()
    }

    /// Tells whether the queue is known to be empty from sequence `from` on.
    pub fn is_empty_from(self: &Arc<Self>, from: u64) -> bool {
        self.page(from).is_empty() && self.is_dry(&self.reading.lock())
    }

    fn is_dry(&self, reading: &Reading) -> bool {
        let told = self.node.followers(self.group).told(&self.follower);
        reading.dry_since == Some(told)
    }

    async fn read(self: Arc<Self>, from: u64) {
        let followers = self.node.followers(self.group);
        while !self.is_over.load(Ordering::Acquire) && !self.life.shutdown.is_cancelled() {
            let told = followers.told(&self.follower);
            let Some(copies) = self.copies(from).await else {
                tokio::time::sleep(AGAIN).await;
                continue;
            };
            let mut reading = self.reading.lock();
            if copies.is_empty() && followers.told(&self.follower) != told {
                continue;
            }
            reading.is_asking = false;
            reading.dry_since = copies.is_empty().then_some(told);
            reading.copies = copies;
            let has_more = !reading.copies.is_empty();
            drop(reading);
            if has_more {
                followers.note(vec![Arc::clone(&self.follower)]);
            }
            return;
        }
    }

    /// Fetches one page. Returns `None` if the replica did not answer.
    async fn copies(&self, from: u64) -> Option<Vec<KeptCopy>> {
        // This cannot fail: the semaphore is never closed.
        let _place = self.node.afar.pages.acquire().await.ok()?;
        let mut copies = self.ask(self.copies_from(from, 0)).await?.copies;
        if let [only] = &mut copies[..]
            && only.payload_bytes > 0
        {
            self.complete(only).await?;
        }
        Some(copies.into_iter().map(read).collect())
    }

    fn copies_from(&self, from: u64, offset: u64) -> Ask {
        Ask::Copies(CopiesAsked {
            client: self.whose.client.clone(),
            epoch: self.whose.epoch,
            from,
            offset,
            share: self.whose.share.clone(),
        })
    }

    /// Gets the rest of a large payload.
    async fn complete(&self, copy: &mut ReadCopy) -> Option<()> {
        let message = copy.message.as_mut()?;
        let mut payload = BytesMut::from(&*message.payload);
        while (payload.len() as u64) < copy.payload_bytes {
            let ask = self.copies_from(copy.sequence, payload.len() as u64);
            let more = self.ask(ask).await?.copies.into_iter().next()?;
            let piece = more.message.filter(|_| more.sequence == copy.sequence)?;
            if piece.payload.is_empty() {
                return None;
            }
            payload.extend_from_slice(&piece.payload);
        }
        message.payload = payload.freeze();
        Some(())
    }

    async fn ask(&self, ask: Ask) -> Option<SessionsResponse> {
        let seen = self.node.afar.way(self.group).seen.load(Ordering::Acquire);
        let index = self.index.max(seen);
        self.node
            .ask_replica(self.group, (index, ask), APPLIED_WITHIN)
            .await
    }
}

fn read(copy: ReadCopy) -> KeptCopy {
    let message = copy.message.map(|message| {
        // The remaining lifetime counts from now, on this node's clock.
        let stored = Stored::new(&message, 0);
        // This cannot fail: the message is in memory.
        let _ = stored.message(|left_ms| (boot_ns() / 1_000_000).saturating_add(left_ms));
        Arc::new(stored)
    });
    KeptCopy {
        sequence: copy.sequence,
        message,
        qos: copy.qos.min(2) as u8,
        retain: copy.retain,
        subscription_ids: copy.subscription_ids.into(),
        is_repeated: copy.repeated,
    }
}

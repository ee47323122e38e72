//! How local clients read their durable sessions. A local replica signals new messages and is read directly. Without one, this
//! node asks a remote replica, and tries the next replica if there is no answer. It long-polls each group for updates, then fetches
//! pages for each client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flotte_cluster_state::group::{QueuedCopy, Shares};
use flotte_cluster_steps::clients::acks::QueueKey;
use flotte_cluster_steps::clients::remote::{AGAIN, Fetched, Reading, Rest, decode_copy};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{
    CopiesAsked, ReadCopy, SessionsResponse, SnTopicId, Subscription, SubscriptionsAsked,
};
use parking_lot::Mutex;

use super::remote_read_server::read;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

/// A session as it was when its connection began.
#[derive(Debug, Default)]
pub struct InitialState {
    pub subscriptions: Vec<Subscription>,
    /// Packet ids of QoS 2 publishes of the client that are not released.
    pub begun: Vec<u16>,
    /// One past the sequence of the last queued message.
    pub end: u64,
    /// The session is older than the last recovery from a lost majority, or comes from a backup.
    pub is_recovered: bool,
    pub topic_ids: Vec<SnTopicId>,
}

/// Reads one connection's messages from a remote replica.
pub struct RemoteReader {
    node: Arc<Node>,
    incarnation: Arc<Incarnation>,
    group: GroupId,
    whose: QueueKey,
    /// The connection's key among the watchers of the group.
    watcher: Arc<[u8]>,
    /// Reads never see a state older than this log index.
    index: AtomicU64,
    reading: Mutex<Reading>,
    /// The connection has closed.
    is_over: AtomicBool,
}

impl RemoteReader {
    /// Creates a reader that sees the group's state at `index` or later.
    pub fn new(
        node: &Arc<Node>,
        incarnation: &Arc<Incarnation>,
        group: GroupId,
        index: u64,
        whose: QueueKey,
    ) -> Self {
        let watcher = match &*whose.share {
            [] => (&*whose.client).into(),
            share => Shares::watcher_key(share, &whose.client),
        };
        Self {
            node: Arc::clone(node),
            incarnation: Arc::clone(incarnation),
            group,
            whose,
            watcher,
            index: AtomicU64::new(index),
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
                found.is_recovered = page.recovered;
                found.topic_ids.extend(page.topic_ids);
                if !page.more {
                    return Ok(());
                }
            }
        };
        let limit = self.node.config.barrier_max();
        let done = tokio::time::timeout(limit, all).await;
        done.map_err(|_| Refused::TimedOut)??;
        Ok(found)
    }

    /// Makes all later reads see the state at `index` or later. Returns the end of the queue in such a state.
    pub async fn catch_up(&self, index: u64) -> Result<u64, Refused> {
        self.index.fetch_max(index, Ordering::AcqRel);
        Ok(self.begin().await?.end)
    }

    /// Returns the fetched copies from sequence `from` on. If there are none, fetches more and then notifies the connection. Also
    /// tells whether there are none because the queue holds them back.
    pub fn page(self: &Arc<Self>, from: u64) -> (Vec<QueuedCopy>, bool) {
        let mut reading = self.reading.lock();
        if reading.poll_fetch(from, self.notifications()) {
            self.incarnation.tasks.spawn(Arc::clone(self).read(from));
        }
        (reading.copies().to_vec(), reading.is_held_back())
    }

    /// Tells whether the queue is known to be empty from sequence `from` on.
    pub fn is_empty_from(self: &Arc<Self>, from: u64) -> bool {
        let is_empty = self.page(from).0.is_empty();
        is_empty && self.reading.lock().has_ended(self.notifications())
    }

    /// A number that rises with each update. A higher index counts as an update.
    fn notifications(&self) -> u64 {
        let watchers = self.node.remote.watchers(self.group);
        watchers.notifications(&self.watcher) + self.index.load(Ordering::Acquire)
    }

    async fn read(self: Arc<Self>, from: u64) {
        while !self.is_over.load(Ordering::Acquire) {
            let before = self.notifications();
            let Some((copies, rest)) = self.copies(from).await else {
                tokio::time::sleep(AGAIN).await;
                continue;
            };
            let fetched = {
                let mut reading = self.reading.lock();
                reading.handle_page(copies, rest, before, self.notifications())
            };
            if fetched != Fetched::Outdated {
                // Also without copies: jobs and answers may wait until the queue is known to be empty.
                let watchers = self.node.remote.watchers(self.group);
                return watchers.note_page(Arc::clone(&self.watcher));
            }
        }
    }

    /// Fetches one page, and what follows it. Returns `None` if the replica did not answer.
    async fn copies(&self, from: u64) -> Option<(Vec<QueuedCopy>, Rest)> {
        let response = self.ask(self.copies_from(from, 0)).await?;
        let (rest, mut copies) = (Rest::of(&response), response.copies);
        if let Some(only) = copies.pop_if(|copy| copy.payload_bytes > 0) {
            copies.push(self.complete(only).await?);
        }
        let decode = |copy| decode_copy(copy, &self.node.remote.payloads);
        Some((copies.into_iter().map(decode).collect(), rest))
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

    /// Gets the rest of a large payload. No part of a response is kept during a wait, because it would keep the whole response.
    async fn complete(&self, first: ReadCopy) -> Option<ReadCopy> {
        let payloads = Arc::clone(&self.node.remote.payloads);
        let mut pieces = vec![payloads.share(&[first.message?.payload])];
        let mut offset = pieces[0].len() as u64;
        // This cannot fail: the semaphore is never closed.
        let _place = self.node.remote.large.acquire().await.ok()?;
        while !self.is_over.load(Ordering::Acquire) {
            let ask = self.copies_from(first.sequence, offset);
            let mut copy = self.ask(ask).await?.copies.into_iter().next()?;
            let payload = &mut copy.message.as_mut()?.payload;
            if copy.sequence != first.sequence || payload.is_empty() {
                break;
            }
            offset += payload.len() as u64;
            pieces.push(payloads.share(std::slice::from_ref(payload)));
            if offset >= first.payload_bytes {
                // A payload may have 256 MiB, and consensus shares this thread.
                *payload = tokio::task::spawn_blocking(move || payloads.share(&pieces))
                    .await
                    .ok()?;
                return Some(copy);
            }
        }
        None
    }

    async fn ask(&self, ask: Ask) -> Option<SessionsResponse> {
        let reads = self.node.remote.of(self.group);
        let index = reads
            .source
            .lock()
            .page_index(self.index.load(Ordering::Acquire));
        let answer = self.node.remote.ask_replica(self.group, index, ask.clone());
        answer.await.or_else(|| {
            // The only replica may have moved to this node meanwhile.
            let here = self.node.current_replica(self.group);
            read(&here.filter(|one| one.group.applied() >= index)?, Some(ask)).ok()
        })
    }
}

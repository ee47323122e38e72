//! A member's connection to one session group that keeps the queue of its shared subscription, or a lane of that queue.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use flotte_cluster_state::group::{PageSize, QueueWatcher, QueuedCopy, Shares};
use flotte_cluster_steps::clients::acks::QueueKey;
use flotte_cluster_steps::clients::member::{self, NOT_JOINED};
use flotte_cluster_steps::proposer::Reply;
use flotte_cluster_types::id::GroupId;
use flotte_proto::session_command::Command;
use flotte_proto::{JoinShare, JoinShareReply, LeaveShare};
use parking_lot::Mutex;
use prost::Message as _;

use crate::runtime::{Incarnation, Node, RemoteReader};

/// The limits of one page: copies and bytes.
const PAGE: PageSize = PageSize::new(256, 256 << 10);

/// The lane that a copy comes from. Each lane numbers its copies by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaneId {
    pub group: GroupId,
    /// The number of lanes that divide the packet ids. 0 for a queue that began without lanes, in its home group.
    pub count: u32,
    /// Such a queue has got this lane later.
    pub is_added: bool,
}

/// Joins, reads and leaves in one group.
pub(super) struct MemberLane {
    node: Arc<Node>,
    incarnation: Arc<Incarnation>,
    pub group: GroupId,
    key: QueueKey,
    /// The log index of the first join. Reads never see an older state.
    joined: AtomicU64,
    /// The version of the member's rights in the last committed join.
    pub rights_version: AtomicU32,
    /// The log index of the last give-back, or [`NOT_JOINED`] until its commit. An older state still shows the copies that went back.
    gave_back: AtomicU64,
    /// One past the number of the last copy that was passed on to the client.
    pub sent_end: AtomicU64,
    /// One past the number of the last copy that was read.
    read_end: AtomicU64,
    /// The lane may have unread copies. The flag saves a look at all other lanes for each notification.
    has_updates: AtomicBool,
    /// The reader of the whole membership.
    watcher: OnceLock<Weak<dyn QueueWatcher>>,
    /// The remote reader. Created on demand when there is no local replica.
    remote: Mutex<Option<Arc<RemoteReader>>>,
}

impl MemberLane {
    pub fn new(
        node: &Arc<Node>,
        incarnation: &Arc<Incarnation>,
        group: GroupId,
        key: QueueKey,
    ) -> Self {
        Self {
            node: Arc::clone(node),
            incarnation: Arc::clone(incarnation),
            group,
            key,
            joined: AtomicU64::new(NOT_JOINED),
            rights_version: AtomicU32::new(0),
            read_end: AtomicU64::new(0),
            has_updates: AtomicBool::new(false),
            watcher: OnceLock::new(),
            remote: Mutex::default(),
            gave_back: AtomicU64::new(0),
            sent_end: AtomicU64::new(0),
        }
    }

    /// Creates the member's connection to another lane, with the same watcher.
    pub fn sibling(&self, group: GroupId) -> Arc<Self> {
        let lane = Arc::new(Self::new(
            &self.node,
            &self.incarnation,
            group,
            self.key.clone(),
        ));
        if let Some(watcher) = self.watcher.get() {
            lane.watch(Weak::clone(watcher));
        }
        lane
    }

    pub fn joined(&self) -> u64 {
        self.joined.load(Ordering::Acquire)
    }

    /// Registers `watcher` to be notified of new messages. Returns `false` if a newer connection of the client watches.
    pub fn watch(self: &Arc<Self>, watcher: Weak<dyn QueueWatcher>) -> bool {
        let _ = self.watcher.set(watcher);
        let watchers = self.node.remote.watchers(self.group);
        watchers.insert(
            &self.watcher_key(),
            self.key.epoch,
            Arc::<Self>::downgrade(self),
        )
    }

    /// Proposes a join. `done` gets its reply, before the lane can be read.
    pub fn join(
        self: &Arc<Self>,
        join: JoinShare,
        rights_version: u32,
        done: impl FnOnce(JoinShareReply) + Send + 'static,
    ) {
        // Messages that the member has returned must reach the group before the join.
        self.incarnation.acks.flush(self.group);
        let lane = Arc::downgrade(self);
        let committed = move |(index, reply): Reply| {
            if let Ok(reply) = JoinShareReply::decode(reply) {
                done(reply);
            }
            if let Some(lane) = lane.upgrade() {
                lane.rights_version
                    .fetch_max(rights_version, Ordering::AcqRel);
                lane.joined.fetch_min(index, Ordering::AcqRel);
                let watchers = lane.node.remote.watchers(lane.group);
                watchers.note(vec![lane.watcher_key()]);
            }
        };
        let proposers = &self.incarnation.proposers;
        proposers.session_then(
            self.group,
            Command::JoinShare(JoinShare {
                turn: self.group.0,
                ..join
            }),
            committed,
        );
    }

    /// Makes the next call of `next` read, although there was no notification.
    pub fn look_again(&self) {
        self.has_updates.store(true, Ordering::Release);
    }

    /// Returns unread copies. One caller at a time.
    pub fn next(&self) -> Vec<QueuedCopy> {
        if !self.has_updates.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        let from = self.read_end.load(Ordering::Acquire);
        let joined = self.joined().max(self.gave_back.load(Ordering::Acquire));
        let reader = || {
            RemoteReader::new(
                &self.node,
                &self.incarnation,
                self.group,
                joined,
                self.key.clone(),
            )
        };
        let page = match self.node.current_machine(self.group) {
            Some(machine) => member::page(&machine.read(), &self.key, joined, from, PAGE),
            None if joined == NOT_JOINED => Vec::new(),
            None => {
                self.remote
                    .lock()
                    .get_or_insert_with(|| Arc::new(reader()))
                    .page(from)
                    .0
            }
        };
        if let Some(last) = page.last() {
            self.read_end.store(last.sequence + 1, Ordering::Release);
            self.look_again();
        }
        page
    }

    /// Stops reading until [`MemberLane::handle_given_back`].
    pub fn begin_give_back(&self) {
        self.gave_back.store(NOT_JOINED, Ordering::Release);
        self.end_remote();
    }

    pub fn handle_given_back(&self, index: u64) {
        self.gave_back.store(index, Ordering::Release);
        self.look_again();
    }

    fn end_remote(&self) {
        if let Some(remote) = self.remote.lock().take() {
            remote.end();
        }
    }

    /// Stops reading, and proposes `leave` with the point that the sending has reached.
    pub fn leave(&self, leave: LeaveShare) {
        let watchers = self.node.remote.watchers(self.group);
        watchers.remove(&self.watcher_key(), self.key.epoch);
        self.end_remote();
        self.propose_leave(LeaveShare {
            sent_end: Some(self.sent_end.load(Ordering::Acquire)),
            ..leave
        });
    }

    pub fn propose_leave(&self, leave: LeaveShare) {
        // Settle first, so that acknowledged messages do not go to another member.
        self.incarnation.acks.flush(self.group);
        let command = Command::LeaveShare(leave);
        drop(self.incarnation.proposers.session(self.group, command));
    }

    fn watcher_key(&self) -> Arc<[u8]> {
        Shares::watcher_key(&self.key.share, &self.key.client)
    }
}

impl QueueWatcher for MemberLane {
    fn wake(&self) {
        self.look_again();
        if let Some(watcher) = self.watcher.get().and_then(Weak::upgrade) {
            watcher.wake();
        }
    }

    fn received(&self, _: &[u64]) {}
}

//! Access to the replicated queue of a shared subscription from a member's node. The member joins in the queue's home group, and
//! then in all other lanes that the reply names.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_state::group::{QueueWatcher, QueuedCopy};
use flotte_cluster_state::meta::QueueRoute;
use flotte_cluster_steps::clients::acks::{Confirm, QueueKey};
use flotte_cluster_steps::clients::intake::Report;
use flotte_cluster_steps::clients::member::{
    ShareTerms, has_routed_member, is_urgent, withdrawal_of_lanes,
};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::{Fate, JoinShareReply, LeaveShare, ReadRights};
use futures::future::{BoxFuture, try_join_all};
use prost::Message as _;
use tokio::sync::oneshot;

use super::member_lanes::MemberLanes;
use super::share_lane::{LaneId, MemberLane};
use super::subscribed::route;
use crate::runtime::{Due, Incarnation, Node};

/// How long a new member of an existing queue waits for the lanes outside the home group.
const LANES_WITHIN: Duration = Duration::from_secs(1);

/// Makes the names of the former members of one connection differ.
static NEXT_FORMER: AtomicU64 = AtomicU64::new(0);

/// What a member may read, as its join tells it.
#[derive(Debug, Default)]
pub struct JoinRights {
    /// `rights` and `read_rights` of [`flotte_proto::JoinShare`].
    pub hash: u64,
    pub encoded: Bytes,
    /// How often the rights of this connection have changed.
    pub version: u32,
}

impl JoinRights {
    pub fn encode(rights: &ReadRights) -> Bytes {
        rights.encode_to_vec().into()
    }
}

/// One connection's membership in a shared subscription. The connection leaves when this is dropped.
pub struct ShareMembership {
    node: Arc<Node>,
    incarnation: Arc<Incarnation>,
    filter: SubscriptionFilter,
    key: QueueKey,
    lanes: Arc<MemberLanes>,
    /// After an UNSUBSCRIBE, the name under which the queue keeps the messages in flight.
    former: OnceLock<Bytes>,
    /// The client's session ends with this connection.
    is_last: AtomicBool,
    /// The window of the latest join.
    window: AtomicU32,
    /// Something urgent waits for [`ShareMembership::flush`].
    is_hurried: AtomicBool,
}

impl std::fmt::Debug for ShareMembership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("SharePart");
        shown
            .field("group", &self.lanes.home.group)
            .field("epoch", &self.key.epoch);
        shown.finish_non_exhaustive()
    }
}

impl ShareMembership {
    pub(super) fn new(
        node: &Arc<Node>,
        filter: &SubscriptionFilter,
        client: &[u8],
        epoch: u64,
    ) -> Option<Self> {
        let incarnation = node.incarnation()?;
        let key = QueueKey {
            client: Bytes::copy_from_slice(client),
            epoch,
            share: filter.to_string().into(),
        };
        let home = MemberLane::new(
            node,
            &incarnation,
            incarnation.group_of(&key.share),
            key.clone(),
        );
        Some(Self {
            node: Arc::clone(node),
            incarnation,
            filter: filter.clone(),
            key,
            lanes: Arc::new(MemberLanes::new(home)),
            former: OnceLock::new(),
            is_last: AtomicBool::new(false),
            window: AtomicU32::new(0),
            is_hurried: AtomicBool::new(false),
        })
    }

    /// The subscription.
    pub fn filter(&self) -> &SubscriptionFilter {
        &self.filter
    }

    /// The epoch of the connection.
    pub fn epoch(&self) -> u64 {
        self.key.epoch
    }

    /// Tells whether the client has joined and has not left yet.
    pub fn is_member(&self) -> bool {
        *self.lanes.leaves.lock()
    }

    /// Tells whether the queue still has the messages that this client has not settled.
    pub fn is_backed(&self) -> bool {
        if self.former.get().is_none() {
            return self.is_member();
        }
        // The queue may have ended with its last member. A queue that is newer than the join is another one.
        let queue_route = queue_route_of(&self.node, &self.filter);
        queue_route.is_some_and(|queue_route| queue_route.version <= self.lanes.home.joined())
    }

    /// Registers `watcher` to be notified of new messages for this member. Call it before the first join. Returns `false` if a
    /// newer connection of the client is a member at this node.
    #[must_use]
    pub fn watch(&self, watcher: Weak<dyn QueueWatcher>) -> bool {
        self.lanes.home.watch(watcher)
    }

    /// Tells whether all replicas know [`Fate::Refused`] and [`Fate::Accepted`].
    pub fn may_refuse(&self) -> bool {
        self.node.meta.read().feature_level() >= FeatureLevel::SHARE_REFUSALS
    }

    /// Call it before the lanes give back their jobs for new rights. A lane that is not known yet then gets no credit for older ones.
    pub fn note_rights(&self, version: u32) {
        self.lanes.note_rights(version);
    }

    /// Joins the shared subscription, or updates the terms. Resolves to the meta index that all nodes must apply before SUBACK.
    /// If no group keeps a queue, the nodes serve all members directly.
    pub fn join(
        &self,
        terms: ShareTerms,
        rights: JoinRights,
    ) -> BoxFuture<'static, Result<Option<u64>, Refused>> {
        let level = self.node.meta.read().feature_level();
        self.window.store(terms.window, Ordering::Relaxed);
        let (mut join, rights_version) = (terms.join(self.key.clone(), level), rights.version);
        if join.credit.is_some() {
            (join.rights, join.read_rights) = (rights.hash, rights.encoded);
        }
        let (lanes, (done, reply)) = (Arc::downgrade(&self.lanes), oneshot::channel());
        let mut leaves = self.lanes.leaves.lock();
        *leaves = true;
        // A callback does this, because the caller may drop the future.
        self.lanes
            .home
            .join(join.clone(), rights_version, move |reply| {
                let lanes = lanes.upgrade().filter(|_| !reply.elsewhere);
                let others = lanes.and_then(|all| {
                    all.join_others(join, terms.added_ids, rights_version, reply.lane)
                });
                let _ = done.send((reply, others));
            });
        drop(leaves);
        let (node, incarnation) = (Arc::clone(&self.node), Arc::clone(&self.incarnation));
        let (filter, share, home) = (
            self.filter.clone(),
            self.key.share.clone(),
            self.lanes.home.group,
        );
        Box::pin(async move {
            let (reply, others) = reply.await.map_err(|_| Refused::NotServing)?;
            if reply.elsewhere {
                return Err(Refused::Overtaken);
            }
            let Some(wants) = reply.wants else {
                return without_queue(&node, &incarnation, &filter, &reply)
                    .await
                    .map(Some);
            };
            // The member has left already.
            let Some(others) = others else {
                return Ok(None);
            };
            // Once the route is set, each lane keeps its messages for this member, also before its join. So a group without a
            // quorum need not stop the subscription.
            let is_routed =
                queue_route_of(&node, &filter).is_some_and(|one| one.version >= wants.version);
            let replies = tokio::select! {
                biased;
                replies = try_join_all(others) => replies.map_err(|_| Refused::NotServing)?,
                () = tokio::time::sleep(LANES_WITHIN), if is_routed => Vec::new(),
            };
            if replies.iter().any(|reply| reply.elsewhere) {
                return Err(Refused::Overtaken);
            }
            // The queue has ended, or is being restored. The member joins again when a route appears.
            if replies.iter().any(|reply| reply.absent) {
                return Ok(None);
            }
            let index = route(&node, &incarnation, home, share, wants).await?;
            node.meta_applied(index).await;
            Ok(Some(index))
        })
    }

    /// Makes [`ShareMembership::next`] read all lanes, without waiting for their notifications.
    pub fn look_again(&self) {
        self.lanes.all().for_each(MemberLane::look_again);
    }

    /// Returns unread copies of one lane. A copy without a message was moved to the client's session. One caller at a time.
    pub fn next(&self) -> Option<(LaneId, Vec<QueuedCopy>)> {
        let (turn, all) = (self.lanes.turn.load(Ordering::Relaxed), || {
            self.lanes.all().enumerate()
        });
        let in_turn = all().skip(turn).chain(all().take(turn));
        let mut pages = in_turn.map(|(at, lane)| (at, lane.group, lane.next()));
        let (at, group, page) = pages.find(|(.., page)| !page.is_empty())?;
        self.lanes.turn.store(at + 1, Ordering::Relaxed);
        let (count, is_added) = match self.has_added_lanes() {
            true if at == 0 => (0, false),
            is_added => (self.lane_count(), is_added),
        };
        Some((
            LaneId {
                group,
                count,
                is_added,
            },
            page,
        ))
    }

    /// The number of the queue's lanes, or 0.
    pub fn lane_count(&self) -> u32 {
        self.lanes.others.get().map_or(0, |(lane, _)| lane.count)
    }

    /// Tells whether the queue has lanes, and began without them.
    pub fn has_added_lanes(&self) -> bool {
        self.lanes.others.get().is_some_and(|(lane, _)| lane.added)
    }

    /// Tells whether the routes name no other connected member.
    pub fn is_alone(&self) -> bool {
        !has_routed_member(
            self.node.meta.read().routes(),
            &self.filter,
            Some(self.incarnation.me.node),
        )
    }

    /// The lanes that the member knows, each with the `rights_version` of its last committed join. The home comes first.
    pub fn lanes(&self) -> impl Iterator<Item = (GroupId, u32)> {
        self.lanes
            .all()
            .map(|lane| (lane.group, lane.rights_version.load(Ordering::Acquire)))
    }

    /// Notes that the client may get a copy from now on. A leave returns the later ones, also at QoS 2.
    pub fn note_sent(&self, group: GroupId, number: u64) {
        if let Some(lane) = self.lanes.of(group) {
            lane.sent_end.store(number + 1, Ordering::Release);
        }
    }

    /// Proposes a report of the intake. Call it under the same lock as [`ShareMembership::next`].
    pub fn report(&self, group: GroupId, report: Report, confirm: Option<Confirm>) {
        let Some(lane) = self.lanes.of(group).filter(|_| self.is_member()) else {
            return;
        };
        if report.gives_back {
            lane.begin_give_back();
        }
        let is_urgent =
            report.is_awaited || is_urgent(Fate::Handed, self.window.load(Ordering::Relaxed));
        self.is_hurried.fetch_or(is_urgent, Ordering::AcqRel);
        let report = report.to_wire(rand::random());
        self.incarnation.acks.add(group, |acks| {
            acks.handle_intake(self.key.clone(), report, confirm);
            if is_urgent { Due::Hurried } else { Due::Soon }
        });
    }

    /// Reads a lane again, after it has committed a give-back at `index`.
    pub fn handle_given_back(&self, group: GroupId, index: u64) {
        if let Some(lane) = self.lanes.of(group) {
            lane.handle_given_back(index);
        }
    }

    /// Proposes the urgent outcomes and reports. They wait for this call, so that a completed job and its credit share a commit.
    pub fn flush(&self) {
        if self.is_hurried.swap(false, Ordering::AcqRel) {
            self.incarnation.acks.hurry();
        }
    }

    /// Tells all lanes that the member works. A lane whose messages wait behind those of other lanes would take it for stalled.
    pub fn report_work(&self) {
        for lane in self.lanes.all() {
            self.incarnation.acks.add(lane.group, |acks| {
                acks.handle_working(self.key.clone());
                Due::Soon
            });
        }
    }

    /// The ms left until this state time of a lane. Copies read from another node already hold their remaining lifetime.
    pub fn left_ms(&self, lane: LaneId, expires_at_ms: u64) -> u64 {
        let machine = self.node.machine_of(lane.group);
        expires_at_ms.saturating_sub(machine.map_or(0, |machine| machine.time().now_ms()))
    }

    /// Records the outcome of a copy. Does nothing if the member has left and holds no messages.
    pub fn settle(&self, lane: LaneId, number: u64, fate: Fate) {
        let mut key = self.key.clone();
        // Ask this first: a leave sets the former name under the same lock.
        let is_member = self.is_member();
        match self.former.get() {
            Some(name) => key.client = name.clone(),
            None if is_member => {}
            None => return,
        }
        let is_urgent = is_urgent(fate, self.window.load(Ordering::Relaxed));
        if is_urgent {
            self.is_hurried.store(true, Ordering::Release);
        }
        self.incarnation.acks.add(lane.group, |acks| {
            acks.handle_shared(key, number, fate);
            if is_urgent { Due::Hurried } else { Due::Soon }
        });
    }

    /// Leaves after an UNSUBSCRIBE. The client still completes the deliveries in flight [MQTT-3.10.4-3].
    pub fn unsubscribe(&self) {
        self.leave(true);
    }

    /// Records that the session ends with this connection.
    pub fn end_with_connection(&self) {
        self.is_last.store(true, Ordering::Release);
    }

    fn leave(&self, completes: bool) {
        let level = self.node.meta.read().feature_level();
        let is_kept = completes && level >= FeatureLevel::EXACT_QUEUES;
        let keeps_queue = level >= FeatureLevel::TAKEN_JOBS && !self.is_alone();
        let mut leaves = self.lanes.leaves.lock();
        if !std::mem::take(&mut *leaves) {
            return;
        }
        let former = is_kept.then(|| self.new_former_name());
        let leave = LeaveShare {
            share: self.key.share.clone(),
            client: self.key.client.clone(),
            epoch: self.key.epoch,
            ended: completes || self.is_last.load(Ordering::Acquire),
            sent_end: None,
            completes,
            keeps_queue,
            unused: false,
            former: former.clone().unwrap_or_default(),
        };
        self.lanes.all().for_each(|lane| lane.leave(leave.clone()));
        // The groups know the name only after those commands.
        if let Some(name) = former {
            let _ = self.former.set(name);
        }
    }

    /// No client id contains a null character.
    fn new_former_name(&self) -> Bytes {
        let number = NEXT_FORMER.fetch_add(1, Ordering::Relaxed);
        let suffix = format!("\0{}.{number}", self.key.epoch);
        [&self.key.client[..], suffix.as_bytes()].concat().into()
    }
}

impl Drop for ShareMembership {
    fn drop(&mut self) {
        self.leave(false);
        if let Some(name) = self.former.take() {
            let leave = LeaveShare {
                share: self.key.share.clone(),
                client: name,
                ..LeaveShare::default()
            };
            self.lanes
                .all()
                .for_each(|lane| lane.propose_leave(leave.clone()));
        }
    }
}

/// Returns a meta index from which on no route leads to the lanes of a queue that has ended.
async fn without_queue(
    node: &Node,
    incarnation: &Incarnation,
    filter: &SubscriptionFilter,
    reply: &JoinShareReply,
) -> Result<u64, Refused> {
    let (withdrawal, applied) = {
        let meta = node.meta.read();
        (
            withdrawal_of_lanes(filter, reply, meta.routes()),
            meta.index(),
        )
    };
    match withdrawal {
        Some(command) => Ok(incarnation.proposers.meta(command).await?.0),
        None => Ok(applied),
    }
}

pub(super) fn queue_route_of(node: &Node, filter: &SubscriptionFilter) -> Option<QueueRoute> {
    let meta = node.meta.read();
    meta.routes()
        .queue_route(filter.share.as_ref()?, &filter.filter)
}

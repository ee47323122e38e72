//! Sessions that the session groups keep, as the node of their client uses them; and messages on their way to all such sessions.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_proto::meta_command::Command as MetaCommand;
use flotte_proto::session_command::Command;
use flotte_proto::{
    Addressee, Enqueue, EnqueueReply, Fate, GroupWants, Post, PostReply, Publication, Release,
    ReleaseReply, ReplayStep, Replayed, SetGroupRoute, Subscribe, SubscribeReply, Subscription,
    Wants,
};
use futures::future::{BoxFuture, join_all};
use prost::Message as _;
use tokio::sync::oneshot;

use super::{Cluster, LedSessions, Progress, Refused};
use crate::group::{Follower, GroupMachine, KeptCopy, parse_filter};
use crate::id::GroupId;
use crate::link::Lane;
use crate::runtime::{Beginning, Distant, Life, Message, Node, Whose};

/// Copies that are read at once, and their bytes.
const PAGE: (usize, u64) = (256, 256 << 10);
/// How long the replica here may take to apply an Open before another node is asked.
const NEAR_WITHIN: Duration = Duration::from_millis(500);

/// A session that its group keeps, for the connection which has it. The group's replica on this node is where it is read, or another node
/// where there is none.
pub struct KeptSession {
    node: Arc<Node>,
    life: Arc<Life>,
    group: GroupId,
    client: Bytes,
    epoch: u64,
    /// Of its Open: what is read is not older.
    index: u64,
    /// So many copies may be sent before the group knows that the first is done.
    reach: u32,
    /// What was here when it began.
    near: Option<Arc<GroupMachine>>,
    /// Made once there is no replica here.
    afar: OnceLock<Arc<Distant>>,
    /// What it was when it was opened.
    beginning: Beginning,
}

/// What became of a change of subscriptions.
#[derive(Debug, Clone, Copy)]
pub struct Subscribed {
    /// That of the group.
    pub index: u64,
    /// The meta index of the routes that serve them, if there are any.
    pub routed: Option<u64>,
}

impl std::fmt::Debug for KeptSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("KeptSession");
        shown
            .field("group", &self.group)
            .field("epoch", &self.epoch);
        shown.finish_non_exhaustive()
    }
}

impl KeptSession {
    /// The session of a client that was opened at this index of its group.
    pub(super) async fn open(
        (node, life): (&Arc<Node>, &Arc<Life>),
        (group, index): (GroupId, u64),
        (client, epoch): (&Bytes, u64),
        reach: u32,
    ) -> Result<Self, Refused> {
        let near = tokio::time::timeout(NEAR_WITHIN, node.replica_at(group, index));
        let mut kept = Self {
            node: Arc::clone(node),
            life: Arc::clone(life),
            group,
            client: client.clone(),
            epoch,
            index,
            reach,
            near: near.await.ok().flatten(),
            afar: OnceLock::new(),
            beginning: Beginning::default(),
        };
        kept.beginning = match &kept.near {
            Some(machine) => {
                let state = machine.read();
                let session = state.client(client).and_then(|client| client.session);
                let sessions = state.sessions();
                session.map_or_else(Beginning::default, |number| Beginning {
                    subscriptions: sessions.subscriptions(number),
                    begun: sessions.begun(number),
                    end: sessions.queue_end(number),
                })
            }
            None => kept.afar().begin().await?,
        };
        Ok(kept)
    }

    /// Takes what its client had subscribed to when it was opened.
    pub fn take_subscriptions(&mut self) -> Vec<Subscription> {
        std::mem::take(&mut self.beginning.subscriptions)
    }

    /// Packet ids of QoS 2 publishes of the client that were on their ways then, and not released.
    pub fn begun(&self) -> &[u16] {
        &self.beginning.begun
    }

    /// From now on this one hears when there is more for the client.
    pub fn follow(&self, follower: Weak<dyn Follower>) {
        let followers = self.node.followers(self.group);
        followers.insert(&self.client, self.epoch, follower);
    }

    /// What waits for the client from a sequence on, as far as it may be sent now and is here. The follower hears when there is more.
    pub fn page(&self, from: u64) -> Vec<KeptCopy> {
        let Some(machine) = self.machine() else {
            return self.afar().page(from);
        };
        let state = machine.read();
        let client = state.client(&self.client);
        let session = client
            .filter(|client| client.epoch == self.epoch)
            .and_then(|client| client.session);
        session.map_or(Vec::new(), |number| {
            state.sessions().page(number, from, PAGE)
        })
    }

    /// One past the sequence of the last message that waits; higher where that is not known here.
    pub fn end(&self) -> u64 {
        let Some(machine) = self.machine() else {
            return u64::MAX;
        };
        let state = machine.read();
        let session = state.client(&self.client).and_then(|client| client.session);
        session.map_or(0, |number| state.sessions().queue_end(number))
    }

    /// How many messages have this sequence or a later one; none where that is not known here.
    pub fn count_from(&self, from: u64) -> Option<u64> {
        let machine = self.machine()?;
        let state = machine.read();
        let number = state.client(&self.client)?.session?;
        Some(state.sessions().count_from(number, from))
    }

    /// One past the sequence of the last message that waited when the client was opened.
    pub fn waited_end(&self) -> u64 {
        self.beginning.end
    }

    /// Whether the client was given all that waited when it was opened, if it was given what is before this sequence.
    pub fn has_had_all(&self, next: u64) -> bool {
        // The last ones may be settled, and do not come.
        next >= self.beginning.end
            || match self.machine() {
                Some(_) => self.page(next).is_empty(),
                None => self.afar().is_empty_from(next),
            }
    }

    /// The replica here, if it has what there was when the session was opened. One that was here then may be gone, and another one have
    /// come.
    fn machine(&self) -> Option<Arc<GroupMachine>> {
        match &self.near {
            Some(machine) if !machine.is_retired() => Some(Arc::clone(machine)),
            _ => self.node.replica_beyond(self.group, self.index),
        }
    }

    fn afar(&self) -> &Arc<Distant> {
        self.afar.get_or_init(|| {
            let whose = Whose {
                client: self.client.clone(),
                epoch: self.epoch,
                share: Bytes::new(),
            };
            let from = (self.group, self.index);
            Arc::new(Distant::new((&self.node, &self.life), from, whose))
        })
    }

    /// What is left of a life that ends at this state time, in ms. Of what another node has sent it is known already.
    pub fn left_ms(&self, expires_at_ms: u64) -> u64 {
        let now_ms = self.machine().map_or(0, |machine| machine.time().now_ms());
        expires_at_ms.saturating_sub(now_ms)
    }

    /// Messages were acknowledged, or will not be sent. `follower` hears when the group knows of those that are received.
    pub fn settle(&self, settled: &[(u64, Fate)], follower: &Weak<dyn Follower>) {
        let who = (&self.client, self.epoch);
        self.life
            .settling()
            .add(self.group, who, settled, self.reach, follower);
    }

    /// The client has retained messages by its subscriptions, as far as this says.
    pub fn replayed(&self, replayed: impl Iterator<Item = Replayed>) {
        let who = (&self.client, self.epoch);
        self.life.settling().add_replayed(self.group, who, replayed);
    }

    /// Puts a retained message into the queue, for a subscription. Resolves to one past its sequence; to none where it has to be tried
    /// again.
    pub fn replay(
        &self,
        message: Publication,
        subscription_ids: Vec<u32>,
        step: ReplayStep,
    ) -> BoxFuture<'static, Result<Option<u64>, Refused>> {
        let enqueue = Enqueue {
            message: Some(message),
            // A large one holds up none of other clients.
            publisher: self.client.clone(),
            to: Some(Addressee {
                client: self.client.clone(),
                epoch: self.epoch,
                subscription_ids,
                replay: Some(step),
                connected: false,
            }),
            ..Enqueue::default()
        };
        let (done, reply) = oneshot::channel();
        let message = Message {
            enqueue,
            since: Instant::now(),
            progress: None,
            done: Box::new(move |reply| {
                let _ = done.send(reply);
            }),
        };
        // The caller has few on their ways.
        let _ = self.life.enqueue(self.group, message);
        Box::pin(async move {
            let reply = reply.await.map_err(|_| Refused::NotServing)?;
            match reply.unmatched {
                true => Err(Refused::Overtaken),
                false => Ok(Some(reply.end).filter(|_| !reply.held && !reply.overtaken)),
            }
        })
    }

    /// Changes the subscriptions, in order of the calls.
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
        let (node, life, group) = (Arc::clone(&self.node), Arc::clone(&self.life), self.group);
        let reply = life.propose_session(group, Command::Subscribe(subscribe));
        Box::pin(async move {
            let (index, reply) = reply.await?;
            let reply = SubscribeReply::decode(reply).map_err(|_| Refused::NotServing)?;
            if reply.elsewhere {
                return Err(Refused::Overtaken);
            }
            let routes = filters.into_iter().zip(reply.wants);
            let routes = routes.filter(|(_, wanted)| wanted.wants() != Wants::Nothing);
            let set = routes.map(|(filter, wanted)| route(&node, &life, group, filter, wanted));
            let indexes = join_all(set).await.into_iter();
            let indexes: Vec<u64> = indexes.collect::<Result<_, _>>()?;
            Ok(Subscribed {
                index,
                routed: indexes.into_iter().max(),
            })
        })
    }

    /// The client publishes at QoS 2. Resolves once that is not lost with this node: to the key under which it goes on, and below
    /// which key all is done. None = it did before.
    pub fn post(
        &self,
        packet_id: u16,
        message: flotte_proto::Will,
        progress: Arc<dyn Progress>,
    ) -> BoxFuture<'static, Result<Option<flotte_proto::WillKey>, Refused>> {
        let post = Post {
            client: self.client.clone(),
            epoch: self.epoch,
            packet_id: packet_id.into(),
            message: Some(message),
            assembled: None,
        };
        let group = self.group;
        let reply = self.life.post(group, post, progress);
        Box::pin(async move {
            let (_, reply) = reply.await?;
            let reply = PostReply::decode(reply).map_err(|_| Refused::NotServing)?;
            if reply.elsewhere {
                return Err(Refused::Overtaken);
            }
            let key = flotte_proto::WillKey {
                group: group.0,
                key: reply.key,
                floor: reply.floor,
            };
            Ok((reply.key != 0).then_some(key))
        })
    }

    /// If too much waits for the group: the client should not be read until this resolves.
    pub fn room(&self) -> Option<BoxFuture<'static, ()>> {
        let (life, group) = (Arc::clone(&self.life), self.group);
        life.is_full(group)
            .then(|| Box::pin(async move { life.message_room(group).await }) as _)
    }

    /// A QoS 2 publish under this key is where it is to be.
    pub fn posted(&self, key: u64) {
        let done = Command::WillDone(flotte_proto::WillDone { key });
        drop(self.life.propose_session(self.group, done));
    }

    /// Its client is to be told that this publish was refused: it goes to nobody any more. `done` is called once the group knows, as the
    /// client may use the packet id again from then on; never, if this start of the node ends before.
    pub fn refuse(&self, key: u64, packet_id: u16, done: impl FnOnce() + Send + 'static) {
        self.posted(key);
        let release = Release {
            client: self.client.clone(),
            epoch: self.epoch,
            packet_ids: vec![packet_id.into()],
        };
        let release = Command::Release(release);
        self.life.propose_session_then(self.group, release, done);
    }

    /// PUBREL came for these packet ids. Resolves once the group knows: they may be used again. Never, where the connection was taken
    /// over before: the next message under such an id would pass for a repeat.
    pub fn release(&self, packet_ids: Vec<u32>) -> BoxFuture<'static, Result<(), Refused>> {
        let release = Release {
            client: self.client.clone(),
            epoch: self.epoch,
            packet_ids,
        };
        let reply = self
            .life
            .propose_session(self.group, Command::Release(release));
        Box::pin(async move {
            let (_, reply) = reply.await?;
            let reply = ReleaseReply::decode(reply).map_err(|_| Refused::NotServing)?;
            if reply.elsewhere {
                // The order to end the connection is on its way, and says why.
                std::future::pending::<()>().await;
            }
            Ok(())
        })
    }
}

impl Drop for KeptSession {
    fn drop(&mut self) {
        let followers = self.node.followers(self.group);
        followers.remove(&self.client, self.epoch);
        if let Some(afar) = self.afar.get() {
            afar.end();
        }
    }
}

/// The meta index of the route of a filter to a session group, which is set first if need be. This node may not have applied it yet.
async fn route(
    node: &Node,
    life: &Life,
    group: GroupId,
    filter: Bytes,
    wanted: GroupWants,
) -> Result<u64, Refused> {
    let known = {
        let filter = parse_filter(filter.clone()).map_err(|_| Refused::NotServing)?;
        let meta = node.meta().read();
        meta.routes().index_serving(&filter.filter, group, &wanted)
    };
    if let Some(index) = known {
        return Ok(index);
    }
    let route = SetGroupRoute {
        group: group.0,
        filter,
        share: None,
        wants: wanted.wants,
        version: wanted.version,
    };
    let (index, _) = life.propose_meta(MetaCommand::SetGroupRoute(route)).await?;
    Ok(index)
}

impl Cluster {
    /// Has a session group put a message into the queues of all its sessions that want it; those of one publisher keep their order.
    /// `done` is called once a majority of its replicas has it on stable storage; never, if this start of the node ends before.
    /// `progress` hears of a large one as it goes. Returns a lane that is full: its publisher should be read no more before
    /// [`Cluster::group_room`].
    pub fn enqueue(
        &self,
        group: GroupId,
        enqueue: Enqueue,
        progress: Option<Arc<dyn Progress>>,
        done: impl FnOnce(EnqueueReply) + Send + 'static,
    ) -> Option<Lane> {
        let message = Message {
            enqueue,
            since: Instant::now(),
            progress,
            done: Box::new(done),
        };
        self.node.life()?.enqueue(group, message)
    }

    /// Resolves when a lane to a session group takes messages again.
    pub async fn group_room(&self, group: GroupId, lane: Lane) {
        if let Some(life) = self.node.life() {
            life.enqueue_room(group, lane).await;
        }
    }

    /// Whether messages of this node wait for a session group that goes on taking them.
    pub fn has_moving_backlog(&self) -> bool {
        self.node
            .life()
            .is_some_and(|life| life.has_moving_backlog())
    }

    /// The sessions of each group that this node leads: those of all nodes are all that the cluster keeps.
    pub fn led_sessions(&self) -> Vec<LedSessions> {
        self.node.led()
    }

    /// The session group of a client.
    pub fn group_of(&self, client: &[u8]) -> Option<GroupId> {
        Some(self.node.life()?.group_of(client))
    }
}

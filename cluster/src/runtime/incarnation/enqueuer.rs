//! Sends messages to the session groups. A small message is a single command. A large message is sent in parts, followed by its
//! command. Later messages from the same publisher to the same group wait here behind it. They also wait behind a message for
//! which the group has no disk space yet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_process::task::Tasks;
use flotte_cluster_process::waiters::Waiters;
use flotte_cluster_state::assemblies::PART_BYTES;
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_steps::clients::commands::split;
use flotte_cluster_steps::link::SizeClass;
use flotte_cluster_steps::proposer::Reply;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_proto::message_part_reply::Result as Answer;
use flotte_proto::session_command::Command;
use flotte_proto::{
    Adopt, Assembled, DeviceRetain, Enqueue, EnqueueReply, MessagePart, MessagePartReply,
    StorePublish,
};
use futures::future::BoxFuture;
use metrics::counter;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::large_messages::{Transfers, detach};
use crate::local::Progress;
use crate::proposer::Proposers;

/// The backlog, in messages and bytes, at which publishers of large messages get backpressure.
const WAITING_MAX: (usize, usize) = (1 << 16, 256 << 20);
/// The retry delay when a group has no capacity for a large message.
const AGAIN: Duration = Duration::from_millis(100);
/// How long a publisher of QoS 0 waits for a group that does not answer.
const QOS0_PATIENCE: Duration = Duration::from_secs(3);

/// A message for the sessions of a group.
pub struct Message {
    pub enqueue: Enqueue,
    pub since: Instant,
    /// Set if an acknowledgement waits for the message. Is notified while the parts of a large message are sent.
    pub progress: Option<Arc<dyn Progress>>,
    /// Called once a majority of the group has the message on stable storage, unless it is lazy. Never called if this
    /// incarnation ends first.
    pub done: Box<dyn FnOnce(EnqueueReply) + Send>,
    /// Set if the disks of the group are full. It resolves when they have space.
    pub disk_space: Option<BoxFuture<'static, ()>>,
}

impl Message {
    pub fn bytes(&self) -> usize {
        let message = self.enqueue.message.as_ref();
        message.map_or(0, |message| {
            message.properties.len() + message.payload.len()
        })
    }

    fn is_large(&self) -> bool {
        self.bytes() > PART_BYTES
    }

    /// Tells whether the message holds up the later ones of its publisher.
    fn is_slow(&self) -> bool {
        self.is_large() || self.disk_space.is_some()
    }

    /// A will has a key, and is never given up.
    pub fn may_be_dropped(&self) -> bool {
        let message = self.enqueue.message.as_ref();
        message.is_some_and(|message| message.qos == 0) && self.enqueue.key.is_none()
    }

    /// Ordered QoS 0 needs its place in the queue, but no sync of its own. In a shared queue, it may let other jobs go out.
    fn is_lazy(&self) -> bool {
        let message = self.enqueue.message.as_ref();
        self.may_be_dropped()
            && self.enqueue.share.is_empty()
            && message.is_some_and(|message| message.ordered)
    }

    /// Copies a small message, so that it does not keep the whole read buffer alive while it waits.
    fn compact(&mut self) {
        let is_large = self.is_large();
        if let Some(message) = self.enqueue.message.as_mut().filter(|_| !is_large) {
            message.topic = Bytes::copy_from_slice(&message.topic);
            message.payload = Bytes::copy_from_slice(&message.payload);
        }
    }

    /// Subtracts the waiting time from the message's expiry.
    fn age(&mut self) {
        let message = self.enqueue.message.as_mut();
        if let Some(left) = message.and_then(|message| message.expiry_ms.as_mut()) {
            let waited = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
            *left = left.saturating_sub(waited).max(1);
        }
    }
}

/// The target group and the publisher of a large message.
type Way = (GroupId, Bytes);

/// The large messages of one incarnation, and the messages queued behind them.
pub struct Enqueuer {
    proposers: Arc<Proposers>,
    tasks: Tasks,
    pub parting: Transfers,
    lines: Mutex<Lines>,
    /// Signals that the queues may have capacity again.
    capacity: Waiters,
}

#[derive(Default)]
struct Lines {
    /// One queue per group and publisher. It exists only while a slow message is on its way.
    all: BTreeMap<Way, VecDeque<Message>>,
    /// Totals over all messages that are queued or being sent in parts.
    messages: usize,
    bytes: usize,
    /// The groups for which a publisher of QoS 0 has waited in vain. They get no QoS 0 until they answer.
    silent: BTreeSet<GroupId>,
}

impl Lines {
    /// Appends a message. Returns true if this created the queue.
    fn push(&mut self, way: &Way, mut message: Message) -> bool {
        message.compact();
        self.messages += 1;
        self.bytes += message.bytes();
        let is_new = !self.all.contains_key(way);
        self.all.entry(way.clone()).or_default().push_back(message);
        is_new
    }

    /// Takes the next message, or removes the queue if it is empty.
    fn pop(&mut self, way: &Way) -> Option<Message> {
        let next = self.all.get_mut(way).and_then(VecDeque::pop_front);
        if next.is_none() {
            self.all.remove(way);
        }
        next
    }

    fn forget(&mut self, bytes: usize) {
        self.messages -= 1;
        self.bytes -= bytes;
    }

    fn is_full(&self) -> bool {
        self.messages >= WAITING_MAX.0 || self.bytes >= WAITING_MAX.1
    }
}

impl Enqueuer {
    pub fn new(proposers: Arc<Proposers>, tasks: Tasks) -> Enqueuer {
        Enqueuer {
            proposers,
            tasks,
            parting: Transfers::new(),
            lines: Mutex::default(),
            capacity: Waiters::default(),
        }
    }

    async fn large_capacity(&self) {
        self.capacity.until(|| !self.lines.lock().is_full()).await;
    }

    /// Reports progress for a large message, and for the last message behind it, which may come from another connection.
    fn progressed(&self, way: &Way, progress: Option<&Arc<dyn Progress>>) {
        let lines = self.lines.lock();
        let last = lines.all.get(way).and_then(VecDeque::back);
        let last = last.and_then(|message| message.progress.clone());
        drop(lines);
        let both = progress.into_iter().chain(&last);
        both.for_each(|progress| progress.progressed());
    }

    /// Sends a message to a session group, in order per publisher. Returns the size class if its queue is now full.
    pub fn enqueue(self: &Arc<Self>, group: GroupId, message: Message) -> Option<SizeClass> {
        let mut lines = self.lines.lock();
        if lines.silent.contains(&group) {
            if !self.proposers.is_stalled(group, BatchStream::Messages) {
                lines.silent.remove(&group);
            } else if message.may_be_dropped() {
                drop(lines);
                counter!("flotte_silent_group_dropped_total").increment(1);
                return None;
            }
        }
        let is_slow = message.is_slow();
        if !is_slow && lines.all.is_empty() {
            drop(lines);
            return self.enqueue_now(group, message).then_some(SizeClass::Main);
        }
        let way = (group, message.enqueue.publisher.clone());
        if !is_slow && !lines.all.contains_key(&way) {
            drop(lines);
            return self.enqueue_now(group, message).then_some(SizeClass::Main);
        }
        let is_new = lines.push(&way, message);
        let is_full = lines.is_full();
        drop(lines);
        if is_new {
            self.tasks.spawn(Arc::clone(self).run_queue(way));
        }
        is_full.then_some(SizeClass::Large)
    }

    /// Commits an empty `Enqueue` behind the messages of a publisher. It changes nothing. Returns its log index.
    pub async fn flush(self: &Arc<Self>, group: GroupId, publisher: Bytes) -> Result<u64, Refused> {
        let way = (group, publisher);
        if self.lines.lock().all.contains_key(&way) {
            // A large message is not proposed yet, so wait in its queue first.
            let (done, committed) = oneshot::channel();
            let message = Message {
                enqueue: Enqueue {
                    publisher: way.1,
                    ..Enqueue::default()
                },
                since: Instant::now(),
                progress: None,
                done: Box::new(move |_| {
                    let _ = done.send(());
                }),
                disk_space: None,
            };
            self.enqueue(group, message);
            let committed = self.tasks.end.run_until_cancelled(committed).await;
            committed.and_then(Result::ok).ok_or(Refused::NotServing)?;
        }
        let empty = Command::Enqueue(Enqueue::default());
        Ok(self.proposers.session(group, empty).await?.0)
    }

    pub fn full_queue_to(&self, group: GroupId) -> Option<SizeClass> {
        let lines = self.lines.lock();
        if lines.is_full() {
            return Some(SizeClass::Large);
        }
        let is_dropping = lines.silent.contains(&group);
        drop(lines);
        (!is_dropping && self.proposers.messages(group)?.is_full()).then_some(SizeClass::Main)
    }

    /// Resolves when a queue to a session group takes messages again.
    pub async fn capacity(&self, group: GroupId, class: SizeClass) {
        match (class, self.proposers.messages(group)) {
            (SizeClass::Main, Some(proposer)) => proposer.capacity().await,
            (SizeClass::Main, None) => {}
            (SizeClass::Large, _) => drop(
                self.tasks
                    .end
                    .run_until_cancelled(self.large_capacity())
                    .await,
            ),
        }
    }

    /// Like [`Enqueuer::capacity`], but gives up if the group is silent. No timeout ends a publish at QoS 0, so a lost group would
    /// hold up all other messages of the publisher.
    pub async fn capacity_for_qos0(&self, group: GroupId, class: SizeClass) {
        let mut capacity = std::pin::pin!(self.capacity(group, class));
        while timeout(QOS0_PATIENCE, &mut capacity).await.is_err() {
            if self.proposers.is_stalled(group, BatchStream::Messages) {
                self.lines.lock().silent.insert(group);
                return;
            }
        }
    }

    /// Commits a QoS 2 publish in a session group. A large publish continues even if the future is dropped.
    pub fn store_publish(
        self: &Arc<Self>,
        group: GroupId,
        mut store_publish: StorePublish,
        progress: Arc<dyn Progress>,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        let message = store_publish.message.get_or_insert_default();
        if message.properties.len() + message.payload.len() <= PART_BYTES {
            return self
                .proposers
                .session(group, Command::StorePublish(store_publish));
        }
        let held = [&mut message.properties, &mut message.payload].map(std::mem::take);
        self.commit_in_parts(group, held, Some(progress), move |assembled| {
            store_publish.assembled = Some(assembled);
            Command::StorePublish(store_publish)
        })
    }

    /// Commits a retained message of a device topic, like [`Enqueuer::store_publish`].
    pub fn retain(
        self: &Arc<Self>,
        group: GroupId,
        mut command: DeviceRetain,
        progress: Option<Arc<dyn Progress>>,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        let message = command
            .retain
            .get_or_insert_default()
            .message
            .get_or_insert_default();
        if message.properties.len() + message.payload.len() <= PART_BYTES {
            return self
                .proposers
                .session(group, Command::DeviceRetain(command));
        }
        let held = [&mut message.properties, &mut message.payload].map(std::mem::take);
        self.commit_in_parts(group, held, progress, move |assembled| {
            command.assembled = Some(assembled);
            Command::DeviceRetain(command)
        })
    }

    /// Commits leftovers in their group. A large one must be alone in its command, and continues even if the future is dropped.
    pub fn adopt(
        self: &Arc<Self>,
        group: GroupId,
        mut command: Adopt,
        progress: Option<Arc<dyn Progress>>,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        let first = command
            .leftovers
            .first_mut()
            .and_then(|one| one.message.as_mut());
        let Some(message) =
            first.filter(|one| one.properties.len() + one.payload.len() > PART_BYTES)
        else {
            return self.proposers.session(group, Command::Adopt(command));
        };
        let held = [&mut message.properties, &mut message.payload].map(std::mem::take);
        self.commit_in_parts(group, held, progress, move |assembled| {
            command.assembled = Some(assembled);
            Command::Adopt(command)
        })
    }

    /// Sends properties and payload in parts, and then the command that names them.
    fn commit_in_parts(
        self: &Arc<Self>,
        group: GroupId,
        held: [Bytes; 2],
        progress: Option<Arc<dyn Progress>>,
        command: impl FnOnce(Assembled) -> Command + Send + 'static,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        let this = Arc::clone(self);
        detach(&self.tasks, async move {
            let progressed = || progress.iter().for_each(|progress| progress.progressed());
            let (number, _turn) = this.parting.turn(progressed).await;
            let assembled = this.assemble(group, number, held, &progressed).await?;
            this.proposers.session(group, command(assembled)).await
        })
    }

    /// Proposes the message. Returns true if the backlog for the group is full and publishers should wait.
    fn enqueue_now(&self, group: GroupId, message: Message) -> bool {
        let is_lazy = message.is_lazy();
        let Message { enqueue, done, .. } = message;
        let done = move |(_, reply): Reply| done(EnqueueReply::decode(reply).unwrap_or_default());
        let (proposer, command) = (self.proposers.messages(group), Command::Enqueue(enqueue));
        proposer.is_some_and(|proposer| {
            if is_lazy {
                proposer.propose_lazily_then(command.into_bytes(), done)
            } else {
                proposer.propose_then(command.into_bytes(), done)
            }
        })
    }

    /// Sends the messages of one queue until it is empty.
    async fn run_queue(self: Arc<Self>, way: Way) {
        while let Some(mut slow) = self.next_slow(&way) {
            let bytes = slow.bytes();
            if let Some(disk_space) = slow.disk_space.take() {
                disk_space.await;
            }
            if slow.is_large() {
                // An error means that this incarnation has ended.
                let _ = self.enqueue_in_parts(&way, slow).await;
            } else {
                slow.age();
                self.enqueue_now(way.0, slow);
            }
            self.lines.lock().forget(bytes);
            self.capacity.wake();
        }
        self.capacity.wake();
    }

    /// Takes the next slow message. Proposes the messages before it under the lock, so that nothing overtakes them.
    fn next_slow(&self, way: &Way) -> Option<Message> {
        let mut lines = self.lines.lock();
        loop {
            let mut next = lines.pop(way)?;
            if next.is_slow() {
                return Some(next);
            }
            lines.forget(next.bytes());
            next.age();
            self.enqueue_now(way.0, next);
        }
    }

    async fn enqueue_in_parts(&self, way: &Way, mut message: Message) -> Result<(), Refused> {
        let progress = message.progress.take();
        let progressed = || self.progressed(way, progress.as_ref());
        let (number, _turn) = self.parting.turn(progressed).await;
        let publication = message.enqueue.message.get_or_insert_default();
        let held = [&mut publication.properties, &mut publication.payload].map(std::mem::take);
        message.enqueue.assembled = Some(self.assemble(way.0, number, held, &progressed).await?);
        message.age();
        self.enqueue_now(way.0, message);
        Ok(())
    }

    /// Sends properties and payload of a message ahead of its command.
    async fn assemble(
        &self,
        group: GroupId,
        number: u64,
        held: [Bytes; 2],
        progressed: &(dyn Fn() + Sync),
    ) -> Result<Assembled, Refused> {
        let properties_bytes = held[0].len() as u64;
        let mut total: u64 = held.iter().map(|piece| piece.len() as u64).sum();
        for (offset, data) in split(&held, PART_BYTES) {
            let part = MessagePart {
                number,
                offset,
                data,
                total: std::mem::take(&mut total),
            };
            while !self.is_part_taken(group, part.clone()).await? {
                // The wait is finite: earlier messages complete, their nodes fail, or this incarnation ends.
                progressed();
                tokio::time::sleep(AGAIN).await;
            }
            progressed();
        }
        Ok(Assembled {
            number,
            properties_bytes,
        })
    }

    /// Proposes one part. Returns false if the group has no capacity for it yet, or if the proposal failed.
    async fn is_part_taken(&self, group: GroupId, part: MessagePart) -> Result<bool, Refused> {
        let Ok((_, reply)) = self.proposers.session(group, Command::Part(part)).await else {
            return Ok(false);
        };
        let reply = MessagePartReply::decode(reply).map_err(|_| Refused::NotServing)?;
        match reply.result() {
            Answer::Taken => Ok(true),
            Answer::Full => Ok(false),
            Answer::Lost => Err(Refused::NotServing),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_cluster_steps::proposer::Refusal;
    use flotte_cluster_types::id::NodeRef;
    use flotte_proto::{Batch, BatchReply, Replies, batch_reply};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::proposer::{Budget, Gatherer, Proposer, Route};

    struct AtOnce;

    impl Route for AtOnce {
        fn send(&self, batch: Batch) -> BoxFuture<'static, Option<BatchReply>> {
            let replies = vec![Bytes::new(); batch.commands.len()];
            let result = Some(batch_reply::Result::Replies(Replies { replies }));
            Box::pin(async { Some(BatchReply { index: 1, result }) })
        }
        fn ended(&self, _: Option<Refusal>) {}
    }

    impl Progress for AtOnce {
        fn progressed(&self) {}
    }

    #[tokio::test(start_paused = true)]
    async fn under_load_no_message_waits_for_a_timer() {
        let (end, group, stream) = (CancellationToken::new(), GroupId(1), BatchStream::Messages);
        let (me, gatherer, mut proposers) = (
            NodeRef::new(1, 1),
            Gatherer::start(&end),
            Proposers::default(),
        );
        let proposer = Proposer::start(
            me,
            stream,
            Budget::default(),
            gatherer,
            Arc::new(AtOnce),
            end.clone(),
        );
        proposers.insert(group, stream, proposer);
        let enqueuer = Arc::new(Enqueuer::new(Arc::new(proposers), Tasks::new(end)));
        let has_waited = async |progress: Option<Arc<dyn Progress>>| {
            let (began, (done, committed)) = (tokio::time::Instant::now(), oneshot::channel());
            let message = Message {
                enqueue: Enqueue::default(),
                since: Instant::now(),
                progress,
                done: Box::new(|reply| _ = done.send(reply)),
                disk_space: None,
            };
            enqueuer.enqueue(group, message);
            committed.await.unwrap();
            !began.elapsed().is_zero()
        };
        for _ in 0..200 {
            assert!(!has_waited(Some(Arc::new(AtOnce))).await);
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert!(!has_waited(None).await);
    }
}

//! Messages on their way to the session groups. A small one is a command of its own. A large one goes ahead of its command in parts, and
//! what its publisher sends to the same group behind it waits here for it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_proto::message_part_reply::Result as Answer;
use flotte_proto::session_command::Command;
use flotte_proto::{Assembled, Enqueue, EnqueueReply, MessagePart, MessagePartReply, Post};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Notify;

use super::life::Life;
use super::parting::Parting;
use crate::assemblies::{PART_BYTES, cut};
use crate::handle::{Progress, Refused};
use crate::id::GroupId;
use crate::link::Lane;
use crate::proposer::Reply;

/// What may wait before publishers of large messages are held back: messages, and their bytes.
const WAITING_MAX: (usize, usize) = (1 << 16, 256 << 20);
/// A message for which a group has no room begins again after this.
const AGAIN: Duration = Duration::from_millis(100);

/// A message for the sessions of a group.
pub(crate) struct Message {
    pub enqueue: Enqueue,
    pub since: Instant,
    /// Hears that parts go on.
    pub progress: Option<Arc<dyn Progress>>,
    /// Called once a majority of the group has it on stable storage; never, if this start of the node ends before.
    pub done: Box<dyn FnOnce(EnqueueReply) + Send>,
}

impl Message {
    fn bytes(&self) -> usize {
        let message = self.enqueue.message.as_ref();
        message.map_or(0, |message| {
            message.properties.len() + message.payload.len()
        })
    }

    fn is_large(&self) -> bool {
        self.bytes() > PART_BYTES
    }

    /// What waits must not hold the buffer that it was read into.
    fn compact(&mut self) {
        let is_large = self.is_large();
        if let Some(message) = self.enqueue.message.as_mut().filter(|_| !is_large) {
            message.topic = Bytes::copy_from_slice(&message.topic);
            message.payload = Bytes::copy_from_slice(&message.payload);
        }
    }

    /// Its life passes while it waits.
    fn age(&mut self) {
        let message = self.enqueue.message.as_mut();
        if let Some(left) = message.and_then(|message| message.expiry_ms.as_mut()) {
            let waited = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
            *left = left.saturating_sub(waited).max(1);
        }
    }
}

/// A publisher, and the group to which a large message of it goes.
type Way = (GroupId, Bytes);

/// Large messages of one start of this node, and what waits behind them.
pub(crate) struct Enqueuing {
    parting: Parting,
    lines: Mutex<Lines>,
    /// The lines are not full any more.
    room: Notify,
}

#[derive(Default)]
struct Lines {
    /// There is a line for each way as long as a large message goes there.
    all: BTreeMap<Way, VecDeque<Message>>,
    /// Of all messages that wait or go in parts.
    messages: usize,
    bytes: usize,
}

impl Lines {
    /// Says whether the line is new.
    fn push(&mut self, way: &Way, mut message: Message) -> bool {
        message.compact();
        self.messages += 1;
        self.bytes += message.bytes();
        let is_new = !self.all.contains_key(way);
        self.all.entry(way.clone()).or_default().push_back(message);
        is_new
    }

    /// The next message of a line, which ends where there is none.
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

impl Enqueuing {
    /// Has none. Within the cluster's runtime.
    pub fn new() -> Enqueuing {
        Enqueuing {
            parting: Parting::new(),
            lines: Mutex::default(),
            room: Notify::new(),
        }
    }

    async fn room(&self) {
        loop {
            let changed = self.room.notified();
            if !self.lines.lock().is_full() {
                return;
            }
            changed.await;
        }
    }

    /// Tells the publisher of a large message that it goes on; and that of the last one behind it, whose connection may be another.
    fn progressed(&self, way: &Way, progress: Option<&Arc<dyn Progress>>) {
        let lines = self.lines.lock();
        let last = lines.all.get(way).and_then(VecDeque::back);
        let last = last.and_then(|message| message.progress.clone());
        drop(lines);
        let both = progress.into_iter().chain(&last);
        both.for_each(|progress| progress.progressed());
    }
}

impl Life {
    /// Has a session group take a message. Those of one publisher keep their order. Returns the lane that takes no more for now.
    pub(crate) fn enqueue(self: &Arc<Self>, group: GroupId, message: Message) -> Option<Lane> {
        let mut lines = self.enqueuing.lines.lock();
        let is_large = message.is_large();
        if !is_large && lines.all.is_empty() {
            drop(lines);
            return self.enqueue_now(group, message).then_some(Lane::Main);
        }
        let way = (group, message.enqueue.publisher.clone());
        if !is_large && !lines.all.contains_key(&way) {
            drop(lines);
            return self.enqueue_now(group, message).then_some(Lane::Main);
        }
        let is_new = lines.push(&way, message);
        let is_full = lines.is_full();
        drop(lines);
        if is_new {
            let (life, shutdown) = (Arc::clone(self), self.shutdown.clone());
            let line = async move { shutdown.run_until_cancelled(life.run_line(way)).await };
            self.enqueuing.parting.runtime.spawn(line);
        }
        is_full.then_some(Lane::Large)
    }

    /// Resolves when a lane to a session group takes messages again.
    pub(crate) async fn enqueue_room(&self, group: GroupId, lane: Lane) {
        match lane {
            Lane::Main => self.message_room(group).await,
            Lane::Large => {
                let room = self.enqueuing.room();
                self.shutdown.run_until_cancelled(room).await;
            }
        }
    }

    /// Has a session group keep a QoS 2 publish. One that is large goes on when nobody waits for it any more.
    pub(crate) fn post(
        self: &Arc<Self>,
        group: GroupId,
        mut post: Post,
        progress: Arc<dyn Progress>,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        let message = post.message.get_or_insert_default();
        if message.properties.len() + message.payload.len() <= PART_BYTES {
            return self.propose_payload(group, Command::Post(post));
        }
        let held = [&mut message.properties, &mut message.payload].map(std::mem::take);
        let (life, shutdown) = (Arc::clone(self), self.shutdown.clone());
        let going = async move {
            let progressed = || progress.progressed();
            let _turn = life.enqueuing.parting.turn(&progressed).await?;
            post.assembled = Some(life.assemble(group, held, &progressed).await?);
            life.propose_payload(group, Command::Post(post)).await
        };
        let going = async move { shutdown.run_until_cancelled(going).await };
        let going = self.enqueuing.parting.runtime.spawn(going);
        Box::pin(async move {
            going
                .await
                .ok()
                .flatten()
                .unwrap_or(Err(Refused::NotServing))
        })
    }

    /// Says whether so much is proposed to the group that its publishers should wait.
    fn enqueue_now(&self, group: GroupId, message: Message) -> bool {
        let Message { enqueue, done, .. } = message;
        self.propose_message(group, Command::Enqueue(enqueue), move |reply| {
            done(EnqueueReply::decode(reply).unwrap_or_default());
        })
    }

    /// Sends what is in a line, until there is nothing.
    async fn run_line(self: Arc<Self>, way: Way) {
        while let Some(large) = self.next_large(&way) {
            let bytes = large.bytes();
            // Else this start of the node is over.
            let _ = self.enqueue_in_parts(&way, large).await;
            self.enqueuing.lines.lock().forget(bytes);
            self.enqueuing.room.notify_waiters();
        }
        self.enqueuing.room.notify_waiters();
    }

    /// The next large message of a line. Those before it go at once; under the lock, so that none overtakes them.
    fn next_large(&self, way: &Way) -> Option<Message> {
        let mut lines = self.enqueuing.lines.lock();
        loop {
            let mut next = lines.pop(way)?;
            if next.is_large() {
                return Some(next);
            }
            lines.forget(next.bytes());
            next.age();
            self.enqueue_now(way.0, next);
        }
    }

    async fn enqueue_in_parts(&self, way: &Way, mut message: Message) -> Result<(), Refused> {
        let progress = message.progress.take();
        let progressed = || self.enqueuing.progressed(way, progress.as_ref());
        let _turn = self.enqueuing.parting.turn(&progressed).await?;
        let publication = message.enqueue.message.get_or_insert_default();
        let held = [&mut publication.properties, &mut publication.payload].map(std::mem::take);
        message.enqueue.assembled = Some(self.assemble(way.0, held, &progressed).await?);
        message.age();
        self.enqueue_now(way.0, message);
        Ok(())
    }

    /// Sends properties and payload of a message ahead of its command.
    async fn assemble(
        &self,
        group: GroupId,
        held: [Bytes; 2],
        progressed: &(dyn Fn() + Sync),
    ) -> Result<Assembled, Refused> {
        let number = self.enqueuing.parting.next_number();
        let properties_bytes = held[0].len() as u64;
        let mut total: u64 = held.iter().map(|piece| piece.len() as u64).sum();
        let mut offset = 0;
        for data in held.into_iter().flat_map(cut) {
            let bytes = data.len() as u64;
            let part = MessagePart {
                number,
                offset,
                data,
                total: std::mem::take(&mut total),
            };
            while !self.is_part_taken(group, part.clone()).await? {
                // Those before it go on, or their nodes are gone; or this start of the node ends.
                progressed();
                tokio::time::sleep(AGAIN).await;
            }
            offset += bytes;
            progressed();
        }
        Ok(Assembled {
            number,
            properties_bytes,
        })
    }

    /// False = neither the group nor its proposer has room for it yet.
    async fn is_part_taken(&self, group: GroupId, part: MessagePart) -> Result<bool, Refused> {
        let Ok((_, reply)) = self.propose_payload(group, Command::Part(part)).await else {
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

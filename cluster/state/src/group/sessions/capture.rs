//! Copies of queues for a backup, and their records. A copy shares the messages with the state. Payloads are read only when their
//! records are made.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::{io, iter};

use bytes::Bytes;
use flotte_cluster_sink_catalog::LaneId;
use flotte_proto::backup_record::Record;
use flotte_proto::{
    BackupCopy, BackupJob, BackupQueueSize, BackupQueued, BackupSession, BackupShare,
    BackupSubscription, JobSource, ShareLane,
};
use foldhash::fast::RandomState;

use super::queue::{Queue, QueueEntry, Segment, Stage};
use super::watch::{Notes, Watch};
use super::{SessionNo, Sessions, Slots, Stored};
use crate::backup::message::{Records, lists, split};
use crate::cow_deque::CowDeque;
use crate::group::clients::{Client, ClientMap};

/// The clients and sessions of a group at one moment. It shares them with the state.
#[derive(Debug)]
pub struct FrozenSessions {
    clients: ClientMap,
    sessions: Slots,
    /// What the watch had noted at that moment: see [`Notes::begun`].
    begun: BTreeMap<(Arc<[u8]>, u16), bool>,
}

/// A point-in-time copy of a session or of a shared subscription.
#[derive(Debug)]
pub struct Captured {
    head: Head,
    tail: Tail,
}

#[derive(Debug)]
enum Head {
    Session(BackupSession),
    Share(BackupShare),
}

/// The copies of one queue that have no record yet.
#[derive(Debug)]
struct Tail {
    name: Bytes,
    is_shared: bool,
    /// A connection is sending the queue, so nobody knows which of the `sent` copies it has sent.
    is_connected: bool,
    copies: CowDeque<QueueEntry>,
    /// What follows `copies`. One chunk at a time is read.
    later: VecDeque<Segment>,
    /// This many copies at the front may have been sent.
    sent: usize,
}

impl Sessions {
    pub(in crate::group) fn watch(&mut self, last_outbox_key: u64) -> Watch {
        let begun = self.all.busy().flat_map(|(_, session)| {
            let ids = session.begun.iter();
            ids.map(|id| ((Arc::clone(&session.client), *id), session.is_connected))
        });
        let watch = self.watches.add(Notes {
            begun: begun.collect(),
            last_outbox_key,
            ..Notes::default()
        });
        self.note_moves();
        watch
    }

    /// Lets the watches note the moves that are new to them.
    pub(in crate::group) fn note_moves(&mut self) {
        self.watches.update(|notes| self.shares.note_moves(notes));
    }

    pub(in crate::group) fn note_job_came_back(&mut self) {
        self.watches.update(|notes| notes.job_came_back = true);
    }

    /// Returns a point-in-time copy of the sessions of these clients.
    pub(in crate::group) fn capture(&self, clients: ClientMap, watch: &Watch) -> FrozenSessions {
        FrozenSessions {
            clients,
            sessions: self.freeze(),
            begun: watch.notes().begun.clone(),
        }
    }
}

impl FrozenSessions {
    /// Copies the sessions that outlive their connections. Takes linear time, so call it without the lock of the state.
    pub fn capture(self) -> Vec<Captured> {
        self.capture_all(self.clients.iter().filter(|(id, _)| !LaneId::is_dead(id)))
    }

    /// Copies the dead letters of sinks. Freeze them after the sessions of all groups, so that a message on its way there is not missed.
    pub fn capture_dead_letters(self) -> Vec<Captured> {
        self.capture_all(self.clients.iter().filter(|(id, _)| LaneId::is_dead(id)))
    }

    fn capture_all<'a>(
        &self,
        clients: impl Iterator<Item = (&'a Box<[u8]>, &'a Arc<Client>)>,
    ) -> Vec<Captured> {
        let durable = clients.filter(|(_, client)| client.expiry_s > 0);
        let captured = durable.filter_map(|(id, client)| {
            let head = BackupSession {
                client: Bytes::copy_from_slice(id),
                user: client.user.as_deref().map(Into::into),
                expiry_s: client.expiry_s,
                offline_since_ms: client.offline_since_ms,
                topic_ids: client.topic_ids(),
                ..BackupSession::default()
            };
            self.capture_one(client.session?, head)
        });
        captured.collect()
    }

    /// Copies a session as if its connection had just been lost. `head` holds what the client's record knows.
    fn capture_one(&self, number: SessionNo, head: BackupSession) -> Option<Captured> {
        let session = self.sessions.get(number.0)?;
        let queue = &session.queue;
        let subscriptions = session.subscriptions().into_iter();
        let subscriptions = subscriptions.map(|one| BackupSubscription {
            filter: one.filter,
            options: one.options,
            id: one.id,
            replay_after: one.replay.map(|replay| replay.after),
        });
        // A publish that began after the watch may be missing in groups that were copied earlier. Its client must be able to
        // repeat it.
        let is_noted = |id: &&u16| {
            let publish = (Arc::clone(&session.client), **id);
            self.begun.contains_key(&publish)
        };
        let begun = session.begun.iter().filter(is_noted);
        let sent_end = match session.is_connected {
            true => {
                (queue.window_end(&session.limits).min(queue.head_end())).max(queue.fixed_end())
            }
            false => queue.sent_end(),
        };
        let tail = Tail {
            name: head.client.clone(),
            is_shared: false,
            is_connected: session.is_connected,
            copies: queue.copies().clone(),
            later: queue.segments().cloned().collect(),
            sent: sent_end.saturating_sub(queue.first()) as usize,
        };
        let head = Head::Session(BackupSession {
            subscriptions: subscriptions.collect(),
            first: queue.first(),
            begun: begun.map(|id| u32::from(*id)).collect(),
            ..head
        });
        Some(Captured { head, tail })
    }
}

impl Captured {
    /// Tells whether this is an added lane. Its messages must follow those of its home group.
    pub fn is_added_lane(&self) -> bool {
        let is_added = |lane: ShareLane| lane.added && !lane.home;
        matches!(&self.head, Head::Share(share) if share.lane.is_some_and(is_added))
    }

    /// `copies` replace the head of the queue.
    pub(super) fn of_share(
        share: BackupShare,
        numbered: Vec<(u64, &QueueEntry)>,
        queue: &Queue,
    ) -> Self {
        let parked = queue
            .parked()
            .iter()
            .map(|one| Segment::new(Arc::clone(&one.chunk)));
        let (mut copies, mut later) = (
            CowDeque::default(),
            VecDeque::from_iter(parked.chain(queue.segments().cloned())),
        );
        for (sequence, copy) in numbered {
            let before = queue.parked_before(sequence).checked_sub(1);
            before
                .map_or(&mut copies, |place| &mut later[place].run)
                .push_back(QueueEntry {
                    is_assigned: false,
                    ..copy.clone()
                });
        }
        let tail = Tail {
            name: share.share.clone(),
            is_shared: true,
            is_connected: false,
            copies,
            later,
            sent: 0,
        };
        let head = Head::Share(share);
        Self { head, tail }
    }
}

/// The records of a group: its sessions and shared subscriptions, then their messages. Takes time linear in the copies.
pub fn records_of(captured: Vec<Captured>) -> Records {
    let (mut heads, mut tails) = (Vec::new(), Vec::new());
    for Captured { head, mut tail } in captured {
        // The sequence numbers up to the last acknowledged copy must not change.
        let behind = tail.copies.iter().rev();
        let behind = behind.take_while(|copy| copy.message.is_some()).count();
        tail.sent = tail.sent.max(tail.copies.len() - behind);
        heads.push((head, tail.size()));
        tails.push(tail);
    }
    let heads = heads
        .into_iter()
        .flat_map(|(head, size)| head.records(size));
    Box::new(heads.map(Ok).chain(Merge::new(tails).flatten()))
}

impl Head {
    fn records(self, size: BackupQueueSize) -> Vec<Record> {
        match self {
            Head::Session(mut session) => {
                let all = lists(std::mem::take(&mut session.subscriptions));
                let more = BackupSession {
                    client: session.client.clone(),
                    continued: true,
                    ..BackupSession::default()
                };
                session.size = Some(size);
                let heads = iter::once(session).chain(iter::repeat(more));
                let records = iter::zip(heads, all).map(|(head, subscriptions)| BackupSession {
                    subscriptions,
                    ..head
                });
                records.map(Record::Session).collect()
            }
            Head::Share(mut share) => {
                let all = lists(std::mem::take(&mut share.members)).into_iter();
                let records = all.enumerate().map(|(at, members)| BackupShare {
                    continued: share.continued || at > 0,
                    members,
                    size: Some(size),
                    ..share.clone()
                });
                records.map(Record::Share).collect()
            }
        }
    }
}

impl Tail {
    fn size(&self) -> BackupQueueSize {
        let undone = self.resident().filter(|copy| copy.stage != Stage::Done);
        let bytes = self
            .resident()
            .flat_map(|copy| &copy.message)
            .map(|message| message.held_bytes());
        let chunks = || self.later.iter().map(|segment| &segment.chunk.summary);
        BackupQueueSize {
            messages: undone.count() as u64 + chunks().map(|chunk| chunk.copies).sum::<u64>(),
            bytes: bytes.chain(chunks().map(|chunk| chunk.bytes)).sum(),
        }
    }

    fn resident(&self) -> impl Iterator<Item = &QueueEntry> {
        self.copies
            .iter()
            .chain(self.later.iter().flat_map(|segment| segment.run.iter()))
    }

    /// Reads the next chunk if no copy is left before it.
    fn load(&mut self) -> io::Result<()> {
        if self.copies.is_empty()
            && let Some(Segment { chunk, mut run, .. }) = self.later.pop_front()
        {
            self.copies = chunk.read()?.chain(run.split_off(0)).collect();
        }
        Ok(())
    }

    fn pop(&mut self) -> Option<BackupCopy> {
        let (copy, sent) = (self.copies.pop_front()?, self.sent > 0);
        self.sent -= usize::from(sent);
        let is_unsent = |job: &&JobSource| job.unheard.is_empty() && !(sent && self.is_connected);
        let job = copy.job().filter(is_unsent).map(|job| BackupJob {
            share: job.share.clone(),
            retain: job.retain,
            group: 0,
        });
        Some(BackupCopy {
            queue: self.name.clone(),
            shared: self.is_shared,
            qos: copy.qos.into(),
            retain: copy.retain,
            subscription_ids: copy.ids().to_vec(),
            sent,
            done: copy.stage == Stage::Done,
            group: 0,
            job: job.map(Box::new),
        })
    }
}

/// Merges queues, so that a message is written once with all its copies, and each queue keeps its order. A message is due when it
/// is at the front of all its queues. Some message always is: all queues hold their messages in the order of the log.
struct Merge {
    tails: Vec<Tail>,
    /// The tails whose front has not been looked at.
    unseen: VecDeque<usize>,
    /// For each message in several tails, by its address: their number, and those that have it at their front.
    shared: HashMap<usize, (usize, Vec<usize>), RandomState>,
}

impl Merge {
    fn new(tails: Vec<Tail>) -> Self {
        let mut shared: HashMap<_, (usize, Vec<_>), _> = HashMap::default();
        let copies = tails.iter().flat_map(|tail| tail.resident());
        for message in copies.flat_map(|copy| &copy.message) {
            shared.entry(address(message)).or_default().0 += 1;
        }
        shared.retain(|_, (holders, _)| *holders > 1);
        shared.shrink_to_fit();
        Self {
            unseen: (0..tails.len()).collect(),
            tails,
            shared,
        }
    }

    /// Returns the tails that hold the message at the front of tail `at`, if the message is due.
    fn holders(&mut self, at: usize, message: Option<&Arc<Stored>>) -> Option<Vec<usize>> {
        let key = message.map_or(0, address);
        let Some((holders, arrived)) = self.shared.get_mut(&key) else {
            return Some(vec![at]);
        };
        arrived.push(at);
        let is_due = arrived.len() == *holders;
        is_due.then(|| Some(self.shared.remove(&key)?.1))?
    }
}

impl Iterator for Merge {
    type Item = Records;

    fn next(&mut self) -> Option<Records> {
        while let Some(at) = self.unseen.pop_front() {
            if let Err(error) = self.tails[at].load() {
                return Some(Box::new(iter::once(Err(error))));
            }
            let Some(front) = self.tails[at].copies.front() else {
                continue;
            };
            let message = front.message.clone();
            let Some(holders) = self.holders(at, message.as_ref()) else {
                continue;
            };
            let copies = lists(holders.iter().filter_map(|at| self.tails[*at].pop()));
            // These tails go on first. Otherwise all tails would hold a chunk in memory at the same time.
            holders
                .into_iter()
                .rev()
                .for_each(|at| self.unseen.push_front(at));
            let records = move |copies| queued(message.clone(), copies);
            return Some(Box::new(copies.into_iter().flat_map(records)));
        }
        let stuck = self.shared.drain().next();
        let error = || io::Error::other("two queues hold their messages in different orders");
        stuck.map(|_| Box::new(iter::once(Err(error()))) as Records)
    }
}

fn queued(stored: Option<Arc<Stored>>, copies: Vec<BackupCopy>) -> Records {
    let wrap = |message| Record::Queued(BackupQueued { message, copies });
    let Some(stored) = stored else {
        return Box::new(iter::once(Ok(wrap(None))));
    };
    let (head, payload_bytes) = stored.backup_head();
    let read = move |range| stored.payload_part(range);
    split(head, payload_bytes, read, |message| wrap(Some(message)))
}

fn address(message: &Arc<Stored>) -> usize {
    Arc::as_ptr(message) as usize
}

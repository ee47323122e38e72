//! Builds sessions and queues from the records of a backup. The limits of a queue apply only to later messages.

use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{
    BackupCopy, BackupMessage, BackupQueued, BackupSession, BackupSubscription, JobSource,
    Overflow, Publication, QueueLimits, RestoreReply, Subscription,
};

use super::queue::{Queue, QueueEntry, Stage};
use super::{Counts, PayloadFiles, Session, SessionNo, Sessions, Stored, Sums, parse};
use crate::backup::gate::QUEUED_INDEX;

pub(super) const UNLIMITED: QueueLimits = QueueLimits {
    messages: u32::MAX,
    bytes: u64::MAX,
    overflow: Overflow::Refuse as i32,
    qos0: false,
    window: 0,
    unreceived_max: 0,
    skips_settled: false,
    device_patterns: 0,
};

impl Sessions {
    /// The number of sessions and shared subscriptions.
    pub(in crate::group) fn queue_count(&self) -> usize {
        self.len() + self.shares.len()
    }

    /// Creates the session of an offline client, still without subscriptions and copies.
    pub(in crate::group) fn load(
        &mut self,
        session: &BackupSession,
        epoch: u64,
        limits: QueueLimits,
    ) -> SessionNo {
        self.insert(Session {
            client: (*session.client).into(),
            since: epoch,
            subscriptions: Default::default(),
            replays: Default::default(),
            queue: Queue::restored(session.first, session.first, u64::MAX),
            // A lane drops nothing until its pump brings the limits of the sink.
            limits: if LaneId::fits(&session.client) {
                UNLIMITED
            } else {
                limits
            },
            is_connected: false,
            begun: session.begun.iter().map(|id| *id as u16).collect(),
            refusals: Vec::new(),
        })
    }

    pub(in crate::group) fn load_subscription(
        &mut self,
        number: SessionNo,
        one: &BackupSubscription,
        index: u64,
    ) {
        // The filter was validated with the command.
        let (Ok(filter), Ok(text)) = (parse(one.filter.clone()), str::from_utf8(&one.filter))
        else {
            return;
        };
        let subscription = Subscription {
            filter: one.filter.clone(),
            options: one.options,
            id: one.id,
            ..Subscription::default()
        };
        self.subscribe(number, &filter, &subscription, index);
        if let (Some(after), Some(session)) = (&one.replay_after, self.get_mut(number)) {
            session.replays.begin(text, index, after);
        }
    }

    /// Appends a copy to each queue that the record names.
    pub(in crate::group) fn load_copies(
        &mut self,
        queued: BackupQueued,
        session_of: impl Fn(&[u8]) -> Option<SessionNo>,
        now_ms: u64,
    ) -> RestoreReply {
        let mut reply = RestoreReply::default();
        let files = match queued.copies.first().is_some_and(|copy| copy.shared) {
            true => self.shares.files_mut(),
            false => &mut self.files,
        };
        let message = queued
            .message
            .map(|one| stored(one, self.level, now_ms, files));
        let is_expired = message.as_ref().is_some_and(|one| one.is_expired(now_ms));
        for copy in &queued.copies {
            // A copy that may have been sent keeps its sequence number.
            if is_expired && !copy.sent {
                reply.expired += 1;
                continue;
            }
            let entry = entry_of(copy, message.as_ref(), self.level);
            if entry.job().is_some() && session_of(&copy.queue).is_none() {
                // The session of the job's consumer was left out.
                self.counts.accepted += 1;
                self.send_back(entry);
                continue;
            }
            let counts = &mut self.counts;
            let append = |queue: &mut Queue| append(queue, copy, entry, counts);
            let is_known = match copy.shared {
                true => self.shares.change_queue(&copy.queue, append),
                false => {
                    let slot =
                        session_of(&copy.queue).and_then(|n| Some((n, self.all.get_mut(n.0)?)));
                    slot.is_some_and(|(number, session)| {
                        self.sums.subtract(Sums::of(session));
                        append(&mut session.queue);
                        self.sums.add(Sums::of(session));
                        self.paging.note(number.0, session);
                        true
                    })
                }
            };
            reply.displaced += u32::from(!is_known && !copy.done);
        }
        reply
    }
}

fn stored(
    message: BackupMessage,
    level: FeatureLevel,
    now_ms: u64,
    files: &mut PayloadFiles,
) -> Arc<Stored> {
    let has_flags = level >= FeatureLevel::ORDERED_MESSAGES;
    let publication = Publication {
        topic: message.topic,
        qos: message.qos,
        retain: message.retain,
        properties: message.properties,
        payload: message.payload,
        expiry_ms: None,
        retain_index: QUEUED_INDEX * u64::from(message.was_retained),
        trace: None,
        origin: None,
        slot: message.slot * u32::from(has_flags),
        ordered: message.ordered && has_flags,
    };
    let since_ms = message.since_ms.min(now_ms);
    let stored = Stored::expiring(&publication, message.expires_at_ms, since_ms, files);
    Arc::new(stored.broadcast_if(message.is_broadcast && level >= FeatureLevel::PACKS))
}

fn entry_of(record: &BackupCopy, message: Option<&Arc<Stored>>, level: FeatureLevel) -> QueueEntry {
    let knows_jobs = level >= FeatureLevel::UNSENT_JOBS && message.is_some();
    let job = record.job.as_ref().filter(|_| knows_jobs);
    let source = job.map(|job| JobSource {
        // Copy the bytes, because a slice would keep the whole log entry in memory.
        share: Bytes::copy_from_slice(&job.share),
        group: job.group,
        retain: job.retain,
        ..JobSource::default()
    });
    QueueEntry {
        message: message.cloned(),
        qos: record.qos as u8,
        retain: record.retain,
        stage: Stage::Waiting,
        is_assigned: job.is_some(),
        ..QueueEntry::with_ids(&record.subscription_ids).with_source(source)
    }
}

fn append(queue: &mut Queue, record: &BackupCopy, mut copy: QueueEntry, counts: &mut Counts) {
    let (last, is_sent) = (queue.last(), record.sent || copy.message.is_none());
    match (&copy.message, last.map(|last| &last.message)) {
        // A queue holds a message once.
        (Some(new), Some(Some(last))) if Arc::ptr_eq(new, last) => return,
        (Some(_), _) => drop(queue.push(copy, &UNLIMITED, false, FeatureLevel::FIRST, 0, counts)),
        // A queue never begins with a settled copy.
        (None, _) if record.done && queue.len() == 0 => return,
        (None, _) => {
            copy.stage = match record.done {
                true => Stage::Done,
                false => Stage::Received,
            };
            counts.accepted += u64::from(!record.done);
            queue.append(copy, counts);
        }
    }
    if is_sent {
        queue.note_last_sent();
    }
}

//! Matches a message against the sessions of a group and adds it to their queues.

use std::sync::Arc;

use flotte_cluster_process::task::step_over;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{
    DeviceOwner, JobSource, Overflow, Publication, QueueLimits, ReplayStep, Replayed,
};
use smallvec::SmallVec;

use super::ceiling::Ceiling;
use super::counts::Dropped;
use super::queue::{HOLDERS_MAX, QueueEntry, Stage, is_broadcast, needs_mark};
use super::{PayloadFiles, Session, SessionNo, Sessions, Stored, Sums};

/// The recipients of a message.
#[derive(Debug, Clone, Copy)]
pub enum To<'a> {
    /// All subscribers of the topic. The publisher's own subscriptions are skipped if they set No Local.
    Subscribers {
        publisher: &'a [u8],
        /// As in `Enqueue`.
        owner: Option<DeviceOwner>,
    },
    /// One session, with these subscription identifiers.
    One(SessionNo, &'a [u32]),
    /// The same for a message that a shared queue has assigned.
    Member(SessionNo, &'a [u32], Option<&'a JobSource>),
}

/// The result of enqueuing a message.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Enqueued {
    /// At least one session matched.
    pub is_matched: bool,
    /// A full session rejected the message, and the publisher must be notified.
    pub is_refused: bool,
    /// Connected clients that now have a new message.
    pub updates: Vec<Arc<[u8]>>,
}

/// A session with one or more subscriptions that match a topic.
struct Match {
    session: u32,
    qos: u8,
    retain_as_published: bool,
    queues_qos0: bool,
    ids: SmallVec<[u32; 1]>,
}

impl Sessions {
    /// Queues a replayed retained message and returns its sequence number plus one. Returns `None` if an earlier step is missing,
    /// there is no capacity, or the message could follow a newer message of its topic. The client's node then retries.
    pub fn replay(
        &mut self,
        number: SessionNo,
        step: &ReplayStep,
        ids: &[u32],
        message: &Publication,
        now_ms: u64,
    ) -> Option<(u64, Enqueued)> {
        let session = self.get(number)?;
        let bytes = Stored::bytes_of(message);
        let limits = self
            .ceiling(now_ms)
            .narrow(session.limits, &session.queue, bytes, || {
                session.is_connected
            });
        let has_capacity = session.queue.has_capacity(bytes, &limits);
        if !has_capacity || !session.replays.stands_at(step) {
            return None;
        }
        if session.queue.may_update(&message.topic, step.seen_end) {
            return None;
        }
        let enqueued = self.enqueue(message, To::One(number, ids), now_ms);
        let session = self.get_mut(number)?;
        session.replays.handle(&Replayed {
            filter: step.filter.clone(),
            since: step.since,
            upto: Some(message.topic.clone()),
        });
        Some((session.queue.end(), enqueued))
    }

    /// Tells whether the replay that this step belongs to is still going on.
    pub fn is_replaying(&self, number: SessionNo, step: &ReplayStep) -> bool {
        let session = self.get(number);
        session.is_some_and(|session| session.replays.position(step).is_some())
    }

    /// Records that a client has acknowledged replayed retained messages.
    pub fn handle_replayed(&mut self, number: SessionNo, replayed: &[Replayed]) {
        if let Some(session) = self.get_mut(number) {
            replayed.iter().for_each(|one| session.replays.handle(one));
        }
    }

    /// Adds a message to the queues of its recipients.
    pub fn enqueue(&mut self, message: &Publication, to: To<'_>, now_ms: u64) -> Enqueued {
        let mut result = Enqueued::default();
        // Compute the ceiling once for all copies. Replicas visit the sessions in different orders, so one copy must not change
        // the ceiling for the next.
        let mut ceiling = self.ceiling(now_ms);
        // All queues share one stored message.
        let (mut stored, rule) = (None, self.paging.rule);
        let mut stored = |files: &mut PayloadFiles, behind| {
            let stored = stored.get_or_insert_with(|| {
                let stored = Stored::with_files(message, now_ms, files);
                let is_marked = needs_mark(&stored, behind, rule);
                Arc::new(stored.broadcast_if(is_marked))
            });
            Some(Arc::clone(stored))
        };
        match to {
            To::One(number, ids) | To::Member(number, ids, _) => {
                let source = match to {
                    To::Member(.., source) if self.level >= FeatureLevel::UNSENT_JOBS => source,
                    _ => None,
                };
                let copy = QueueEntry {
                    message: stored(&mut self.files, 0),
                    qos: message.qos.min(2) as u8,
                    retain: message.retain,
                    stage: Stage::Waiting,
                    is_assigned: matches!(to, To::Member(..))
                        && self.level >= FeatureLevel::FLOWING_QUEUES,
                    ..QueueEntry::with_ids(ids).with_source(source.cloned())
                };
                result.is_matched = true;
                self.push(number.0, copy, ceiling, now_ms, &mut result);
            }
            To::Subscribers { publisher, owner } => {
                let topic = std::str::from_utf8(&message.topic).unwrap_or_default();
                let matches = self.matches(topic, publisher);
                ceiling = ceiling.for_holders(matches.len());
                step_over(matches.len(), || {
                    let behind = self.count_behind(&matches);
                    for matched in matches {
                        if self.level < FeatureLevel::EQUAL_CEILING {
                            ceiling = self.ceiling(now_ms);
                        }
                        result.is_matched = true;
                        let qos = matched.qos.min(message.qos.min(2) as u8);
                        if qos == 0
                            && !matched.queues_qos0
                            && !self.passes_qos0(&matched, owner, message, ceiling)
                        {
                            continue;
                        }
                        let copy = QueueEntry {
                            message: stored(&mut self.files, behind),
                            qos,
                            // [MQTT-3.3.1-12], [MQTT-3.3.1-13]
                            retain: message.retain && matched.retain_as_published,
                            stage: Stage::Waiting,
                            is_assigned: false,
                            ..QueueEntry::with_ids(&matched.ids)
                        };
                        self.push(matched.session, copy, ceiling, now_ms, &mut result);
                    }
                });
            }
        }
        result
    }

    /// Counts the matched sessions that will hold a message for long. That decides whether it is marked as a broadcast, so the
    /// count stops as soon as the answer is certain.
    fn count_behind(&self, matches: &[Match]) -> u64 {
        if self.level < FeatureLevel::PACKS || !is_broadcast(matches.len() as u64) {
            return 0;
        }
        let sessions = matches.iter().filter_map(|one| self.all.get(one.session));
        let behind = sessions.filter(|one| one.has_backlog());
        behind.take(HOLDERS_MAX as usize + 1).count() as u64
    }

    /// Tells whether a connected session gets a QoS 0 copy from its queue, and has room. That holds for the `owner` of a device
    /// topic, and for an ordered message. Other QoS 0 goes directly to the client's node.
    fn passes_qos0(
        &mut self,
        matched: &Match,
        owner: Option<DeviceOwner>,
        message: &Publication,
        ceiling: Ceiling,
    ) -> bool {
        let is_served = |one: &&Session| {
            let is_owner = |owner: DeviceOwner| {
                let mut levels = message.topic.split(|byte| *byte == b'/');
                owner.pattern < one.limits.device_patterns
                    && levels.nth(owner.level as usize) == Some(&*one.client)
            };
            one.is_connected && (message.ordered && matched.qos > 0 || owner.is_some_and(is_owner))
        };
        let Some(session) = self.get(SessionNo(matched.session)).filter(is_served) else {
            return false;
        };
        let (queue, bytes) = (&session.queue, Stored::bytes_of(message));
        let limits = ceiling.narrow(qos0_limits(session.limits, message), queue, bytes, || true);
        let has_space = queue.len() == 0 || !queue.is_full_for(bytes, &limits);
        if !has_space {
            self.counts.accepted += 1;
            self.counts.drop(Dropped::QueueFull, 1);
        }
        has_space
    }

    /// Tells whether any session has an ordinary subscription that matches a topic.
    pub fn has_match(&self, topic: &str) -> bool {
        self.filters.has_match(topic)
    }

    pub(super) fn push(
        &mut self,
        number: u32,
        copy: QueueEntry,
        ceiling: Ceiling,
        now_ms: u64,
        result: &mut Enqueued,
    ) {
        let Some(session) = self.all.get_mut(number) else {
            return;
        };
        self.sums.subtract(Sums::of(session));
        let message = copy.message.as_deref();
        let ceiling = message.map_or(ceiling, |one| {
            ceiling.make_room(session, one, now_ms, &mut self.counts)
        });
        let bytes = message.map_or(0, Stored::held_bytes);
        let mut limits = ceiling.narrow(session.limits, &session.queue, bytes, || {
            session.has_reader()
        });
        let bytes_max = message.and_then(|one| ceiling.broadcasts_max(session, one));
        if bytes_max.is_some_and(|max| session.queue.broadcasts_on_disk() >= max) {
            let copies = session.queue.counted().copies;
            limits.messages = limits.messages.min(copies.max(1) as u32);
        }
        if copy.is_assigned || ceiling.is_lifted {
            (limits.messages, limits.bytes) = (u32::MAX, u64::MAX);
        }
        let is_in = session.queue.push(
            copy,
            &limits,
            session.is_connected,
            self.level,
            now_ms,
            &mut self.counts,
        );
        self.sums.add(Sums::of(session));
        self.paging.note(number, session);
        if !is_in {
            result.is_refused |= session.limits.overflow() == Overflow::Refuse;
        } else if session.is_connected {
            result.updates.push(Arc::clone(&session.client));
        }
    }

    /// Returns each matching session once, with its highest QoS and all subscription ids [MQTT-3.3.4-2], [MQTT-3.3.4-3].
    fn matches(&self, topic: &str, publisher: &[u8]) -> SmallVec<[Match; 4]> {
        let mut found: SmallVec<[Match; 4]> = SmallVec::new();
        self.filters.for_each_match(topic, |one| {
            let options = one.options();
            // [MQTT-3.8.3-3]
            if options.no_local
                && self
                    .get(SessionNo(one.session))
                    .is_some_and(|s| *s.client == *publisher)
            {
                return;
            }
            found.push(Match {
                session: one.session,
                qos: options.qos as u8,
                retain_as_published: options.retain_as_published,
                queues_qos0: one.queues_qos0,
                ids: (one.id != 0).then_some(one.id).into_iter().collect(),
            });
        });
        if found.len() > 1 {
            found.sort_by_key(|one| one.session);
            found.dedup_by(|next, first| {
                let is_same = next.session == first.session;
                if is_same {
                    first.qos = first.qos.max(next.qos);
                    first.retain_as_published |= next.retain_as_published;
                    first.ids.extend(next.ids.drain(..));
                }
                is_same
            });
        }
        found
    }
}

/// The limits for a QoS 0 message. QoS 0 may fill only half of a queue, so that it neither displaces other messages nor keeps
/// them out. A retained message that undoes a will may use the whole queue, as that will could.
pub(super) fn qos0_limits(mut limits: QueueLimits, message: &Publication) -> QueueLimits {
    if !(message.ordered && message.retain) {
        (limits.messages, limits.bytes) = (limits.messages / 2, limits.bytes / 2);
    }
    limits
}

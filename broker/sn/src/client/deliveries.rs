//! Messages on their way to a client, one at a time (6.10): REGISTER where the topic needs an id, PUBLISH, PUBREL, and their
//! retransmission. The packet id of the broker is the message id, so QoS 2 can be finished at another node.

use std::collections::VecDeque;

use flotte_mqtt::packet::{self, PubAck, PubComp, PubRec};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{PacketId, QoS};

use crate::message::{Ack, Code, Publish, Topic};
use crate::topics::Topics;
use crate::{Message, Note, Step};

/// How many messages are taken from the broker in advance. The answers to the client's own requests come behind them.
const JOBS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// Only the first is in flight. Bounded by [`JOBS_MAX`].
    jobs: VecDeque<Job>,
    /// When to repeat the first job. `None` while no answer is awaited.
    due_ms: Option<u64>,
    /// How often it has been repeated.
    repeats: u8,
    /// The client has refused its topic id once.
    was_unknown: bool,
    /// What was sent for the first job is a REGISTER. The client may learn the id in another way meanwhile.
    is_registering: bool,
}

#[derive(Debug)]
enum Job {
    /// `dup` is set once the client may have it.
    Publish(packet::Publish),
    Release(PacketId),
}

/// The client has answered no retransmission.
#[derive(Debug)]
pub(super) struct Unanswered;

impl Deliveries {
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.jobs.len() >= JOBS_MAX
    }

    pub(super) fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    pub(super) fn push_publish(&mut self, publish: packet::Publish) {
        self.push(Job::Publish(publish));
    }

    pub(super) fn push_release(&mut self, id: PacketId) {
        self.push(Job::Release(id));
    }

    /// Stops waiting for an answer. The next [`Deliveries::advance`] sends the first job again.
    pub(super) fn pause(&mut self) {
        (self.due_ms, self.repeats) = (None, 0);
    }

    /// Sends until an answer is needed.
    pub(super) fn advance(&mut self, topics: &mut Topics, step: &mut Step<'_>) {
        while self.due_ms.is_none() {
            let is_awaited = match self.jobs.front_mut() {
                None => return,
                Some(Job::Publish(publish)) => {
                    let is_awaited = send(publish, topics, step);
                    self.is_registering = fixed_topic(&publish.topic, topics, step).is_none()
                        && topics.find(&publish.topic).is_some_and(|one| !one.is_known);
                    is_awaited
                }
                Some(Job::Release(id)) => {
                    step.send(Message::PubRel(id.value()));
                    Some(true)
                }
            };
            match is_awaited {
                Some(true) => self.due_ms = Some(step.now_ms + step.settings.retry_ms),
                Some(false) => drop(self.pop()),
                None => self.give_up(step),
            }
        }
    }

    pub(super) fn handle_timeout(&mut self, step: &mut Step<'_>) -> Result<(), Unanswered> {
        if self.due_ms.take_if(|due| *due <= step.now_ms).is_none() {
            return Ok(());
        }
        if self.repeats >= step.settings.retries {
            self.pause();
            return Err(Unanswered);
        }
        self.repeats += 1;
        step.notes.push(Note::Retransmitted);
        Ok(())
    }

    pub(super) fn handle_answer(
        &mut self,
        answer: &Message<'_>,
        topics: &mut Topics,
        step: &mut Step<'_>,
    ) {
        let sent = match self.jobs.front() {
            Some(Job::Publish(publish)) if publish.dup => publish.packet_id.zip(Some(publish.qos)),
            _ => None,
        };
        match (*answer, sent) {
            (Message::RegAck(ack), _) => self.handle_regack(ack, topics, step),
            (Message::PubAck(ack), Some((id, qos))) if ack.id == id.value() => match ack.code {
                Code::Accepted if qos == QoS::ExactlyOnce => {}
                Code::Accepted => self.acknowledge(ReasonCode::Success, step),
                Code::InvalidTopicId if !self.was_unknown => self.register_again(topics, step),
                Code::Congestion => self.repeats = 0,
                Code::InvalidTopicId | Code::NotSupported => self.give_up(step),
            },
            // This refuses a message of QoS 0. The next one of its topic gets a REGISTER.
            (Message::PubAck(ack), _) if ack.code == Code::InvalidTopicId => {
                if let Some(entry) = topics.with_id(ack.topic_id) {
                    entry.is_known = false;
                }
            }
            (Message::PubRec(answered), Some((id, QoS::ExactlyOnce))) if answered == id.value() => {
                self.acknowledge(ReasonCode::Success, step);
            }
            (Message::PubComp(answered), _) => {
                if matches!(self.jobs.front(), Some(Job::Release(id)) if id.value() == answered) {
                    self.acknowledge(ReasonCode::Success, step);
                }
            }
            _ => {}
        }
    }

    fn handle_regack(&mut self, ack: Ack, topics: &mut Topics, step: &mut Step<'_>) {
        let Some(Job::Publish(publish)) = self.jobs.front() else {
            return;
        };
        let entry = topics.find(&publish.topic);
        let Some(entry) = entry.filter(|entry| entry.id == ack.id && self.is_registering) else {
            return;
        };
        match ack.code {
            Code::Accepted => {
                entry.is_known = true;
                self.pause();
            }
            Code::Congestion => self.repeats = 0,
            Code::InvalidTopicId | Code::NotSupported => self.give_up(step),
        }
    }

    /// This also helps a client that does not know a predefined id.
    fn register_again(&mut self, topics: &mut Topics, step: &Step<'_>) {
        if let Some(Job::Publish(publish)) = self.jobs.front()
            && let Some(entry) = topics.offer(&publish.topic, step.settings)
        {
            (entry.is_known, entry.is_preferred) = (false, true);
        }
        self.was_unknown = true;
        self.pause();
    }

    /// Drops the first message, which would otherwise hold up all others.
    fn give_up(&mut self, step: &mut Step<'_>) {
        step.notes.push(Note::Undeliverable);
        self.acknowledge(ReasonCode::ImplementationSpecificError, step);
    }

    fn acknowledge(&mut self, reason: ReasonCode, step: &mut Step<'_>) {
        match self.pop() {
            Some(Job::Publish(publish)) => match (publish.packet_id, publish.qos) {
                (Some(id), QoS::ExactlyOnce) => step.forward(PubRec::new(id, reason)),
                (Some(id), _) => step.forward(PubAck::new(id, reason)),
                (None, _) => {}
            },
            Some(Job::Release(id)) => step.forward(PubComp::new(id, ReasonCode::Success)),
            None => {}
        }
    }

    fn push(&mut self, job: Job) {
        debug_assert!(!self.is_full(), "the caller checks `wants_packet`");
        // A sleeping client mostly has one.
        if self.jobs.is_empty() {
            self.jobs.reserve_exact(1);
        }
        self.jobs.push_back(job);
    }

    fn pop(&mut self) -> Option<Job> {
        let job = self.jobs.pop_front();
        if self.jobs.is_empty() {
            self.jobs = VecDeque::new();
        }
        (self.was_unknown, self.is_registering) = (false, false);
        self.pause();
        job
    }
}

/// Sends a message, or the REGISTER that it needs first. Returns whether an answer is awaited, or `None` if it cannot be sent.
fn send(publish: &mut packet::Publish, topics: &mut Topics, step: &mut Step<'_>) -> Option<bool> {
    let name = publish.topic.as_str();
    let topic = match fixed_topic(name, topics, step) {
        Some(fixed) => fixed,
        None => {
            let entry = topics.offer(name, step.settings)?;
            let topic_id = entry.id;
            if !entry.is_known {
                // The topic id serves as the message id, too.
                step.send(Message::Register {
                    topic_id,
                    id: topic_id,
                    name,
                });
                return Some(true);
            }
            Topic::Registered(topic_id)
        }
    };
    step.send(Message::Publish(Publish {
        dup: publish.dup,
        qos: Some(publish.qos),
        retain: publish.retain,
        topic,
        id: publish.packet_id.map_or(0, PacketId::value),
        payload: &publish.payload,
    }));
    publish.dup = true;
    Some(publish.packet_id.is_some())
}

/// The predefined id or short name under which the client expects this topic.
fn fixed_topic(name: &str, topics: &mut Topics, step: &Step<'_>) -> Option<Topic> {
    let fixed = step.settings.predefined.topic(name);
    fixed.filter(|_| topics.find(name).is_none_or(|entry| !entry.is_preferred))
}

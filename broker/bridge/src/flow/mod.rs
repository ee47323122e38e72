//! One direction of a relay, from a source broker to a target broker. It does no IO: `handle_*` takes a packet, and the packets to
//! send collect in [`Outputs`].
//!
//! A message keeps its packet id, and the source gets an acknowledgement only when the target has sent one. So after a
//! reconnect the source repeats what is unfinished, and the target recognises a repeated QoS 2 message.

mod ignored;
mod pace;
mod quota;
mod search;
mod sending;
mod timeouts;
mod waiting;

use std::collections::{BTreeSet, VecDeque};

use flotte_client::Limits;
use flotte_mqtt::packet::{Packet, PubAck, PubComp, PubRec, PubRel, Publish};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{ByteStr, PacketId, QoS, Version, codec};
use hashbrown::HashMap;
use tokio::time::Instant;

use super::translation::Translation;
use ignored::Ignored;
use pace::Pace;
use quota::Quota;
pub use quota::Refusals;
pub use search::End;
use search::{Search, Unanswered};
use sending::Held;
use waiting::{Pending, Waiting};

/// With this much waiting for the target's window, the remote broker is not read. A 3.x broker knows no limit. As much again
/// may wait at QoS 0.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// What a waiting message costs beyond its packet.
const WAITING_OVERHEAD: usize = 256;

/// Why a message did not cross. The source gets its acknowledgement anyway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dropped {
    Loop,
    NoTopic,
    InvalidTopic,
    TooLarge,
    /// A message of QoS 0 has waited for the pace, until too many waited or the connection ended.
    Rate,
    Refused(ReasonCode),
}

impl Dropped {
    pub fn label(self) -> &'static str {
        match self {
            Dropped::Loop => "loop",
            Dropped::NoTopic => "no_topic",
            Dropped::InvalidTopic => "invalid_topic",
            Dropped::TooLarge => "too_large",
            Dropped::Rate => "rate",
            Dropped::Refused(_) => "refused",
        }
    }
}

/// What the caller must send and count. It takes all of it after each input.
#[derive(Debug, Default, PartialEq)]
pub struct Outputs {
    pub to_source: Vec<Packet>,
    pub to_target: Vec<Packet>,
    /// Messages that the target has acknowledged, or that went out at QoS 0.
    pub crossed: u64,
    pub dropped: Vec<Dropped>,
}

/// What the next relay must know about messages that the target does not take.
#[derive(Debug, Default)]
pub struct Suspects {
    pub search: Search,
    ignored: Ignored,
    /// Places beyond the window, for messages that can overtake ignored ones. A 5.0 target allows none.
    spare: usize,
    pub pace: Pace,
    /// Retained messages that a newer one of their topic has overtaken. They go again without the flag, so the newer one stays.
    outdated: BTreeSet<PacketId>,
}

/// The test of one message during a search. A ping goes first, to show that the connection works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    Off,
    /// The time is that of the first tick after the ping.
    Pinged(Option<Instant>),
    /// It is not clear if the wait for PINGRESP has ended without one.
    Ready {
        is_clear: bool,
    },
    Sent {
        is_clear: bool,
    },
}

/// A message that the target has got and not finished.
#[derive(Debug)]
struct Sent {
    /// The QoS that the source used.
    qos: QoS,
    /// Its number among the PUBLISH packets of this relay, and the message. `None` once the target has answered the PUBLISH.
    unanswered: Option<(u64, Pending)>,
}

type Ids<T> = HashMap<PacketId, T, foldhash::fast::RandomState>;

#[derive(Debug)]
pub struct Flow {
    translation: Translation,
    target: (Version, Limits),
    in_flight: Ids<Sent>,
    /// How many messages of QoS 1 and 2 have come, were sent, and were answered.
    came: u64,
    sent: u64,
    answered: u64,
    waiting: Waiting,
    quota: Quota,
    now: Instant,
    is_stopping: bool,
    /// The topics of the messages that stay at the source.
    skipped: Ids<ByteStr>,
    pub suspects: Suspects,
    probe: Probe,
    /// QoS 0 messages wait for the pace, and for the end of a probe: the target might close the connection for one of them.
    held: VecDeque<Held>,
    held_bytes: usize,
    /// The last message had QoS 0. Both kinds take turns.
    was_held_last: bool,
    pub outputs: Outputs,
}

impl Flow {
    pub fn new(
        translation: Translation,
        version: Version,
        limits: Limits,
        refusals: Refusals,
        now: Instant,
    ) -> Flow {
        Flow {
            translation,
            target: (version, limits),
            in_flight: Ids::default(),
            came: 0,
            sent: 0,
            answered: 0,
            waiting: Waiting::default(),
            quota: Quota::new(refusals),
            now,
            is_stopping: false,
            skipped: Ids::default(),
            suspects: Suspects::default(),
            probe: Probe::Off,
            held: VecDeque::new(),
            held_bytes: 0,
            was_held_last: true,
            outputs: Outputs::default(),
        }
    }

    pub fn is_full(&self) -> bool {
        self.waiting.bytes() >= WAITING_BYTES_MAX
    }

    /// Whether to leave a message unacknowledged at the source, because too many wait for a full disk. The source must still be
    /// read: its acknowledgements may be what frees the disk.
    pub fn skips(&mut self, message: &Publish) -> bool {
        let Some(id) = message.packet_id else {
            let older = self
                .skipped
                .iter()
                .filter(|(_, topic)| message.retain && **topic == message.topic);
            self.suspects.outdated.extend(older.map(|(id, _)| id));
            return false;
        };
        let skips = !self.skipped.is_empty() || self.is_full() && self.is_over_quota();
        self.skipped
            .extend(skips.then(|| (id, message.topic.compact())));
        skips
    }

    /// Whether the skipped messages are next. Only a new connection gets them.
    pub fn needs_repeats(&self) -> bool {
        !self.skipped.is_empty() && self.waiting.is_empty() && self.in_flight.is_empty()
    }

    /// How many messages the target has got and not finished.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Begins no more messages, so that those in flight can finish. The source will send the others again.
    pub fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Whether a message waits for a place in the window, or for the pace. A suspect that waits for a witness does not count.
    pub fn is_blocked(&self) -> bool {
        let is_paced = self.wakes_at().is_some() && !self.is_stalled();
        !self.waiting.is_empty() && (!self.in_flight.is_empty() || self.is_probing() || is_paced)
    }

    /// Whether the target has refused a message for a quota, and has not taken it since.
    pub fn is_over_quota(&self) -> bool {
        self.quota.is_on()
    }

    /// Whether the target refuses or ignores messages, and a pause has not helped.
    pub fn is_stalled(&self) -> bool {
        let ignored = &self.suspects.ignored;
        self.quota.has_failed()
            || self.sent > 0
                && !ignored.has_answers()
                && (self.suspects.spare > 0 || ignored.has_failed())
    }

    /// The target has ended the connection, maybe because of a message. Returns whether that has brought the search further.
    pub fn handle_end(&mut self, end: End) -> bool {
        let unanswered = Unanswered {
            ids: Self::unanswered(&self.in_flight)
                .map(|(id, _)| id)
                .collect(),
            has_progress: self.suspects.ignored.has_answers(),
            is_clear: self.probe == Probe::Sent { is_clear: true },
        };
        if let Some(id) = self.suspects.search.handle_end(end, &unanswered) {
            let reason = match end {
                End::Blaming(reason) => reason,
                End::HangUp => ReasonCode::UnspecifiedError,
            };
            self.handle_answer(id, reason);
            return true;
        }
        !unanswered.ids.is_empty() && self.suspects.search.is_advancing()
    }

    pub fn is_probing(&self) -> bool {
        self.probe != Probe::Off
    }

    /// Ends the flow, and returns what the next one must know.
    pub fn take_suspects(&mut self) -> Suspects {
        let all = std::mem::take(&mut self.suspects);
        Suspects {
            spare: if all.ignored.has_answered_first() {
                0
            } else {
                all.spare
            },
            ignored: all.ignored.carried(),
            ..all
        }
    }

    /// A PUBLISH of the source. `is_echo` gets the translated message, and tells whether the target has it already.
    pub fn handle_publish(&mut self, message: Publish, is_echo: impl FnOnce(&Publish) -> bool) {
        let (id, qos) = (message.packet_id, message.qos);
        // A 3.x broker may repeat a message within a connection.
        if id.is_some_and(|id| self.in_flight.contains_key(&id) || self.waiting.contains(id)) {
            return;
        }
        match self.fitted(message) {
            Ok((message, _)) if is_echo(&message) => {
                self.outputs.dropped.push(Dropped::Loop);
                self.acknowledge(id, qos);
            }
            Ok((message, bytes)) => {
                let Some(id) = message.packet_id else {
                    return self.hold(Held {
                        message,
                        bytes,
                        id,
                        qos,
                    });
                };
                if !message.dup {
                    self.suspects.outdated.remove(&id);
                }
                if message.retain {
                    self.outdate_held(&message);
                }
                self.came += 1;
                self.waiting.insert(Pending {
                    id,
                    message,
                    qos,
                    place: self.came,
                    bytes,
                    refusals: 0,
                });
                self.send_waiting();
            }
            Err(why) => {
                self.outputs.dropped.push(why);
                self.acknowledge(id, qos);
            }
        }
    }

    /// A PUBREL of the source. The target may not know the id, but must answer in any case [MQTT-4.3.3-11].
    pub fn handle_release(&mut self, id: PacketId) {
        if self.target.1.qos < QoS::ExactlyOnce {
            return self.handle_complete(id);
        }
        self.handle_other_traffic();
        self.in_flight.insert(
            id,
            Sent {
                qos: QoS::ExactlyOnce,
                unanswered: None,
            },
        );
        self.outputs
            .to_target
            .push(PubRel::new(id, ReasonCode::Success).into());
    }

    /// A PUBACK of the target.
    pub fn handle_ack(&mut self, id: PacketId, reason: ReasonCode) {
        self.handle_answer(id, reason);
        self.finish(id);
    }

    /// A PUBREC of the target.
    pub fn handle_received(&mut self, id: PacketId, reason: ReasonCode) {
        self.handle_answer(id, reason);
        self.send_waiting();
    }

    fn handle_answer(&mut self, id: PacketId, reason: ReasonCode) {
        let Some(sent) = self.in_flight.get_mut(&id) else {
            return;
        };
        let qos = sent.qos;
        if let Some((number, mut one)) = sent.unanswered.take() {
            self.answered += 1;
            self.suspects.ignored.handle_answer(id, number);
            self.suspects.search.handle_answer(id);
            self.probe = Probe::Off;
            if self
                .quota
                .handle_answer(&one.message, reason, &mut self.suspects.pace, self.now)
            {
                // The refusal has freed the id, so the target gets a new message [MQTT-4.4.0-2].
                (one.message.dup, one.refusals) = (false, one.refusals.saturating_add(1));
                self.in_flight.remove(&id);
                return self.waiting.insert(one);
            }
            self.suspects.outdated.remove(&id);
            if one.message.retain && !reason.is_error() {
                self.note_retained(&one, number);
            }
        }
        match reason.is_error() {
            true => self.outputs.dropped.push(Dropped::Refused(reason)),
            false => self.outputs.crossed += 1,
        }
        self.acknowledge(Some(id), qos);
    }

    /// The target has retained a message. Finds the older ones of its topic that it has overtaken.
    fn note_retained(&mut self, newer: &Pending, number: u64) {
        let is_older = |one: &&Pending| one.place < newer.place;
        // The answers nearly always come in order.
        let in_flight = (number != self.answered)
            .then(|| self.in_flight.values())
            .into_iter()
            .flatten();
        let unanswered = in_flight.filter_map(|sent| Some(&sent.unanswered.as_ref()?.1));
        let older = self
            .waiting
            .iter()
            .take_while(is_older)
            .chain(unanswered.filter(is_older));
        let outdated = older.filter(|one| one.message.topic == newer.message.topic);
        self.suspects.outdated.extend(outdated.map(|one| one.id));
    }

    /// A PUBCOMP of the target.
    pub fn handle_complete(&mut self, id: PacketId) {
        self.outputs
            .to_source
            .push(PubComp::new(id, ReasonCode::Success).into());
        self.finish(id);
    }

    /// Translates a message and lowers it to what the target can take. Returns it with its cost in `waiting`.
    fn fitted(&self, message: Publish) -> Result<(Publish, usize), Dropped> {
        let (version, limits) = self.target;
        let mut message = self.translation.apply(message)?;
        message.qos = message.qos.min(limits.qos);
        message.retain &= limits.retain;
        if message.qos == QoS::AtMostOnce {
            (message.packet_id, message.dup) = (None, false);
        }
        let bytes = codec::publish_len(&message.parts(), version);
        match bytes <= limits.packet_bytes {
            true => Ok((message, bytes + WAITING_OVERHEAD)),
            false => Err(Dropped::TooLarge),
        }
    }

    fn acknowledge(&mut self, id: Option<PacketId>, qos: QoS) {
        self.outputs.to_source.extend(id.map(|id| match qos {
            QoS::ExactlyOnce => PubRec::new(id, ReasonCode::Success).into(),
            QoS::AtLeastOnce | QoS::AtMostOnce => {
                Packet::from(PubAck::new(id, ReasonCode::Success))
            }
        }));
    }

    fn finish(&mut self, id: PacketId) {
        self.in_flight.remove(&id);
        self.send_waiting();
    }

    fn unanswered(in_flight: &Ids<Sent>) -> impl Iterator<Item = (PacketId, u64)> + Clone {
        in_flight
            .iter()
            .filter_map(|(id, sent)| Some((*id, sent.unanswered.as_ref()?.0)))
    }
}

#[cfg(test)]
mod tests;

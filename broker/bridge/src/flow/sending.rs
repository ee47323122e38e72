//! Chooses which of its messages a flow sends now.

use flotte_mqtt::packet::{Packet, Publish};
use flotte_mqtt::{PacketId, QoS, Version};
use tokio::time::Instant;

use super::{Dropped, Flow, Probe, Sent, WAITING_BYTES_MAX};

/// How many QoS 0 messages wait for the end of a probe.
const PROBE_HOLDS_MAX: usize = 1_024;

/// A message that goes out at QoS 0.
#[derive(Debug)]
pub struct Held {
    pub message: Publish,
    pub bytes: usize,
    /// The id and the QoS that the source used.
    pub id: Option<PacketId>,
    pub qos: QoS,
}

impl Flow {
    /// When the pace lets the next message go, if one waits for that.
    pub fn wakes_at(&self) -> Option<Instant> {
        let (pace, has_waiting) = (&self.suspects.pace, !self.waiting.is_empty());
        let next = pace
            .next(self.now)
            .filter(|_| has_waiting || !self.held.is_empty());
        next.or(pace.next_learned(self.now).filter(|_| has_waiting))
    }

    /// Takes a message of QoS 0. No window bounds those, so the oldest go or are dropped when too many wait.
    pub(super) fn hold(&mut self, one: Held) {
        self.held_bytes += one.bytes;
        self.held.push_back(one);
        self.send_waiting();
        while self.held_bytes > WAITING_BYTES_MAX && self.held.len() > 1 {
            if self.suspects.pace.limit.is_none() {
                self.send_held();
            } else if self.take_held().is_some() {
                self.outputs.dropped.push(Dropped::Rate);
            }
        }
    }

    /// A retained message of a higher QoS may overtake the held ones. They must not replace it.
    pub(super) fn outdate_held(&mut self, newer: &Publish) {
        for Held { message, .. } in &mut self.held {
            message.retain = message.retain && message.topic != newer.topic;
        }
    }

    /// How many of the held messages the source will not send again.
    pub fn held(&self) -> usize {
        self.held.iter().filter(|one| one.id.is_none()).count()
    }

    pub(super) fn is_window_full(&self) -> bool {
        let (version, limits) = self.target;
        let spare = if version == Version::V5 {
            0
        } else {
            self.suspects.spare
        };
        self.in_flight.len() >= usize::from(limits.receive_maximum) + spare
    }

    pub(super) fn send_waiting(&mut self) {
        while self.suspects.pace.next(self.now).is_none() {
            // After a pause, the refused message must come first.
            let is_turn_of_held =
                self.may_send_held() && !self.was_held_last && !self.quota.is_on();
            if !is_turn_of_held && let Some(at) = self.choose() {
                self.send(at);
            } else if self.may_send_held() {
                self.send_held();
            } else {
                return;
            }
            self.suspects.pace.handle_sent(self.now);
        }
    }

    /// The position of the waiting message that may go now.
    fn choose(&mut self) -> Option<usize> {
        if self.is_stopping
            || self.waiting.is_empty()
            || self.is_window_full()
            || self.suspects.ignored.lacks_witness()
        {
            return None;
        }
        let pace = &mut self.suspects.pace;
        if self.quota.is_on() {
            (self.answered == self.sent)
                .then(|| self.quota.choose(&self.waiting, pace, self.now))?
        } else if pace.next_learned(self.now).is_some() {
            self.suspects.ignored.handle_break(self.sent);
            None
        } else if self.suspects.search.is_on() {
            self.choose_alone()
        } else {
            Some(0)
        }
    }

    fn choose_alone(&mut self) -> Option<usize> {
        if !self.in_flight.is_empty() || matches!(self.probe, Probe::Pinged(_)) {
            return None;
        }
        let search = &mut self.suspects.search;
        let at = search.choose(self.waiting.iter().map(|one| &one.message))?;
        if let Probe::Ready { is_clear } = self.probe {
            self.probe = Probe::Sent { is_clear };
        } else if search.has_suspect() {
            // The held messages go before the ping, so that its answer clears them.
            if self.held.is_empty() || self.suspects.pace.limit.is_some() {
                self.probe = Probe::Pinged(None);
                self.outputs.to_target.push(Packet::PingReq);
            }
            return None;
        }
        Some(at)
    }

    fn send(&mut self, at: usize) {
        let Some(mut one) = self.waiting.remove(at) else {
            return;
        };
        one.message.retain &= !self.suspects.outdated.contains(&one.id);
        self.outputs.to_target.push(one.message.clone().into());
        if !self.quota.is_on() {
            self.suspects.pace.handle_sent_with_id(self.now);
        }
        (self.sent, self.was_held_last) = (self.sent + 1, false);
        let (id, qos, unanswered) = (one.id, one.qos, Some((self.sent, one)));
        self.in_flight.insert(id, Sent { qos, unanswered });
    }

    fn may_send_held(&self) -> bool {
        !self.held.is_empty() && (!self.is_probing() || self.held.len() >= PROBE_HOLDS_MAX)
    }

    fn send_held(&mut self) {
        let Some(message) = self.take_held() else {
            return;
        };
        self.handle_other_traffic();
        if message.retain {
            // It would have lost its flag to a newer message. So these are older.
            let sent = self
                .in_flight
                .values()
                .filter_map(|sent| Some(&sent.unanswered.as_ref()?.1));
            let older = self
                .waiting
                .iter()
                .chain(sent)
                .filter(|one| one.message.topic == message.topic);
            self.suspects.outdated.extend(older.map(|one| one.id));
        }
        self.was_held_last = true;
        self.outputs.crossed += 1;
        self.outputs.to_target.push(message.into());
    }

    fn take_held(&mut self) -> Option<Publish> {
        let one = self.held.pop_front()?;
        self.held_bytes -= one.bytes;
        self.acknowledge(one.id, one.qos);
        Some(one.message)
    }
}

//! Records what publishers and subscribers saw, and detects broker faults. It reads no clock and stores no messages. It tracks
//! only message numbers: in flight for each publisher, and missing for each subscriber.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, SystemTime};

use flotte_mqtt::QoS;

use super::ranges::Ranges;

/// The maximum number of gaps per subscriber and stream. Beyond it, the oldest gap is checked for loss immediately.
const GAPS_MAX: usize = 10_000;
/// How many examples of each fault are kept.
const EXAMPLES_MAX: usize = 5;
/// A mark records when and at which address a message was acknowledged. These are the interval and limit per stream.
const MARK_EVERY: Duration = Duration::from_secs(1);
const MARKS_MAX: usize = 20_000;

/// What a broker must not do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A message was acknowledged but never delivered.
    Lost,
    /// A QoS 2 message was delivered more than once.
    Doubled,
    /// The first delivery of a message came after a later message of its stream.
    Reordered,
    /// The broker lost a client's session.
    SessionLost,
    /// A delivered message was not sent by any publisher.
    Unexpected,
}

/// When and at which address something was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    pub at: SystemTime,
    /// The index in the address list.
    pub place: usize,
}

/// One case of a fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Example {
    /// The subscriber, or the client whose session was lost.
    pub client: String,
    /// The topic and number of the message.
    pub message: Option<(String, u64)>,
    /// For a lost message, the time of its acknowledgement, to one second. `None` if that mark was already discarded.
    pub moment: Option<Moment>,
}

/// All cases of a fault.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Cases {
    pub count: u64,
    /// The first few cases.
    pub examples: Vec<Example>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    pub acknowledged: u64,
    /// Deliveries to all subscribers, without duplicates.
    pub delivered: u64,
    /// Allowed duplicates, such as QoS 1 redeliveries.
    pub repeated: u64,
    /// Messages that the broker refused with a reason.
    pub refused: u64,
}

/// The messages of one publisher at one QoS. Each stream has its own topic and is numbered from 0.
#[derive(Debug)]
struct Stream {
    topic: String,
    qos: QoS,
    /// The number of the next message.
    next: u64,
    /// Unacknowledged messages. The publisher's window limits their number.
    open: BTreeSet<u64>,
    refused: Ranges,
    /// Messages resent as new after the publisher lost its session. The broker cannot detect these duplicates.
    sent_anew: Ranges,
    /// Sampled acknowledgements: the first message number of each interval, with time and address.
    marks: VecDeque<(u64, Moment)>,
}

impl Stream {
    fn is_acknowledged(&self, number: u64) -> bool {
        number < self.next && !self.open.contains(&number) && !self.refused.contains(number)
    }

    fn mark(&mut self, number: u64, moment: Moment) {
        let is_new = self.marks.back().is_none_or(|(_, last)| {
            last.place != moment.place || last.at + MARK_EVERY <= moment.at
        });
        if is_new {
            self.marks.push_back((number, moment));
        }
        if self.marks.len() > MARKS_MAX {
            self.marks.pop_front();
        }
    }

    fn marked(&self, number: u64) -> Option<Moment> {
        let behind = self.marks.partition_point(|(first, _)| *first <= number);
        let (_, moment) = self.marks.get(behind.checked_sub(1)?)?;
        Some(*moment)
    }
}

/// What a subscriber has received from one stream.
#[derive(Debug)]
struct Received {
    /// The first number sent after the subscriber's SUBACK.
    from: u64,
    /// The highest received number plus one.
    next: u64,
    /// Numbers below `next` that have not arrived.
    missing: Ranges,
}

#[derive(Debug)]
struct Subscriber {
    name: String,
    /// One entry per stream. `None` until the first SUBACK.
    heard: Option<Vec<Received>>,
}

/// The history of a run.
#[derive(Debug, Default)]
pub struct History {
    streams: Vec<Stream>,
    subscribers: Vec<Subscriber>,
    found: BTreeMap<Fault, Cases>,
    counts: Counts,
}

impl History {
    /// Adds a stream and returns its index.
    pub fn add_stream(&mut self, topic: String, qos: QoS) -> usize {
        self.streams.push(Stream {
            topic,
            qos,
            next: 0,
            open: BTreeSet::new(),
            refused: Ranges::default(),
            sent_anew: Ranges::default(),
            marks: VecDeque::new(),
        });
        self.streams.len() - 1
    }

    /// Adds a subscriber and returns its index.
    pub fn add_subscriber(&mut self, name: String) -> usize {
        self.subscribers.push(Subscriber { name, heard: None });
        self.subscribers.len() - 1
    }

    /// Gives the next message of a stream its number.
    pub fn send(&mut self, stream: usize) -> u64 {
        let stream = &mut self.streams[stream];
        let number = stream.next;
        stream.next += 1;
        stream.open.insert(number);
        number
    }

    /// Records a resend that the broker cannot detect as a duplicate.
    pub fn send_anew(&mut self, stream: usize, number: u64) {
        self.streams[stream].sent_anew.insert_coarsely(number);
    }

    pub fn acknowledged(&mut self, stream: usize, number: u64, moment: Moment) {
        let stream = &mut self.streams[stream];
        if stream.open.remove(&number) {
            stream.mark(number, moment);
            self.counts.acknowledged += 1;
        }
    }

    pub fn refused(&mut self, stream: usize, number: u64) {
        let stream = &mut self.streams[stream];
        if stream.open.remove(&number) {
            stream.refused.insert_coarsely(number);
            self.counts.refused += 1;
        }
    }

    /// Records a SUBACK. All later messages must arrive. After a lost session, the first SUBACK still sets the start.
    pub fn subscribed(&mut self, subscriber: usize) {
        let streams = self.streams.iter();
        let heard = streams.map(|stream| Received {
            from: stream.next,
            next: stream.next,
            missing: Ranges::default(),
        });
        let subscriber = &mut self.subscribers[subscriber];
        subscriber.heard.get_or_insert_with(|| heard.collect());
    }

    /// Records that a live session has ended. Only gaps before the last received message count as losses.
    pub fn unsubscribed(&mut self, subscriber: usize) {
        let heard = self.subscribers[subscriber].heard.take();
        for (stream, heard) in heard.into_iter().flatten().enumerate() {
            self.count_lost(subscriber, stream, heard.missing.numbers());
        }
    }

    /// Records a delivery. `text` is the payload.
    pub fn heard(&mut self, subscriber: usize, topic: &str, text: &[u8], moment: Moment) {
        let found = self.streams.iter().position(|stream| stream.topic == topic);
        let number = number(topic, text);
        let sent = found
            .zip(number)
            .filter(|(stream, number)| *number < self.streams[*stream].next);
        let Some((stream, number)) = sent else {
            let message = Some((topic.to_owned(), number.unwrap_or_default()));
            return self.add(Fault::Unexpected, subscriber, message, Some(moment));
        };
        let Some(heard) = &mut self.subscribers[subscriber].heard else {
            // SUBACK may come later than the first message.
            return;
        };
        let heard = &mut heard[stream];
        if number < heard.from {
            return;
        }
        let is_late = heard.missing.remove(number);
        let is_next = number >= heard.next;
        if is_next {
            heard.missing.insert(heard.next..number);
            heard.next = number + 1;
        }
        let oldest = match heard.missing.len() > GAPS_MAX {
            true => heard.missing.pop_first(),
            false => None,
        };
        let sent = &self.streams[stream];
        let may_repeat = sent.qos < QoS::ExactlyOnce || sent.sent_anew.contains(number);
        let message = || Some((topic.to_owned(), number));
        match (is_next || is_late, may_repeat) {
            (true, _) => self.counts.delivered += 1,
            (false, true) => self.counts.repeated += 1,
            (false, false) => self.add(Fault::Doubled, subscriber, message(), Some(moment)),
        }
        if is_late {
            self.add(Fault::Reordered, subscriber, message(), Some(moment));
        }
        self.count_lost(subscriber, stream, oldest.into_iter().flatten());
    }

    /// Records that the broker no longer has a client's session.
    pub fn session_lost(&mut self, client: &str, moment: Moment) {
        let example = Example {
            client: client.to_owned(),
            message: None,
            moment: Some(moment),
        };
        self.add_example(Fault::SessionLost, example);
    }

    /// Whether every subscriber has subscribed.
    pub fn all_subscribed(&self) -> bool {
        let mut subscribers = self.subscribers.iter();
        subscribers.all(|subscriber| subscriber.heard.is_some())
    }

    /// The number of unacknowledged messages.
    pub fn in_flight(&self) -> usize {
        self.streams.iter().map(|stream| stream.open.len()).sum()
    }

    /// Whether nothing is in flight and all acknowledged messages were delivered.
    pub fn is_complete(&self) -> bool {
        let has_all = |subscriber: &Subscriber| {
            let mut pairs = self.streams.iter().zip(subscriber.heard.iter().flatten());
            pairs.all(|(stream, heard)| {
                let mut due = heard.missing.numbers().chain(heard.next..stream.next);
                !due.any(|number| stream.is_acknowledged(number))
            })
        };
        self.in_flight() == 0 && self.subscribers.iter().all(has_all)
    }

    /// Ends the run. Acknowledged messages that are still missing count as lost.
    pub fn end(&mut self) {
        for subscriber in 0..self.subscribers.len() {
            let heard = self.subscribers[subscriber].heard.take();
            for (stream, heard) in heard.into_iter().flatten().enumerate() {
                let rest = heard.next..self.streams[stream].next;
                self.count_lost(subscriber, stream, heard.missing.numbers().chain(rest));
            }
        }
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// The cases of this fault, if there are any.
    pub fn found(&self, fault: Fault) -> Option<&Cases> {
        self.found.get(&fault)
    }

    /// Counts each `missing` message as lost if it was acknowledged.
    fn count_lost(&mut self, subscriber: usize, stream: usize, missing: impl Iterator<Item = u64>) {
        for number in missing {
            let sent = &self.streams[stream];
            if sent.is_acknowledged(number) {
                let message = Some((sent.topic.clone(), number));
                self.add(Fault::Lost, subscriber, message, sent.marked(number));
            }
        }
    }

    fn add(
        &mut self,
        fault: Fault,
        subscriber: usize,
        message: Option<(String, u64)>,
        moment: Option<Moment>,
    ) {
        let client = self.subscribers[subscriber].name.clone();
        let example = Example {
            client,
            message,
            moment,
        };
        self.add_example(fault, example);
    }

    fn add_example(&mut self, fault: Fault, example: Example) {
        let cases = self.found.entry(fault).or_default();
        cases.count += 1;
        if cases.examples.len() < EXAMPLES_MAX {
            cases.examples.push(example);
        }
    }
}

/// Builds a payload from the message's topic and number.
pub fn payload(topic: &str, number: u64) -> String {
    format!("{topic} {number}")
}

fn number(topic: &str, payload: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(payload).ok()?;
    text.strip_prefix(topic)?.strip_prefix(' ')?.parse().ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

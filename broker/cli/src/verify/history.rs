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
/// A sample records when and at which address a message was acknowledged. These are the interval and limit per stream.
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
    pub address_index: usize,
}

/// One case of a fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Example {
    /// The subscriber, or the client whose session was lost.
    pub client: String,
    /// The topic and number of the message.
    pub message: Option<(String, u64)>,
    /// For a lost message, the time of its acknowledgement, to one second. `None` if that sample was already discarded.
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
    /// Deliveries that were still due when the user interrupted the wait.
    pub unchecked: u64,
    /// Deliveries that were still due to a subscriber without a connection when the patience ended.
    pub undecided: u64,
}

/// The messages of one publisher at one QoS. Each stream has its own topic and is numbered from 0.
#[derive(Debug)]
struct Stream {
    topic: String,
    qos: QoS,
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
            last.address_index != moment.address_index || last.at + MARK_EVERY <= moment.at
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
    /// The subscriber's connection has ended, and it has no new one yet.
    is_away: bool,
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
        self.subscribers.push(Subscriber {
            name,
            heard: None,
            is_away: false,
        });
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

    pub fn connected(&mut self, subscriber: usize) {
        self.subscribers[subscriber].is_away = false;
    }

    pub fn disconnected(&mut self, subscriber: usize) {
        self.subscribers[subscriber].is_away = true;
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

    /// Ends the run. Acknowledged messages that are still missing count as lost, unless they may wait for their subscriber.
    pub fn end(&mut self) {
        for subscriber in 0..self.subscribers.len() {
            if self.subscribers[subscriber].is_away {
                self.counts.undecided += self.due(subscriber);
                self.unsubscribed(subscriber);
                continue;
            }
            let heard = self.subscribers[subscriber].heard.take();
            for (stream, heard) in heard.into_iter().flatten().enumerate() {
                let rest = heard.next..self.streams[stream].next;
                self.count_lost(subscriber, stream, heard.missing.numbers().chain(rest));
            }
        }
    }

    /// Ends the run early. Only gaps count as losses, because the broker may still have the messages after the last delivery.
    pub fn interrupt(&mut self) {
        for subscriber in 0..self.subscribers.len() {
            self.counts.unchecked += self.due(subscriber);
            self.unsubscribed(subscriber);
        }
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// The cases of this fault, if there are any.
    pub fn found(&self, fault: Fault) -> Option<&Cases> {
        self.found.get(&fault)
    }

    /// Counts the acknowledged messages that follow a subscriber's last delivery in each stream.
    fn due(&self, subscriber: usize) -> u64 {
        let heard = self.subscribers[subscriber].heard.iter().flatten();
        let due = self.streams.iter().zip(heard).flat_map(|(stream, heard)| {
            (heard.next..stream.next).filter(move |number| stream.is_acknowledged(*number))
        });
        due.count() as u64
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
mod tests {
    use super::*;

    const TOPIC: [&str; 2] = ["t/1", "t/2"];

    fn moment(second: u64) -> Moment {
        Moment {
            at: SystemTime::UNIX_EPOCH + Duration::from_secs(second),
            address_index: 0,
        }
    }

    /// One publisher at QoS 1 (stream 0) and QoS 2 (stream 1), one subscriber.
    fn history() -> History {
        let mut history = History::default();
        history.add_stream(TOPIC[0].to_owned(), QoS::AtLeastOnce);
        history.add_stream(TOPIC[1].to_owned(), QoS::ExactlyOnce);
        history.add_subscriber("s0".to_owned());
        history.subscribed(0);
        history
    }

    impl History {
        /// Sends and acknowledges `count` messages.
        fn publish(&mut self, stream: usize, count: usize) {
            for _ in 0..count {
                let number = self.send(stream);
                self.acknowledged(stream, number, moment(number));
            }
        }

        fn hear(&mut self, stream: usize, numbers: &[u64]) {
            for number in numbers {
                let topic = TOPIC[stream];
                let text = payload(topic, *number);
                self.heard(0, topic, text.as_bytes(), moment(100 + number));
            }
        }

        /// The faults at the end, each with its messages.
        fn faults(mut self) -> Vec<(Fault, Vec<u64>)> {
            self.end();
            let numbers = |cases: Cases| {
                assert_eq!(cases.count, cases.examples.len() as u64);
                let messages = cases.examples.into_iter();
                messages.filter_map(|case| Some(case.message?.1)).collect()
            };
            let found = self.found.into_iter();
            found
                .map(|(fault, cases)| (fault, numbers(cases)))
                .collect()
        }
    }

    #[test]
    fn ordered_delivery_passes_and_qos_1_may_repeat() {
        for stream in 0..2 {
            let mut history = history();
            history.publish(stream, 4);
            assert!(!history.is_complete());
            history.hear(stream, &[0, 1, 2]);
            if stream == 0 {
                history.hear(stream, &[1, 2]);
                assert_eq!(history.counts().repeated, 2);
            }
            history.hear(stream, &[3]);
            assert!(history.is_complete());
            assert_eq!(history.counts().delivered, 4);
            assert_eq!(history.faults(), []);
        }
    }

    #[test]
    fn an_acknowledged_message_that_never_comes_is_lost() {
        let mut history = history();
        history.publish(0, 5);
        history.hear(0, &[0, 2, 3]);
        assert!(!history.is_complete());
        history.end();
        let lost = history.found(Fault::Lost).unwrap();
        let when = |case: &Example| (case.message.clone().unwrap().1, case.moment);
        let cases: Vec<_> = lost.examples.iter().map(when).collect();
        assert_eq!(cases, [(1, Some(moment(1))), (4, Some(moment(4)))]);
        assert_eq!(lost.examples[0].client, "s0");
    }

    #[test]
    fn unacknowledged_or_refused_messages_need_not_arrive() {
        let mut history = history();
        history.publish(0, 1);
        let [refused, open] = [history.send(0), history.send(0)];
        history.refused(0, refused);
        history.hear(0, &[0]);
        assert_eq!((history.in_flight(), history.is_complete()), (1, false));
        history.acknowledged(0, open, moment(9));
        assert!(!history.is_complete());
        history.hear(0, &[open]);
        assert!(history.is_complete());
        history.send(0);
        assert_eq!(history.faults(), []);
    }

    #[test]
    fn a_qos_2_duplicate_is_a_fault_unless_the_publisher_lost_its_session() {
        let mut history = history();
        history.publish(1, 3);
        history.send_anew(1, 1);
        history.hear(1, &[0, 1, 1, 2, 0]);
        assert_eq!(history.counts().repeated, 1);
        assert_eq!(history.faults(), [(Fault::Doubled, vec![0])]);
    }

    #[test]
    fn a_first_delivery_after_a_later_message_is_reordered() {
        let mut history = history();
        history.publish(0, 5);
        history.hear(0, &[0, 3, 1, 2, 3, 4]);
        assert!(history.is_complete());
        assert_eq!(history.faults(), [(Fault::Reordered, vec![1, 2])]);
    }

    #[test]
    fn order_is_not_checked_across_streams() {
        let mut history = history();
        history.publish(0, 2);
        history.publish(1, 2);
        history.hear(1, &[0, 1]);
        history.hear(0, &[0, 1]);
        assert_eq!(history.faults(), []);
    }

    #[test]
    fn a_message_that_was_never_sent_is_a_fault() {
        let mut history = history();
        history.publish(0, 1);
        history.hear(0, &[0, 1]);
        history.heard(0, TOPIC[0], b"t/2 0", moment(0));
        history.heard(0, "t/3", b"t/3 0", moment(0));
        assert_eq!(history.faults(), [(Fault::Unexpected, vec![1, 0, 0])]);
    }

    #[test]
    fn a_lost_session_is_reported_with_its_client() {
        let mut history = history();
        history.session_lost("s0", moment(5));
        let example = Example {
            client: "s0".to_owned(),
            message: None,
            moment: Some(moment(5)),
        };
        let cases = history.found(Fault::SessionLost).unwrap();
        assert_eq!(cases.examples, [example]);
    }

    /// A subscriber subscribes again after a lost session. Messages sent in between still count as lost.
    #[test]
    fn resubscribing_does_not_hide_losses() {
        let mut history = history();
        history.publish(0, 2);
        history.subscribed(0);
        history.publish(0, 1);
        history.hear(0, &[2]);
        assert_eq!(history.faults(), [(Fault::Lost, vec![0, 1])]);
    }

    #[test]
    fn only_gaps_count_as_lost_when_a_live_session_ends() {
        let mut history = history();
        history.publish(0, 4);
        history.hear(0, &[0, 2]);
        history.unsubscribed(0);
        history.publish(0, 4);
        history.subscribed(0);
        history.hear(0, &[7]);
        history.publish(0, 1);
        assert_eq!(history.faults(), [(Fault::Lost, vec![1, 8])]);
    }

    #[test]
    fn only_gaps_count_as_lost_when_the_wait_is_interrupted() {
        let mut history = history();
        history.publish(0, 5);
        history.send(0);
        history.hear(0, &[0, 2]);
        history.interrupt();
        assert_eq!(history.counts().unchecked, 2);
        assert_eq!(history.faults(), [(Fault::Lost, vec![1])]);
    }

    #[test]
    fn only_gaps_count_as_lost_for_a_subscriber_that_is_away() {
        for (has_returned, undecided, lost) in [(false, 2, vec![1]), (true, 0, vec![1, 3, 4])] {
            let mut history = history();
            history.publish(0, 5);
            history.hear(0, &[0, 2]);
            history.disconnected(0);
            if has_returned {
                history.connected(0);
            }
            history.end();
            assert_eq!(history.counts().undecided, undecided);
            assert_eq!(history.faults(), [(Fault::Lost, lost)]);
        }
    }

    #[test]
    fn gaps_beyond_the_limit_are_checked_early() {
        let mut history = history();
        let last = 2 * GAPS_MAX as u64 + 3;
        history.publish(0, last as usize + 1);
        for number in (1..=last).step_by(2) {
            history.hear(0, &[number]);
        }
        assert_eq!(history.found(Fault::Lost).unwrap().count, 2);
        history.end();
        let lost = history.found(Fault::Lost).unwrap();
        assert_eq!(lost.count, GAPS_MAX as u64 + 2);
        assert_eq!(lost.examples.len(), EXAMPLES_MAX);
    }
}

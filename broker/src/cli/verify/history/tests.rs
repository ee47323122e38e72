//! Tests that valid histories pass and that faults are detected.

use super::*;

const TOPIC: [&str; 2] = ["t/1", "t/2"];

fn moment(second: u64) -> Moment {
    Moment {
        at: SystemTime::UNIX_EPOCH + Duration::from_secs(second),
        place: 0,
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

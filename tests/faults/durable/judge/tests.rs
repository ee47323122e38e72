//! Records that must fail the check, and nearly identical records that must pass.

use super::super::record::{Connection, Delivery};
use super::*;

/// Messages 0 and 1 are each sent on both publisher connections and acknowledged. One client receives those in `arrived`.
fn record(role: Role, topic: &str, qos: u8, arrived: &[usize]) -> Record {
    let connection = |client| Connection {
        client,
        accepted: Some(0),
        session_present: true,
        ..Connection::default()
    };
    let message = Message {
        topic: topic.to_owned(),
        qos,
        sent_on: vec![1, 2],
        answer: Some((0, 0)),
        ..Message::default()
    };
    let delivery = |&message| Delivery {
        message,
        ..Delivery::default()
    };
    Record {
        roles: [("s", role), ("p", Role::Publisher)].into(),
        connections: ["s", "p", "p"].map(connection).into(),
        messages: vec![message; 2],
        deliveries: arrived.iter().map(delivery).collect(),
        ..Record::default()
    }
}

fn plain(qos: u8, arrived: &[usize]) -> Record {
    record(Role::Subscriber, "load/a", qos, arrived)
}

/// The promises that are broken.
fn broken(record: &Record) -> String {
    let found = check(record);
    let promises: Vec<_> = found
        .iter()
        .filter_map(|line| line.split(':').next())
        .collect();
    promises.join(", ")
}

#[test]
fn lost_duplicated_and_reordered_messages_are_found() {
    assert_eq!(broken(&plain(1, &[0, 1, 0, 1])), "");
    assert_eq!(broken(&plain(1, &[1])), "P1");
    assert_eq!(broken(&plain(2, &[0, 1, 1])), "P2");
    assert_eq!(broken(&plain(1, &[1, 0, 1])), "P9");
    assert_eq!(broken(&plain(1, &[0, 1, 0])), "last value");
}

#[test]
fn redelivery_needs_dup_and_the_same_packet_id() {
    let mut record = plain(1, &[0, 1, 1]);
    record.messages[1].sent_on.pop();
    assert_eq!(broken(&record), "repeat");
    record.deliveries[2].dup = true;
    assert_eq!(broken(&record), "");
    record.deliveries[2].packet_id += 1;
    assert_eq!(broken(&record), "repeat");
}

#[test]
fn jobs_may_be_reordered_but_not_lost_or_duplicated() {
    let jobs = |arrived| broken(&record(Role::Member, "jobs/a", 2, arrived));
    assert_eq!(jobs(&[1, 0]), "");
    assert_eq!(jobs(&[1, 1]), "P1 shared, P2 shared");
}

#[test]
fn a_second_connection_and_a_lost_session_are_found() {
    let mut record = plain(1, &[0, 1]);
    record.connections[1].end = Some((End::LeftOpen, 0));
    record.connections[2].session_present = false;
    assert_eq!(broken(&record), "P4, session present");
}

#[test]
fn a_will_is_due_only_without_disconnect_and_precedes_later_messages() {
    let after = |end, arrived: &[usize]| {
        let mut record = plain(1, arrived);
        record.connections[1].end = Some((end, 0));
        (record.messages[0].is_will, record.messages[0].answer) = (true, None);
        record.messages[1].sent_on = vec![2];
        broken(&record)
    };
    assert_eq!(after(End::Cut, &[0, 1]), "");
    assert_eq!(after(End::Cut, &[1]), "P5");
    assert_eq!(after(End::Cut, &[1, 0]), "P5 order, last value");
    assert_eq!(after(End::Goodbye, &[1]), "");
    assert_eq!(after(End::Goodbye, &[0, 1]), "P5");
}

#[test]
fn an_older_retained_message_is_found_at_a_node_and_in_a_replay() {
    let ends = |replayed, stored: [usize; 2]| {
        let mut record = record(Role::Latecomer(1), "last/a", 1, &[replayed]);
        record.messages[1].retain = true;
        record.retained = stored
            .map(|number| [("last/a".to_owned(), number)].into())
            .into();
        broken(&record)
    };
    assert_eq!(ends(1, [1, 1]), "");
    assert_eq!(ends(0, [1, 1]), "last value");
    assert_eq!(ends(1, [1, 0]), "last value, P6");
}

#[test]
fn secrets_are_withheld_only_while_forbidden() {
    let mut record = record(Role::Guarded, "load/secret", 1, &[1]);
    assert_eq!(broken(&record), "P1");
    record.faults.push((Fault::Rules, 0..=9));
    record.forbidden.push(0..=9);
    assert_eq!(broken(&record), "rules");
    record.deliveries[0].at = 10;
    assert_eq!(broken(&record), "");
}

//! Tests for a lane and its translation, step by step.

#![allow(clippy::unwrap_used)]

use flotte_mqtt::property::{Properties, Property};

use super::*;
use crate::bridge::local::text;
use crate::bridge::translation::Route;
use crate::config::bridge::{Config, Direction, Topic};

const OK: ReasonCode = ReasonCode::Success;

/// A lane from the broker "here" to "there" that turns `local/...` into `remote/...`.
fn lane(limits: Limits) -> Lane {
    let topic = |filter: &str, qos| Topic {
        filter: filter.into(),
        qos: Some(qos),
        ..Topic::default()
    };
    let config = Config {
        topics: vec![topic("fast", QoS::AtMostOnce), topic("#", QoS::ExactlyOnce)],
        local_prefix: "local/".into(),
        remote_prefix: "remote/".into(),
        ..Config::default()
    };
    let routes = Route::all(&config.mappings().unwrap(), Direction::Out);
    let translation = Translation::new(&routes, (&text("here"), &text("there")), 3);
    Lane::new(translation, Version::V5, limits)
}

fn id(number: u16) -> PacketId {
    PacketId::new(number).unwrap()
}

fn via(name: &str) -> Properties {
    vec![Property::user(text("flotte-via"), text(name))].into()
}

fn message(topic: &str, qos: u8, number: u16) -> Publish {
    Publish {
        dup: qos > 0,
        qos: qos.try_into().unwrap(),
        retain: true,
        topic: text(topic),
        packet_id: PacketId::new(number),
        properties: Properties::new(),
        payload: "x".into(),
    }
}

fn crossed(topic: &str, qos: u8, number: u16) -> Packet {
    Packet::Publish(Publish {
        properties: via("here"),
        ..message(topic, qos, number)
    })
}

/// Takes the packets for the source and for the target.
fn sent(lane: &mut Lane) -> (Vec<Packet>, Vec<Packet>) {
    let outputs = &mut lane.outputs;
    (
        outputs.to_source.split_off(0),
        outputs.to_target.split_off(0),
    )
}

#[test]
fn qos_2_keeps_its_id_and_each_step_waits_for_the_target() {
    let mut lane = lane(Limits::NONE);
    lane.handle_publish(message("local/a", 2, 7));
    lane.handle_publish(message("local/a", 2, 7));
    assert_eq!(sent(&mut lane), (vec![], vec![crossed("remote/a", 2, 7)]));
    lane.handle_received(id(7), OK);
    assert_eq!(
        sent(&mut lane),
        (vec![PubRec::new(id(7), OK).into()], vec![])
    );
    lane.handle_release(id(7));
    assert_eq!(
        sent(&mut lane),
        (vec![], vec![PubRel::new(id(7), OK).into()])
    );
    assert!(lane.in_flight() == 1);
    lane.handle_complete(id(7));
    assert_eq!(
        sent(&mut lane),
        (vec![PubComp::new(id(7), OK).into()], vec![])
    );
    assert!(lane.in_flight() == 0 && lane.outputs.crossed == 1);
}

#[test]
fn messages_beyond_the_window_wait_unless_they_have_qos_0() {
    let mut lane = lane(Limits {
        receive_maximum: 1,
        ..Limits::NONE
    });
    lane.handle_publish(message("local/a", 1, 1));
    lane.handle_publish(message("local/b", 1, 2));
    lane.handle_publish(message("local/c", 0, 0));
    // The target cannot acknowledge what it has not got.
    lane.handle_ack(id(2), OK);
    let first = vec![crossed("remote/a", 1, 1), crossed("remote/c", 0, 0)];
    assert_eq!(sent(&mut lane), (vec![], first));
    lane.handle_ack(id(1), OK);
    let rest = vec![crossed("remote/b", 1, 2)];
    assert_eq!(sent(&mut lane), (vec![PubAck::new(id(1), OK).into()], rest));
}

#[test]
fn a_target_without_qos_2_never_sees_its_packets() {
    let mut lane = lane(Limits {
        qos: QoS::AtLeastOnce,
        ..Limits::NONE
    });
    lane.handle_publish(message("local/a", 2, 1));
    lane.handle_ack(id(1), OK);
    lane.handle_release(id(1));
    let answers = vec![
        PubRec::new(id(1), OK).into(),
        PubComp::new(id(1), OK).into(),
    ];
    assert_eq!(sent(&mut lane), (answers, vec![crossed("remote/a", 1, 1)]));
    assert!(lane.in_flight() == 0);
}

#[test]
fn the_first_topic_that_matches_limits_the_qos() {
    let mut lane = lane(Limits::NONE);
    lane.handle_publish(message("local/fast", 1, 1));
    lane.handle_publish(message("local", 0, 0));
    let both = vec![crossed("remote/fast", 0, 0), crossed("remote", 0, 0)];
    assert_eq!(sent(&mut lane), (vec![PubAck::new(id(1), OK).into()], both));
}

#[test]
fn a_message_that_cannot_cross_is_acknowledged_and_counted() {
    let plain = message("local/a", 1, 1);
    for (given, why) in [
        (
            Publish {
                properties: via("there"),
                ..plain.clone()
            },
            Dropped::Loop,
        ),
        (
            Publish {
                properties: via("here"),
                ..plain.clone()
            },
            Dropped::Loop,
        ),
        (
            Publish {
                payload: vec![0; 100].into(),
                ..plain.clone()
            },
            Dropped::TooLarge,
        ),
        (message("other", 1, 1), Dropped::NoTopic),
        (message("local/a/b/c", 1, 1), Dropped::InvalidTopic),
    ] {
        let mut lane = lane(Limits {
            packet_bytes: 100,
            ..Limits::NONE
        });
        lane.handle_publish(given);
        assert_eq!(
            sent(&mut lane),
            (vec![PubAck::new(id(1), OK).into()], vec![])
        );
        assert_eq!(lane.outputs.dropped, [why]);
    }
    let mut lane = lane(Limits::NONE);
    lane.handle_publish(Publish {
        properties: via("elsewhere"),
        ..plain
    });
    lane.handle_ack(id(1), ReasonCode::NotAuthorized);
    assert_eq!(sent(&mut lane).0, [PubAck::new(id(1), OK).into()]);
    assert_eq!(
        lane.outputs.dropped,
        [Dropped::Refused(ReasonCode::NotAuthorized)]
    );
}

#[test]
fn a_stopping_lane_finishes_what_it_began_and_acknowledges_nothing_else() {
    let mut lane = lane(Limits::NONE);
    lane.handle_publish(message("local/a", 1, 1));
    lane.stop();
    lane.handle_publish(message("local/b", 1, 2));
    lane.handle_ack(id(1), OK);
    assert_eq!(
        sent(&mut lane),
        (
            vec![PubAck::new(id(1), OK).into()],
            vec![crossed("remote/a", 1, 1)]
        )
    );
    assert!(lane.in_flight() == 0);
}

#[test]
fn a_message_that_ends_each_line_is_found_and_dropped() {
    let (mut suspects, mut queue, mut lines) = (Suspects::default(), vec![1, 2, 3], 0);
    while !queue.is_empty() {
        lines += 1;
        let mut lane = lane(Limits::NONE);
        lane.suspect(suspects);
        queue
            .iter()
            .for_each(|number| lane.handle_publish(message("local/a", 1, *number)));
        // The target closes at message 2. Its answers before that are lost if it had more than one message.
        while let [Packet::Publish(only)] = &lane.outputs.to_target.split_off(0)[..]
            && let Some(fine) = only.packet_id.filter(|got| *got != id(2))
        {
            lane.handle_ack(fine, OK);
        }
        suspects = lane.handle_disconnect(ReasonCode::TopicNameInvalid);
        let answers = sent(&mut lane).0;
        queue.retain(|number| !answers.contains(&PubAck::new(id(*number), OK).into()));
        assert_eq!(
            lane.outputs.dropped.len(),
            usize::from(lines == 3),
            "line {lines}"
        );
    }
    assert_eq!(lines, 4);
}

#[test]
fn a_prefix_that_is_removed_uncovers_no_dollar_topic() {
    let config = Config {
        topics: vec![Topic {
            filter: "#".into(),
            ..Topic::default()
        }],
        local_prefix: "local/".into(),
        ..Config::default()
    };
    let routes = Route::all(&config.mappings().unwrap(), Direction::Out);
    let translation = Translation::new(&routes, (&text("here"), &text("there")), 9);
    assert!(translation.apply(message("local/a/$b", 0, 0)).is_ok());
    assert_eq!(
        translation.apply(message("local/$SYS/a", 0, 0)),
        Err(Dropped::InvalidTopic)
    );
}

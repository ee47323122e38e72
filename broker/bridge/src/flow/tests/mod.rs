//! Step-by-step tests of a flow.

mod limited;

use std::time::Duration;

use flotte_config::bridge::{Config, Direction, Topic};
use flotte_mqtt::property::{Properties, Property};

use super::*;
use crate::local::text;
use crate::translation::Route;

const OK: ReasonCode = ReasonCode::Success;

impl Flow {
    fn take(&mut self, message: Publish) {
        self.handle_publish(message, |_| false);
    }
}

/// A flow from the broker "here" to "there" that turns `local/...` into `remote/...`.
fn flow(limits: Limits) -> Flow {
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
    let translation = Translation::new(&routes, &text("here"), &text("there"), 3);
    Flow::new(
        translation,
        Version::V4,
        limits,
        Refusals::Temporary,
        Instant::now(),
    )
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
fn sent(flow: &mut Flow) -> (Vec<Packet>, Vec<Packet>) {
    let outputs = &mut flow.outputs;
    (
        outputs.to_source.split_off(0),
        outputs.to_target.split_off(0),
    )
}

#[test]
fn qos_2_keeps_its_id_and_each_step_waits_for_the_target() {
    let mut flow = flow(Limits::NONE);
    flow.take(message("local/a", 2, 7));
    flow.take(message("local/a", 2, 7));
    assert_eq!(sent(&mut flow), (vec![], vec![crossed("remote/a", 2, 7)]));
    flow.handle_received(id(7), OK);
    assert_eq!(
        sent(&mut flow),
        (vec![PubRec::new(id(7), OK).into()], vec![])
    );
    flow.handle_release(id(7));
    assert_eq!(
        sent(&mut flow),
        (vec![], vec![PubRel::new(id(7), OK).into()])
    );
    assert!(flow.in_flight() == 1);
    flow.handle_complete(id(7));
    assert_eq!(
        sent(&mut flow),
        (vec![PubComp::new(id(7), OK).into()], vec![])
    );
    assert!(flow.in_flight() == 0 && flow.outputs.crossed == 1);
}

#[test]
fn messages_beyond_the_window_wait_unless_they_have_qos_0() {
    let mut flow = flow(Limits {
        receive_maximum: 1,
        ..Limits::NONE
    });
    flow.take(message("local/a", 1, 1));
    flow.take(message("local/b", 1, 2));
    flow.take(message("local/c", 0, 0));
    // The target cannot acknowledge what it has not got.
    flow.handle_ack(id(2), OK);
    let first = vec![crossed("remote/a", 1, 1), crossed("remote/c", 0, 0)];
    assert_eq!(sent(&mut flow), (vec![], first));
    flow.handle_ack(id(1), OK);
    let rest = vec![crossed("remote/b", 1, 2)];
    assert_eq!(sent(&mut flow), (vec![PubAck::new(id(1), OK).into()], rest));
}

#[test]
fn a_target_without_qos_2_never_sees_its_packets() {
    let mut flow = flow(Limits {
        qos: QoS::AtLeastOnce,
        ..Limits::NONE
    });
    flow.take(message("local/a", 2, 1));
    flow.handle_ack(id(1), OK);
    flow.handle_release(id(1));
    let answers = vec![
        PubRec::new(id(1), OK).into(),
        PubComp::new(id(1), OK).into(),
    ];
    assert_eq!(sent(&mut flow), (answers, vec![crossed("remote/a", 1, 1)]));
    assert!(flow.in_flight() == 0);
}

#[test]
fn the_first_topic_that_matches_limits_the_qos() {
    let mut flow = flow(Limits::NONE);
    flow.take(message("local/fast", 1, 1));
    flow.take(message("local", 0, 0));
    let both = vec![crossed("remote/fast", 0, 0), crossed("remote", 0, 0)];
    assert_eq!(sent(&mut flow), (vec![PubAck::new(id(1), OK).into()], both));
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
        let mut flow = flow(Limits {
            packet_bytes: 100,
            ..Limits::NONE
        });
        flow.take(given);
        assert_eq!(
            sent(&mut flow),
            (vec![PubAck::new(id(1), OK).into()], vec![])
        );
        assert_eq!(flow.outputs.dropped, [why]);
    }
    let mut flow = flow(Limits::NONE);
    flow.take(Publish {
        properties: via("elsewhere"),
        ..plain
    });
    flow.handle_ack(id(1), ReasonCode::NotAuthorized);
    assert_eq!(sent(&mut flow).0, [PubAck::new(id(1), OK).into()]);
    assert_eq!(
        flow.outputs.dropped,
        [Dropped::Refused(ReasonCode::NotAuthorized)]
    );
}

#[test]
fn a_stopping_lane_finishes_what_it_began_and_acknowledges_nothing_else() {
    let mut flow = flow(Limits::NONE);
    flow.take(message("local/a", 1, 1));
    flow.stop();
    flow.take(message("local/b", 1, 2));
    flow.handle_ack(id(1), OK);
    assert_eq!(
        sent(&mut flow),
        (
            vec![PubAck::new(id(1), OK).into()],
            vec![crossed("remote/a", 1, 1)]
        )
    );
    assert!(flow.in_flight() == 0);
}

/// What a target does with a message.
enum Reaction {
    Takes,
    Ends(End),
    Ignores,
}

/// Runs relays with a window of three over a queue of (topic, number), for an hour at most.
struct Run {
    queue: Vec<(&'static str, u16)>,
    taken: Vec<u16>,
    dropped: usize,
    relays: usize,
}

impl Run {
    fn of(
        queue: impl IntoIterator<Item = (&'static str, u16)>,
        mut target: impl FnMut(u16, usize) -> Reaction,
    ) -> Run {
        let mut run = Run {
            queue: queue.into_iter().collect(),
            taken: Vec::new(),
            dropped: 0,
            relays: 0,
        };
        let (mut suspects, began) = (Suspects::default(), Instant::now());
        let mut seconds = (0..3_600)
            .map(|second| began + Duration::from_secs(second))
            .peekable();
        while !run.queue.is_empty() && seconds.peek().is_some() {
            let mut flow = flow(Limits {
                receive_maximum: 3,
                ..Limits::NONE
            });
            (flow.suspects, run.relays) = (suspects, run.relays + 1);
            run.queue
                .iter()
                .for_each(|(topic, number)| flow.take(message(topic, 1, *number)));
            while let Some(now) = seconds
                .next()
                .filter(|_| flow.in_flight() > 0 || !flow.waiting.is_empty())
            {
                flow.handle_time(now);
                if run.has_ended(&mut flow, &mut target) || flow.handle_tick() {
                    break;
                }
            }
            let answers = sent(&mut flow).0;
            run.queue
                .retain(|(_, number)| !answers.contains(&PubAck::new(id(*number), OK).into()));
            run.dropped += flow.outputs.dropped.len();
            suspects = flow.take_suspects();
        }
        run
    }

    /// Plays the target for the packets that the flow has sent.
    fn has_ended(
        &mut self,
        flow: &mut Flow,
        target: &mut impl FnMut(u16, usize) -> Reaction,
    ) -> bool {
        for packet in flow.outputs.to_target.split_off(0) {
            let Packet::Publish(Publish {
                packet_id: Some(id),
                ..
            }) = packet
            else {
                flow.handle_pong();
                continue;
            };
            match target(id.value(), self.relays) {
                Reaction::Takes => {
                    self.taken.push(id.value());
                    flow.handle_ack(id, OK);
                }
                Reaction::Ignores => {}
                Reaction::Ends(end) => {
                    flow.handle_end(end);
                    return true;
                }
            }
        }
        false
    }
}

fn numbered(
    topic: &'static str,
    numbers: std::ops::RangeInclusive<u16>,
) -> impl Iterator<Item = (&'static str, u16)> {
    numbers.map(move |number| (topic, number))
}

#[test]
fn a_message_that_ends_each_relay_is_found_and_dropped() {
    for (end, relays) in [
        (End::Blaming(ReasonCode::NotAuthorized), 4),
        (End::HangUp, 9),
    ] {
        let run = Run::of(numbered("local/a", 1..=9), |number, _| match number {
            2 => Reaction::Ends(end),
            _ => Reaction::Takes,
        });
        assert_eq!(run.taken, [1, 3, 4, 5, 6, 7, 8, 9]);
        assert_eq!((run.dropped, run.relays), (1, relays), "{end:?}");
    }
}

#[test]
fn many_refused_messages_do_not_block_the_few_behind_them() {
    let queue = numbered("local/refused", 1..=40).chain(numbered("local/fine", 41..=43));
    let run = Run::of(queue, |number, _| match number {
        ..=40 => Reaction::Ends(End::HangUp),
        _ => Reaction::Takes,
    });
    assert_eq!((run.taken, run.dropped), (vec![41, 42, 43], 3));
}

#[test]
fn a_target_that_hangs_up_at_everything_for_a_while_loses_nothing() {
    for outage in 1..60 {
        let queue = numbered("local/a", 1..=1).chain(numbered("local/b", 2..=2));
        let run = Run::of(queue.chain(numbered("local/c", 3..=3)), |_, relay| {
            match relay <= outage {
                true => Reaction::Ends(End::HangUp),
                false => Reaction::Takes,
            }
        });
        assert_eq!((run.taken.len(), run.dropped), (3, 0), "{outage}");
        let run = Run::of(numbered("local/a", 1..=9), |_, relay| {
            match relay <= outage {
                true => Reaction::Ends(End::HangUp),
                false => Reaction::Takes,
            }
        });
        // Only the witness has overtaken others.
        assert!(
            run.taken.len() == 9 && run.taken[1..].is_sorted(),
            "{outage}: {:?}",
            run.taken
        );
    }
}

#[test]
fn a_lone_message_is_never_dropped_for_hang_ups_and_is_tried_once_a_minute() {
    let run = Run::of(numbered("local/a", 1..=1), |_, _| {
        Reaction::Ends(End::HangUp)
    });
    assert_eq!((run.dropped, run.queue.len()), (0, 1));
    assert!((55..75).contains(&run.relays), "{}", run.relays);
}

#[test]
fn messages_that_the_target_ignores_are_sent_again_and_then_dropped() {
    let target = |ignoring_relays: usize| {
        move |number: u16, relay| match number % 2 == 1 && number < 6 && relay <= ignoring_relays {
            true => Reaction::Ignores,
            false => Reaction::Takes,
        }
    };
    let run = Run::of(numbered("local/a", 1..=8), target(1));
    assert_eq!((run.taken.len(), run.dropped, run.relays), (8, 0, 2));
    let run = Run::of(numbered("local/a", 1..=8), |number, _| {
        if number <= 5 {
            Reaction::Ignores
        } else {
            Reaction::Takes
        }
    });
    assert_eq!(
        (run.taken, run.dropped),
        (vec![6, 7, 8], 0),
        "they fill the window"
    );
    let run = Run::of(numbered("local/a", 1..=100), target(usize::MAX));
    assert_eq!((BTreeSet::from_iter(run.taken).len(), run.dropped), (97, 3));
}

#[test]
fn rare_messages_prove_that_one_is_ignored() {
    let (mut flow, mut queue) = (flow(Limits::NONE), vec![1]);
    flow.take(message("local/a", 1, 1));
    for second in 1..400 {
        flow.handle_time(flow.now + Duration::from_secs(1));
        if second % 97 == 0 {
            queue.push(second);
            flow.take(message("local/a", 1, second));
        }
        if flow.handle_tick() {
            let carried = (flow.take_suspects(), flow.now);
            flow = self::flow(Limits::NONE);
            (flow.suspects, flow.now) = carried;
            queue
                .iter()
                .for_each(|number| flow.take(message("local/a", 1, *number)));
        }
        flow.handle_pong();
        queue
            .iter()
            .filter(|number| **number != 1)
            .for_each(|number| flow.handle_ack(id(*number), OK));
        let answers = sent(&mut flow).0;
        queue.retain(|number| !answers.contains(&PubAck::new(id(*number), OK).into()));
        assert!(
            queue.iter().all(|came| *came == 1 || second - came < 3),
            "{queue:?} at {second}"
        );
    }
    assert_eq!((queue.len(), flow.outputs.dropped.len()), (0, 1));
}

#[test]
fn qos_0_waits_for_the_end_of_a_probe() {
    let mut first = flow(Limits::NONE);
    first.take(message("local/a", 1, 1));
    first.handle_end(End::HangUp);
    let mut flow = flow(Limits::NONE);
    flow.suspects = first.take_suspects();
    flow.take(message("local/a", 1, 1));
    flow.take(message("local/b", 0, 0));
    flow.handle_pong();
    assert_eq!(
        sent(&mut flow).1,
        [Packet::PingReq, crossed("remote/a", 1, 1)]
    );
    flow.handle_ack(id(1), OK);
    assert_eq!(sent(&mut flow).1, [crossed("remote/b", 0, 0)]);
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
    let translation = Translation::new(&routes, &text("here"), &text("there"), 9);
    assert!(translation.apply(message("local/a/$b", 0, 0)).is_ok());
    assert_eq!(
        translation.apply(message("local/$SYS/a", 0, 0)),
        Err(Dropped::InvalidTopic)
    );
}

//! Tests that each attempt of a retained QoS 0 will gets the way of the first.

use flotte_cluster_types::level::FeatureLevel;
use retain_reply::Result::{Finished, Ordered, OrderedQuota, Overtaken, Stored};

use super::*;

fn rig() -> Rig {
    let mut rig = Rig::new();
    (rig.state.level, rig.entry_level) = (FeatureLevel::KNOWN, FeatureLevel::KNOWN.number());
    rig
}

fn of(publisher: &'static str, qos: u32, payload: &'static str) -> Retain {
    Retain {
        message: Some(RetainedMessage {
            publisher: publisher.into(),
            qos,
            ..message("d/1", payload)
        }),
        ..Retain::default()
    }
}

/// A will that was held back, of a connection that ended at index 1.
fn will(key: u64) -> Retain {
    Retain {
        outbox_key: Some(OutboxKey {
            group: 1,
            key,
            floor: key,
        }),
        ended_index: 1,
        ..of("device", 0, "offline")
    }
}

fn run(rig: &mut Rig, retain: Retain) -> retain_reply::Result {
    let reply = rig.run(node(1, 1), Command::Retain(retain));
    RetainReply::decode(reply).unwrap().result()
}

#[test]
fn an_ordered_will_stays_ordered_if_the_store_refuses_it() {
    let mut rig = rig();
    run(&mut rig, of("device", 1, ""));
    let too_large = Retain {
        bytes_max: 1,
        ..will(1)
    };
    assert_eq!(run(&mut rig, too_large), OrderedQuota);
    assert_eq!(run(&mut rig, will(1)), Ordered);
}

#[test]
fn a_will_yields_at_all_its_attempts_or_at_none() {
    let mut rig = rig();
    run(&mut rig, of("device", 1, "online"));
    assert_eq!(run(&mut rig, will(1)), Ordered);
    run(&mut rig, of("other", 0, "newer"));
    assert_eq!(run(&mut rig, will(1)), Ordered);

    assert_eq!(run(&mut rig, will(2)), Overtaken);
    run(&mut rig, of("device", 1, "online"));
    assert_eq!(run(&mut rig, will(2)), Overtaken);
    assert_eq!(rig.retained("d/1").unwrap(), "online");
    assert_eq!(run(&mut rig, will(1)), Finished);
}

#[test]
fn a_will_keeps_its_way_when_its_topic_becomes_a_device_topic() {
    let mut rig = rig();
    assert_eq!(run(&mut rig, will(1)), Stored);
    assert_eq!(run(&mut rig, of("device", 1, "online")), Ordered);
    device_topics::begin_move(&mut rig);
    let before = rig.state.outcome_before_move(&will(1), 0);
    assert_eq!(before.map(|(_, outcome)| outcome), Some(Stored));
}

//! Tests of wills that were held back, and of the index at which an incarnation ends.

use flotte_cluster_types::level::FeatureLevel;
use retain_reply::Result::{Overtaken, Stored};

use super::*;

fn up_of(id: u64, process: u64, seen_index: u64) -> Command {
    Command::Up(Up {
        name: format!("n{id}"),
        feature_level: FeatureLevel::KNOWN.number(),
        process,
        seen_index,
        ..Up::default()
    })
}

/// Three nodes of the highest level, each in incarnation 2 and process 1.
fn current() -> Rig {
    let mut rig = Rig::new();
    for id in 1..=3 {
        rig.run(node(id, 2), up_of(id, 1, 0));
    }
    rig
}

/// Retains the client's name on the topic `t`.
fn say(rig: &mut Rig, client: &'static str, ended_index: u64) -> retain_reply::Result {
    let retain = Retain {
        message: Some(RetainedMessage {
            publisher: client.into(),
            ..message("t", client)
        }),
        ended_index,
        ..Retain::default()
    };
    let reply = rig.run(node(1, 2), Command::Retain(retain));
    RetainReply::decode(reply).unwrap().result()
}

fn down_at(incarnation: u64, seen_index: u64) -> Command {
    Command::Down(Down {
        node_id: 2,
        incarnation,
        term: TERM,
        cut: false,
        seen_index,
    })
}

#[test]
fn a_will_yields_only_to_a_message_after_its_end() {
    let mut rig = current();
    say(&mut rig, "new", 0);
    let stored = rig.index;
    assert_eq!(say(&mut rig, "old", stored - 1), Overtaken);
    assert_eq!(rig.retained("t").unwrap(), "new");
    assert_eq!(say(&mut rig, "old", stored), Stored);
    assert_eq!(rig.retained("t").unwrap(), "old");
}

#[test]
fn a_will_does_not_yield_to_its_own_client_or_to_another_held_will() {
    let mut rig = current();
    let ended = rig.index;
    say(&mut rig, "a", 0);
    assert_eq!(say(&mut rig, "a", ended), Stored);
    assert_eq!(say(&mut rig, "b", ended), Stored);
}

#[test]
fn an_incarnation_ends_at_the_last_index_that_it_saw() {
    let mut rig = current();
    let (seen, ended) = (rig.index, |rig: &Rig| rig.state.ended_index(node(2, 2)));
    say(&mut rig, "a", 0);
    rig.run(node(1, 2), down_at(2, seen));
    assert_eq!(ended(&rig), seen);
    rig.run(node(2, 3), up_of(2, 2, seen + 1));
    assert_eq!(ended(&rig), seen, "it was Down already");
    let seen = rig.index;
    rig.run(node(2, 4), up_of(2, 3, seen));
    assert_eq!(ended(&rig), seen, "a restart without a Down");
    rig.run(node(2, 5), up_of(2, 3, seen));
    assert_eq!(ended(&rig), rig.index, "the same process");
}

#[test]
fn the_end_of_an_incarnation_is_still_known_when_a_new_node_has_replaced_it() {
    let mut rig = current();
    let seen = rig.index;
    rig.run(node(1, 2), down_at(2, seen));
    let namesake = flotte_proto::Join {
        node_id: 9,
        name: "n2".into(),
        feature_level: FeatureLevel::KNOWN.number(),
        ..Default::default()
    };
    rig.run(node(1, 2), Command::Join(namesake));
    assert!(rig.state.is_banned(node(2, 2).node));
    assert_eq!(rig.state.ended_index(node(2, 2)), seen);
}

#[test]
fn the_end_of_an_incarnation_is_not_recorded_below_its_feature_level() {
    let mut rig = Rig::new();
    rig.run(node(1, 1), down_at(1, 3));
    assert_eq!(rig.state.ended_index(node(2, 1)), 0);
}

#[test]
fn the_end_of_a_term_is_known_during_the_next_one() {
    let mut rig = current();
    let end = rig.index;
    assert_eq!(rig.state.last_index_of(TERM), Some(end));
    let mut effects = Effects::default();
    let applied = rig.state.apply(end + 1, TERM + 2, &[], &mut effects);
    assert!(applied.is_ok());
    let ends = [TERM, TERM + 1, TERM + 2].map(|term| rig.state.last_index_of(term));
    assert_eq!(ends, [Some(end), None, Some(end + 1)]);
}

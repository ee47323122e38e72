//! Tests of the steps that add a pattern of device topics.

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::change_device_topics::Step;
use flotte_proto::{ChangeDeviceTopics, Origin};
use retain_reply::Result::{Moved, Overtaken, Stored};

use super::*;

const PATTERN: &str = "d/{client}";

/// Returns the reason of a refusal.
fn step(rig: &mut Rig, step: Step, pattern: &str, proposed_index: u64) -> String {
    let command = Command::ChangeDeviceTopics(ChangeDeviceTopics {
        step: step.into(),
        pattern: pattern.into(),
        proposed_index,
        topics: Vec::new(),
    });
    let sequence = rig.sequences.get_mut(&node(1, 1)).unwrap();
    (*sequence, rig.index) = (*sequence + 1, rig.index + 1);
    let batch = Batch {
        node_id: 1,
        incarnation: 1,
        sequence: *sequence,
        commands: vec![command.into_bytes()],
        ..Batch::default()
    };
    let entry = GroupEntry {
        batches: vec![batch],
        feature_level: FeatureLevel::PATTERN_MOVES.number(),
        ..GroupEntry::default()
    };
    let reply = rig.state.apply(
        rig.index,
        TERM,
        &entry.encode_to_vec(),
        &mut Effects::default(),
    );
    rig.check_snapshot();
    match EntryReply::decode(reply.unwrap())
        .unwrap()
        .batches
        .remove(0)
        .result
    {
        Some(batch_reply::Result::Replies(mut all)) => {
            RefusedReply::decode(all.replies.remove(0)).unwrap().reason
        }
        other => panic!("not applied: {other:?}"),
    }
}

fn propose(rig: &mut Rig) -> u64 {
    assert_eq!(step(rig, Step::Propose, PATTERN, 0), "");
    rig.index
}

#[test]
fn a_message_that_fits_ends_a_proposal() {
    let mut rig = Rig::new();
    let first = propose(&mut rig);
    assert_eq!(rig.retain("d/1", "x"), Stored);
    assert!(step(&mut rig, Step::Declare, PATTERN, first).contains("retained meanwhile"));
    // The search for the first proposal says nothing about the second.
    propose(&mut rig);
    assert_ne!(step(&mut rig, Step::Declare, PATTERN, first), "");
    assert!(rig.state.device_patterns().declared().is_empty());
}

#[test]
fn a_declared_pattern_keeps_its_messages_out_of_the_meta_group() {
    let mut rig = Rig::new();
    let proposed = propose(&mut rig);
    assert_eq!(rig.retain("d/1/more", "x"), Stored);
    assert_eq!(step(&mut rig, Step::Declare, PATTERN, proposed), "");
    assert_eq!(rig.retain("d/1", "x"), Moved);
    assert_eq!(rig.state.retained().len(), 1);
    assert!(step(&mut rig, Step::Propose, "{client}/7", 0).contains("also fit"));
    let leads = |rig: &Rig| {
        rig.state
            .device_patterns()
            .active()
            .leads_to(b"d/1", GroupId(1))
    };
    assert!(!leads(&rig) && rig.state.device_patterns().inactive().is_some());
    assert_eq!(step(&mut rig, Step::Activate, PATTERN, 0), "");
    assert!(leads(&rig) && rig.state.device_patterns().inactive().is_none());
}

/// Returns the number of the move.
pub(super) fn begin_move(rig: &mut Rig) -> u64 {
    assert_eq!(step(rig, Step::ProposeMove, PATTERN, 0), "");
    let proposed = rig.index;
    assert_eq!(rig.retain("d/last", "x"), Stored);
    assert_eq!(step(rig, Step::Declare, PATTERN, proposed), "");
    rig.index
}

#[test]
fn a_move_runs_alone_and_only_its_leader_ends_it() {
    let mut rig = Rig::new();
    let number = begin_move(&mut rig);
    assert_eq!(rig.retain("d/last", ""), Moved);
    assert_eq!(rig.state.leftover("d/last").map(|(_, of)| of), Some(number));
    assert_eq!(step(&mut rig, Step::ProposeMove, PATTERN, 0), "");
    for (one, pattern) in [
        (Step::Propose, "e/{client}"),
        (Step::ProposeMove, "e/{client}"),
        (Step::Activate, PATTERN),
    ] {
        assert!(step(&mut rig, one, pattern, 0).contains("`d/{client}` is still being added"));
    }
    assert_eq!(step(&mut rig, Step::Activate, PATTERN, number), "");
    assert_eq!(step(&mut rig, Step::ProposeMove, "e/{client}", 0), "");
}

#[test]
fn fences_and_keys_from_before_a_move_still_count() {
    let mut rig = Rig::new();
    let of = |epoch, key: Option<u64>| Retain {
        message: Some(message("d/1", "x")),
        origin: Some(Origin {
            epoch,
            overtakes: epoch == 2,
            ..Origin::default()
        }),
        outbox_key: key.map(|key| OutboxKey {
            group: 1,
            key,
            floor: 0,
        }),
        ..Retain::default()
    };
    assert_eq!(rig.retain_with("d/1", "x", of(2, Some(7))), Stored);
    begin_move(&mut rig);
    let outcomes = [
        (of(1, None), 100),
        (of(1, None), 70_000),
        (of(2, Some(7)), 70_000),
        (of(2, Some(8)), 100),
    ];
    let outcomes = outcomes.map(|(retain, now_ms)| {
        rig.state
            .outcome_before_move(&retain, now_ms)
            .map(|(_, outcome)| outcome)
    });
    assert_eq!(outcomes, [Some(Overtaken), None, Some(Stored), None]);
}

#[test]
fn founders_of_an_older_version_get_no_patterns() {
    for level in [FeatureLevel::EXACT_QUEUES, FeatureLevel::DEVICE_TOPICS] {
        let mut state = MetaState {
            level,
            ..MetaState::default()
        };
        state.found_device_topics(&[PATTERN.to_owned()]);
        assert_eq!(
            state.device_patterns().active().is_empty(),
            level < FeatureLevel::DEVICE_TOPICS
        );
    }
}

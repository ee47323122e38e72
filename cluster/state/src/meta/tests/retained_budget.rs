//! Tests of the memory that retained messages may take.

use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::machine::Machine;
use flotte_proto::SetRetainedBudget;
use retain_reply::Result::{Deleted, Quota, Stored};

use super::*;

/// The nodes come Up again, with room for this many messages of four bytes.
fn with_budget(level: u32, messages: [u64; 3]) -> Rig {
    let mut rig = Rig::new();
    for incarnation in [2, 3] {
        for (id, count) in (1..).zip(messages) {
            let up = Up {
                name: format!("n{id}"),
                feature_level: level,
                retained_budget: count * retained_memory(4, 0),
                ..Up::default()
            };
            rig.run(node(id, incarnation), Command::Up(up));
        }
    }
    rig
}

fn say(rig: &mut Rig, topic: &'static str, payload: &'static str) -> retain_reply::Result {
    let retain = Retain {
        message: Some(message(topic, payload)),
        ..Retain::default()
    };
    let reply = rig.run(node(1, 3), Command::Retain(retain));
    RetainReply::decode(reply).unwrap().result()
}

#[test]
fn the_smallest_member_bounds_the_messages_even_while_it_is_down() {
    let mut rig = with_budget(FeatureLevel::KNOWN.number(), [0, 9, 2]);
    rig.run(node(1, 3), down(node(3, 3)));
    let results = ["a", "b", "c"].map(|topic| say(&mut rig, topic, "123"));
    assert_eq!(results, [Stored, Stored, Quota]);
    rig.run(node(1, 3), Command::Forget(Forget { node_id: 3 }));
    assert_eq!(say(&mut rig, "c", "123"), Stored);
}

#[test]
fn above_the_room_messages_can_be_replaced_and_deleted() {
    let mut rig = with_budget(FeatureLevel::EXACT_QUEUES.number(), [2, 2, 2]);
    say(&mut rig, "a", "123");
    say(&mut rig, "b", "123");
    rig.state.set_retained_budget(NodeId(2), 1);
    let results = ["456", "4567", "4", ""].map(|payload| say(&mut rig, "a", payload));
    assert_eq!(results, [Stored, Quota, Stored, Deleted]);
    assert_eq!(rig.state.retained().memory(), retained_memory(4, 0));
}

#[test]
fn a_stored_topic_follows_its_device_in_a_full_store() {
    let mut rig = with_budget(FeatureLevel::KNOWN.number(), [20, 20, 20]);
    let grow = |rig: &mut Rig, bytes: usize| say(rig, "large", "x".repeat(bytes).leak());
    say(&mut rig, "a", "9");
    assert_eq!(grow(&mut rig, 2_700), Stored);
    assert_eq!(say(&mut rig, "new", "1"), Quota);
    assert_eq!(
        [4_000, 2_900].map(|bytes| grow(&mut rig, bytes)),
        [Quota, Stored]
    );
    let mut sizes = (3_000..9_000).step_by(100);
    let refused = sizes.find(|bytes| grow(&mut rig, *bytes) == Quota);
    assert!((5_000..6_000).contains(&refused.unwrap()), "{refused:?}");
    rig.state.set_retained_budget(NodeId(2), 1);
    assert_eq!(
        ["10", "offline"].map(|payload| say(&mut rig, "a", payload)),
        [Stored; 2]
    );
}

#[test]
fn no_room_counts_below_its_feature_level() {
    let rig = with_budget(7, [1, 1, 1]);
    assert_eq!(rig.state.retained_budget(), None);
    let command = Some(Command::SetRetainedBudget(SetRetainedBudget { bytes: 1 }));
    let encoded = Bytes::from(MetaCommand { command }.encode_to_vec());
    assert!(read_command(encoded.clone(), FeatureLevel::WILL_CHANGES).is_err());
    assert!(read_command(encoded, FeatureLevel::EXACT_QUEUES).is_ok());
}

#[test]
fn an_installed_snapshot_shares_the_messages_that_have_not_changed() {
    let (mut rig, machine) = (Rig::new(), MetaMachine::default());
    let install = |rig: &Rig| {
        let mut bytes = Vec::new();
        crate::snapshot::write_records(rig.state.records(), &mut bytes).unwrap();
        machine.restore(rig.index, &mut bytes.as_slice()).unwrap();
        Vec::from_iter(machine.read().retained().tree().iter().cloned())
    };
    rig.retain("a", "1");
    rig.retain("b", "1");
    let before = install(&rig);
    rig.retain("b", "2");
    let after = install(&rig);
    assert!(std::ptr::eq(before[0].payload(), after[0].payload()));
    assert_eq!(after[1].payload(), b"2");
}

//! Tests of mixed versions: the cluster uses the level that all nodes support, and rejects nodes below that level.

use flotte_cluster_types::level::FeatureLevel;

use super::*;

fn up_of(name: &str, feature_level: u32) -> Command {
    Command::Up(Up {
        name: name.into(),
        feature_level,
        ..Up::default()
    })
}

fn level(rig: &Rig) -> u32 {
    rig.state.feature_level().number()
}

/// Returns the reason why an Up is rejected.
fn refusal(rig: &mut Rig, from: NodeRef, name: &str, known: u32) -> String {
    let (reply, _) = rig.batch(from, 1, vec![up_of(name, known)]);
    match reply.result {
        Some(batch_reply::Result::Refused(why)) => why,
        other => panic!("{other:?}"),
    }
}

/// A cluster of three whose nodes all know level 2.
fn raised() -> Rig {
    let mut rig = Rig::new();
    for id in 1..=3 {
        rig.run(node(id, 2), up_of(&format!("n{id}"), 2));
    }
    assert_eq!(level(&rig), 2);
    rig
}

#[test]
fn a_mixed_cluster_uses_the_lower_level_until_the_last_node_is_raised() {
    let mut rig = Rig::new();
    assert_eq!(level(&rig), 1, "no node reported a level");
    rig.run(node(1, 2), up_of("n1", 2));
    rig.run(node(2, 2), up_of("n2", 3));
    assert_eq!(level(&rig), 1);
    rig.run(node(3, 2), up_of("n3", 2));
    assert_eq!(level(&rig), 2, "with this command, at this index");
    assert_eq!(rig.state.feature_level(), FeatureLevel::from_wire(2));
}

#[test]
fn a_node_that_is_down_counts_until_it_is_forgotten() {
    let mut rig = Rig::new();
    rig.run(node(1, 2), up_of("n1", 2));
    rig.run(node(2, 2), up_of("n2", 2));
    rig.run(node(1, 2), down(node(3, 1)));
    assert_eq!(level(&rig), 1, "it may return with its old level");
    let forget = Command::Forget(flotte_proto::Forget { node_id: 3 });
    rig.run(node(1, 2), forget);
    assert_eq!(level(&rig), 2);
}

#[test]
fn a_node_below_the_cluster_level_cannot_come_up() {
    let mut rig = raised();
    let why = refusal(&mut rig, node(3, 3), "n3", 1);
    assert!(why.contains("\"n3\" knows feature level 1"), "{why}");
    assert!(why.contains("the cluster uses level 2"), "{why}");
    assert!(
        rig.state.is_up(node(3, 2)),
        "the previous incarnation is not affected"
    );
    rig.run(node(3, 4), up_of("n3", 2));
    assert_eq!(level(&rig), 2);
}

#[test]
fn a_node_below_the_cluster_level_cannot_join() {
    let mut rig = raised();
    let join = |known| {
        Command::Join(Join {
            node_id: 8,
            name: "n8".into(),
            feature_level: known,
            ..Join::default()
        })
    };
    let reply = rig.run(node(1, 2), join(1));
    let why = flotte_proto::RefusedReply::decode(reply).unwrap().reason;
    assert!(why.contains("needs a newer version"), "{why}");
    assert!(!rig.state.members().contains_key(&NodeId(8)));
    assert!(rig.run(node(1, 2), join(3)).is_empty());
    assert_eq!(level(&rig), 2, "the others support only level 2");
}

/// The node had already handed over all its replicas when an operator cancelled its leave.
#[test]
fn a_member_that_is_not_leaving_cannot_remove_itself() {
    let forget = || Command::Forget(flotte_proto::Forget { node_id: 2 });
    let mut rig = raised();
    let reply = rig.run(node(2, 2), forget());
    let why = flotte_proto::RefusedReply::decode(reply).unwrap().reason;
    assert!(why.contains("is to stay"), "{why}");
    assert!(rig.state.is_up(node(2, 2)));
    rig.run(node(1, 2), leaving(2));
    assert!(rig.run(node(2, 2), forget()).is_empty());
    assert!(!rig.state.members().contains_key(&NodeId(2)));
}

fn leaving(id: u64) -> Command {
    Command::Leaving(Leaving {
        node_id: id,
        ..Leaving::default()
    })
}

#[test]
fn the_level_never_falls_and_survives_a_snapshot() {
    let mut rig = raised();
    rig.run(node(1, 2), leaving(1));
    rig.run(
        node(1, 2),
        Command::Forget(flotte_proto::Forget { node_id: 1 }),
    );
    let mut restored = MetaState::default();
    for record in rig.state.records() {
        restored.restore(record).unwrap();
    }
    assert_eq!(restored.feature_level(), FeatureLevel::from_wire(2));
    assert_eq!(restored.records(), rig.state.records());
}

#[test]
fn a_ban_needs_its_level_and_survives_a_snapshot() {
    let add = Command::AddBan(flotte_proto::AddBan {
        target: Some(BanTarget::User("ann".into()).to_wire()),
        ..Default::default()
    });
    for (feature_level, bans) in [(5, 0), (6, 1)] {
        let mut rig = Rig::new();
        let mut entry = GroupEntry::decode(&*unknown(node(1, 1), 2, feature_level)).unwrap();
        entry.batches[0].commands = vec![add.clone().into_bytes()];
        let (entry, mut effects) = (entry.encode_to_vec(), Effects::default());
        rig.state.apply(9, TERM, &entry, &mut effects).unwrap();
        assert_eq!((effects.bans, effects.void.len()), (bans == 1, 1 - bans));
        let mut restored = MetaState::default();
        for record in rig.state.records() {
            restored.restore(record).unwrap();
        }
        assert_eq!(restored.bans().count(0), bans);
    }
}

/// An entry of this feature level, with a member's batch that holds an unknown command.
fn unknown(from: NodeRef, sequence: u64, feature_level: u32) -> Vec<u8> {
    let batch = Batch {
        node_id: from.node.0,
        incarnation: from.incarnation,
        sequence,
        commands: vec![Bytes::from_static(&[0x9a, 0x06, 0x00])],
        ..Batch::default()
    };
    let entry = GroupEntry {
        copies_max: 0,
        comparison: None,
        spill: None,
        time_ms: 1,
        batches: vec![batch],
        feature_level,
    };
    entry.encode_to_vec()
}

#[test]
fn an_entry_of_a_higher_level_stops_the_node_with_its_number() {
    let mut rig = Rig::new();
    let entry = unknown(node(1, 1), 2, FeatureLevel::KNOWN.number() + 1);
    let refused = rig.state.apply(5, TERM, &entry, &mut Effects::default());
    let why = refused.unwrap_err().to_string();
    assert!(
        why.contains("entry 5") && why.contains("a newer one"),
        "{why}"
    );
}

/// No correct node writes such an entry, whether its version is newer or older.
#[test]
fn a_batch_that_no_version_can_apply_is_skipped() {
    for level in [0, 1, FeatureLevel::KNOWN.number()] {
        let mut rig = Rig::new();
        let before = rig.state.records();
        let mut effects = Effects::default();
        let entry = unknown(node(1, 1), 2, level);
        let reply = rig.state.apply(rig.index + 1, TERM, &entry, &mut effects);
        let reply = EntryReply::decode(reply.unwrap())
            .unwrap()
            .batches
            .remove(0);
        assert!(
            matches!(&reply.result, Some(batch_reply::Result::Refused(why)) if why.contains("command 99")),
            "{reply:?}"
        );
        assert_eq!(effects.void.len(), 1);
        // Only the head record changes, because it holds the index.
        assert_eq!(rig.state.records()[1..], before[1..]);
        // The sequence number was not used up.
        assert!(rig.run(node(1, 1), up_of("n1", 2)).is_empty());
    }
}

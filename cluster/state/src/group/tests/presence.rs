//! The presence events of a client.

use flotte_cluster_types::replica::INDEX_STEP;
use flotte_proto::{BeginPresence, PresenceDone, PresenceEvent, Purge};
use proptest::prelude::*;

use super::*;

fn watched(node: NodeRef, expiry_s: u32) -> Open {
    Open {
        presence_node: Some(format!("n{}", node.node.0)),
        ..open(false, expiry_s)
    }
}

fn close(epoch: u64) -> Command {
    Command::Close(Close {
        client: "c".into(),
        epoch,
        reason: Some("lost".into()),
        ..Close::default()
    })
}

fn offline(epoch: u64) -> Command {
    Command::Offline(Offline {
        client: "c".into(),
        epoch,
        ..Offline::default()
    })
}

fn purge() -> Command {
    Command::Purge(Purge {
        client: "c".into(),
        ..Purge::default()
    })
}

fn begin(epoch: u64) -> Command {
    Command::BeginPresence(BeginPresence {
        client: "c".into(),
        epoch,
        node: "n1".into(),
    })
}

fn events(rig: &Rig) -> String {
    let shown = |one: &PresenceEvent| {
        format!(
            "{} {} {}",
            one.epoch,
            one.node,
            one.reason.as_deref().unwrap_or("+")
        )
    };
    Vec::from_iter(rig.state.presence().starting_at(0).map(shown)).join(", ")
}

#[test]
fn each_end_has_its_reason_and_its_own_node() {
    let mut rig = Rig::default();
    rig.open(A, watched(A, 60));
    rig.open(B, watched(B, 60));
    rig.run(A, close(1));
    rig.run(B, close(2));
    rig.open(A, watched(A, 0));
    rig.run(B, offline(3));
    assert_eq!(
        events(&rig),
        "1 n1 +, 1 n1 taken_over, 2 n2 +, 2 n2 lost, 3 n1 +, 3 n1 node_down"
    );

    rig.run(B, Command::PresenceDone(PresenceDone { floor: u64::MAX }));
    rig.open(A, watched(A, 0));
    rig.open(NodeRef::new(1, 2), watched(A, 0));
    rig.run(B, purge());
    rig.open(B, watched(B, 0));
    rig.close(B, 6, true);
    assert_eq!(
        events(&rig),
        "4 n1 +, 4 n1 node_down, 5 n1 +, 5 n1 kicked, 6 n2 +, 6 n2 gone"
    );
}

#[test]
fn a_connection_has_no_events_until_its_node_asks() {
    let mut rig = Rig::default();
    rig.open(A, open(true, 0));
    rig.run(A, close(1));
    rig.open(A, open(true, 0));
    assert_eq!(rig.state.presence().head_record(), None);
    for command in [begin(1), begin(2), begin(2), close(2), begin(2)] {
        rig.run(A, command);
    }
    assert_eq!(events(&rig), "2 n1 +, 2 n1 lost");
}

#[test]
fn keys_jump_in_a_recovery() {
    let mut rig = Rig::default();
    rig.open(A, watched(A, 0));
    rig.index = INDEX_STEP;
    rig.run(B, offline(1));
    assert_eq!(rig.state.presence().starting_at(INDEX_STEP).count(), 1);
}

#[test]
fn a_full_list_drops_and_counts_the_oldest_events() {
    let mut events = PresenceEvents::default();
    let event = PresenceEvent {
        client: vec![0; 1 << 20].into(),
        ..PresenceEvent::default()
    };
    (0..100).for_each(|_| events.push(event.clone(), 1));
    assert_eq!((events.dropped(), events.floor()), (5, 6));
    events.remove_below(101);
    assert_eq!((events.dropped(), events.bytes()), (5, 0));
}

proptest! {
    #[test]
    fn the_events_of_a_client_alternate_and_the_last_is_true(
        steps in prop::collection::vec((0..8, any::<bool>(), 0..2_u64, 0..2_u32), 1..40),
    ) {
        let mut rig = Rig::default();
        for (kind, is_at_a, age, expiry_s) in steps {
            let (node, epoch) = (if is_at_a { A } else { B }, rig.state.last_epoch().saturating_sub(age));
            let queue = (kind == 1).then(Default::default);
            let command = match kind {
                0..=2 => rig.having_seen(epoch, Open { queue, ..watched(node, expiry_s) }),
                3 => close(epoch),
                4 => offline(epoch),
                5 => purge(),
                6 => begin(epoch),
                _ => Command::End(End { client: "c".into(), epoch }),
            };
            rig.now_ms += 600;
            rig.run(node, command);

            // The epochs begin at the time of the first entry.
            let mut wanted = Vec::from_iter((601..=rig.state.last_epoch()).flat_map(|epoch| [(epoch, false), (epoch, true)]));
            if rig.state.client(b"c").is_some_and(Client::is_connected) {
                wanted.pop();
            }
            let found = rig.state.presence().starting_at(0).map(|one| (one.epoch, one.reason.is_some()));
            prop_assert_eq!(Vec::from_iter(found), wanted);
        }
    }
}

//! Tests of late events in durable sessions: reconnects, timers, and commands of previous connections.

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{DropExpired, Origin, Release, ReleaseReply, SettleReply};

use super::*;
use crate::entries::InvalidCommand;

#[test]
fn a_session_whose_expiry_has_passed_is_not_resumed_before_its_end_is_committed() {
    for (away_ms, is_present) in [(9_999, true), (10_000, false)] {
        let mut rig = Rig::default();
        let opened = rig.open(A, durable("c"));
        rig.run(A, subscribe("c", opened.epoch));
        rig.close(A, opened.epoch, true);
        rig.enqueue(message("1"));
        rig.now_ms += away_ms;
        assert_eq!(rig.open(B, durable("c")).session_present, is_present);
        assert_eq!(rig.depth("c"), Some(is_present.into()));
    }
}

#[test]
fn a_session_that_was_resumed_without_expiry_ends_with_a_takeover() {
    let mut rig = Rig::default();
    rig.open(A, durable("c"));
    let last = Open {
        expiry_s: 0,
        ..durable("c")
    };
    assert!(rig.open(A, last).session_present);
    assert!(!rig.open(B, durable("c")).session_present);
}

#[test]
fn a_will_whose_delay_has_passed_is_not_dropped_by_a_return() {
    for (away_ms, wills) in [(1_999, 0), (2_000, 1)] {
        let mut rig = Rig::default();
        let first = Open {
            will: will(2),
            ..durable("c")
        };
        let opened = rig.open(A, first);
        rig.close(A, opened.epoch, false);
        rig.now_ms += away_ms;
        assert!(rig.open(B, durable("c")).session_present);
        assert_eq!(rig.wills().len(), wills);
    }
}

/// A replica restored from a snapshot knows only the limits of the last connection.
#[test]
fn the_last_connection_decides_whether_qos_0_is_queued() {
    for qos0 in [false, true] {
        let with = |qos0| Open {
            queue: Some(QueueLimits { qos0, ..LIMITS }),
            ..durable("c")
        };
        let mut rig = Rig::default();
        let opened = rig.open(A, with(!qos0));
        rig.run(A, subscribe("c", opened.epoch));
        let (_, effects) = rig.run(B, rig.up_to_date(with(qos0)));
        let mut at_most_once = message("1");
        at_most_once.message.as_mut().unwrap().qos = 0;
        rig.enqueue(at_most_once);
        assert_eq!(rig.depth("c"), Some(qos0.into()));
        assert_eq!(effects.unwanted.len(), 1, "its route is checked");
    }
}

#[test]
fn a_previous_connection_may_not_continue_with_qos_2() {
    let mut rig = Rig::default();
    let epochs = [A, B].map(|node| rig.open(node, durable("c")).epoch);
    let elsewhere = epochs.map(|epoch| {
        let release = Release {
            client: "c".into(),
            epoch,
            packet_ids: vec![1],
        };
        let (reply, _) = rig.run(A, Command::Release(release));
        ReleaseReply::decode(reply).unwrap().elsewhere
    });
    assert_eq!(elsewhere, [true, false]);
    let sessions = Vec::from(epochs.map(|epoch| SettledSession {
        client: "c".into(),
        epoch,
        ..SettledSession::default()
    }));
    let (reply, _) = rig.run(A, Command::Settle(Settle { sessions }));
    assert_eq!(SettleReply::decode(reply).unwrap().elsewhere, [0]);
}

#[test]
fn a_publisher_overtakes_unless_its_previous_connection_was_settled() {
    let mut rig = Rig::default();
    let first = rig.open(A, durable("c"));
    rig.close(A, first.epoch, true);
    assert!(!rig.open(B, durable("c")).overtakes);
    assert!(rig.open(A, durable("c")).overtakes, "still connected");
    rig.now_ms += crate::fences::FENCED_MS;
    let offline = rig
        .state
        .orphans(|node| node != A, 1, &mut Default::default())
        .remove(0);
    rig.run(B, offline);
    assert!(rig.open(B, durable("c")).overtakes, "its node is gone");
}

#[test]
fn a_publisher_without_a_session_overtakes_after_the_death_of_its_node() {
    for level in [FeatureLevel::SCOPED_FENCES, FeatureLevel::FULL_FENCES] {
        let (mut rig, is_fenced) = (Rig::default(), level == FeatureLevel::FULL_FENCES);
        rig.older_level = Some(level.number());
        let clean = || Open {
            clean: true,
            expiry_s: 0,
            ..durable("c")
        };
        rig.open(B, clean());
        let offline = rig
            .state
            .orphans(|node| node != B, 1, &mut Default::default());
        rig.run(A, offline[0].clone());
        assert_eq!(rig.open(A, clean()).overtakes, is_fenced);
    }
}

#[test]
fn a_connection_that_overtakes_waits_for_one_that_has_just_ended() {
    use crate::fences::FENCED_MS;
    use crate::group::HANDOVER_MS;
    for (visit_ms, gap_ms, awaited) in
        [(900, 0, B.node.0), (900, HANDOVER_MS, 0), (FENCED_MS, 0, 0)]
    {
        let mut rig = Rig::default();
        rig.open(A, durable("c"));
        let second = rig.open(B, durable("c"));
        rig.now_ms += visit_ms;
        rig.close(B, second.epoch, true);
        rig.now_ms += gap_ms;
        assert_eq!(rig.open(A, durable("c")).unsettled_at, awaited);
    }
}

#[test]
fn a_message_that_its_publisher_has_overtaken_is_not_queued() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    rig.run(A, subscribe("c", opened.epoch));
    let of = |epoch, overtakes| Enqueue {
        publisher: "p".into(),
        origin: Some(Origin {
            epoch,
            overtakes,
            ..Default::default()
        }),
        ..message("1")
    };
    assert!(!rig.enqueue(of(5, true)).0.overtaken);
    assert!(rig.enqueue(of(4, false)).0.overtaken);
    assert_eq!(rig.depth("c"), Some(1));
}

/// The client may have reconnected while the command was in flight.
#[test]
fn expired_messages_that_may_have_been_sent_stay() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    rig.run(A, subscribe("c", opened.epoch));
    let mut expiring = message("1");
    expiring.message.as_mut().unwrap().expiry_ms = Some(10);
    for _ in 0..7 {
        rig.enqueue(expiring.clone());
    }
    rig.now_ms += 10;
    let sweep = Command::DropExpired(DropExpired {
        clients: vec!["c".into()],
        shares: Vec::new(),
    });
    rig.run(B, sweep.clone());
    assert_eq!(rig.depth("c"), Some(7));
    rig.close(A, opened.epoch, true);
    rig.run(B, sweep);
    assert_eq!(rig.depth("c"), Some(LIMITS.window.into()));
}

#[test]
fn commands_of_durable_sessions_wait_for_their_feature_level() {
    let command = Some(Command::Enqueue(message("1")));
    let command = Bytes::from(SessionCommand { command }.encode_to_vec());
    let early = read_command(command.clone(), FeatureLevel::OWNED_CLIENTS);
    assert!(matches!(early, Err(InvalidCommand::Early(_))));
    assert!(read_command(command, FeatureLevel::DURABLE_SESSIONS).is_ok());
}

//! Tests of the rules for queues, and of queues that give way.

use flotte_cluster_types::machine::FrozenState;
use flotte_proto::{ApplyQueueRules, GiveWay, JoinShare, LeaveShare, Measure, QueueRule};

use super::*;
use crate::group::frozen::Frozen;

/// The bytes that each message of these tests counts.
const BYTES: u64 = 132;
const SHARE: &str = "$share/jobs/a/#";

fn roomy(overflow: Overflow) -> QueueLimits {
    QueueLimits {
        messages: u32::MAX,
        overflow: overflow.into(),
        ..LIMITS
    }
}

impl Rig {
    /// Makes a session that subscribes. Returns its epoch.
    fn subscriber(&mut self, client: &'static str, overflow: Overflow) -> u64 {
        let open = Open {
            queue: Some(roomy(overflow)),
            user: Some(format!("user-of-{client}")),
            ..durable(client)
        };
        let epoch = self.open(A, open).epoch;
        self.run(A, subscribe(client, epoch));
        epoch
    }

    fn absent(&mut self, client: &'static str, overflow: Overflow) {
        let close = Close {
            client: client.into(),
            epoch: self.subscriber(client, overflow),
            sent_end: Some(0),
            ..Close::default()
        };
        self.run(A, Command::Close(close));
    }

    fn absent_member(&mut self) {
        let join = JoinShare {
            share: SHARE.into(),
            client: "m".into(),
            epoch: 1,
            options: 1,
            durable: true,
            limits: Some(roomy(Overflow::DropOld)),
            ..JoinShare::default()
        };
        self.run(A, Command::JoinShare(join));
        let leave = LeaveShare {
            share: SHARE.into(),
            client: "m".into(),
            epoch: 1,
            ..LeaveShare::default()
        };
        self.run(A, Command::LeaveShare(leave));
    }

    /// Enqueues for the sessions and for the share. Returns whether a queue has refused the last message.
    fn fill(&mut self, count: usize) -> bool {
        let refused = (0..count).map(|_| {
            let shared = Enqueue {
                share: SHARE.into(),
                ..message("x")
            };
            self.enqueue(shared);
            self.enqueue(message("x")).0.refused
        });
        refused.fold(false, |_, refused| refused)
    }

    fn share_depth(&self) -> u64 {
        let queues = self.state.sessions().shares().queues();
        queues.map(|queue| queue.messages).sum()
    }

    fn give_way(&mut self, from: NodeRef, trim: Option<u64>, stop: Option<u64>) {
        let asked = GiveWay {
            trim_bytes: trim.map(|messages| messages * BYTES),
            stop_bytes: stop.map(|messages| messages * BYTES),
            measure: Measure::Resident.into(),
            connected_bytes: 0,
            ..GiveWay::default()
        };
        self.run(from, Command::GiveWay(asked));
    }
}

#[test]
fn a_connected_client_is_neither_cut_nor_stopped_within_its_allowance() {
    let mut rig = Rig::default();
    rig.absent("absent", Overflow::DropOld);
    rig.subscriber("connected", Overflow::DropOld);
    rig.fill(20);
    let asked = GiveWay {
        trim_bytes: Some(3 * BYTES),
        stop_bytes: Some(3 * BYTES),
        measure: Measure::Whole.into(),
        connected_bytes: 25 * BYTES,
        ..GiveWay::default()
    };
    rig.run(A, Command::GiveWay(asked));
    let depths = |rig: &Rig| ["absent", "connected"].map(|client| rig.depth(client).unwrap());
    assert_eq!(depths(&rig), [3, 20]);
    rig.fill(10);
    assert_eq!(depths(&rig), [3, 25]);
    let sizes = rig.state.sessions().sizes(Measure::Whole);
    assert_eq!(sizes.largest(25 * BYTES).yielding, 3 * BYTES);
}

#[test]
fn a_cut_takes_only_unsent_copies_from_large_queues_that_drop_old_ones() {
    let mut rig = Rig::default();
    rig.absent("large", Overflow::DropOld);
    rig.absent("keeps", Overflow::Refuse);
    rig.subscriber("connected", Overflow::DropOld);
    rig.absent_member();
    rig.fill(18);
    rig.absent("small", Overflow::DropOld);
    rig.fill(2);
    let largest = rig.state.sessions().sizes(Measure::Whole).largest(0);
    assert_eq!(
        (largest.yielding, largest.keeping),
        (20 * BYTES, 20 * BYTES)
    );
    rig.give_way(A, Some(3), None);
    let depths = ["large", "keeps", "connected", "small"].map(|client| rig.depth(client).unwrap());
    assert_eq!((depths, rig.share_depth()), ([3, 20, 5, 2], 3));
    assert_eq!(rig.state.backlog().copies, 33, "each drop is counted");
}

#[test]
fn a_shortage_of_memory_spares_payloads_that_files_can_take() {
    let mut rig = Rig::default();
    rig.absent("c", Overflow::DropOld);
    let mut large = message("");
    large.message.as_mut().unwrap().payload = vec![0; 50_000].into();
    rig.enqueue(large.clone());
    rig.enqueue(large);
    rig.give_way(A, Some(4), None);
    assert_eq!(rig.depth("c"), Some(2));
    let whole = GiveWay {
        trim_bytes: Some(60_000),
        ..GiveWay::default()
    };
    rig.run(A, Command::GiveWay(whole));
    assert_eq!(rig.depth("c"), Some(1));
}

#[test]
fn a_snapshot_that_is_being_written_does_not_count_as_backlog() {
    let mut rig = Rig::default();
    rig.absent("c", Overflow::DropOld);
    rig.fill(10);
    let _frozen = rig.state.sessions.freeze();
    let before = rig.state.backlog();
    rig.give_way(A, Some(1), None);
    assert_eq!(rig.state.backlog().memory_bytes, before.memory_bytes / 10);
}

#[test]
fn the_lowest_stop_holds_until_its_node_lifts_it_or_falls_silent() {
    let mut rig = Rig::default();
    rig.absent("c", Overflow::Refuse);
    rig.absent_member();
    rig.give_way(A, None, Some(4));
    rig.give_way(B, None, Some(9));
    rig.give_way(B, None, None);
    assert!(rig.fill(6));
    assert_eq!((rig.depth("c"), rig.share_depth()), (Some(4), 4));
    rig.give_way(A, None, None);
    assert!(!rig.fill(1));
    rig.give_way(B, None, Some(1));
    assert!(rig.fill(1));
    rig.now_ms += 5_000;
    assert!(!rig.fill(1));
    assert_eq!(rig.depth("c"), Some(6));
}

#[test]
fn a_group_with_too_many_copies_stops_its_longer_queues() {
    let mut rig = Rig {
        copies_max: 12,
        ..Rig::default()
    };
    rig.absent("long", Overflow::DropOld);
    rig.fill(20);
    rig.absent("short", Overflow::DropOld);
    rig.fill(20);
    assert_eq!((rig.depth("long"), rig.depth("short")), (Some(12), Some(6)));
}

/// A snapshot gives the sessions their slots in the order of their ids.
#[test]
fn a_replica_from_a_snapshot_drops_the_same_copies_of_a_broadcast() {
    const CLIENTS: [&str; 4] = ["d", "c", "b", "a"];
    for (copies_max, overflow) in
        (8..12).flat_map(|max| [(max, Overflow::DropOld), (max, Overflow::Refuse)])
    {
        let [mut original, mut restored] = [(); 2].map(|()| {
            let mut rig = Rig {
                copies_max,
                ..Rig::default()
            };
            CLIENTS
                .iter()
                .for_each(|client| rig.absent(client, overflow));
            rig
        });
        let mut restoring = Restoring::default();
        for record in original.state.records().unwrap() {
            restoring.restore(record).unwrap();
        }
        restored.state = restoring.done().unwrap();
        let [original, restored] = [&mut original, &mut restored]
            .map(|rig| (rig.fill(5), CLIENTS.map(|client| rig.depth(client))));
        assert_eq!(original, restored, "{copies_max}");
    }
}

#[test]
fn rules_reach_absent_sessions_and_shares() {
    let mut rig = Rig::default();
    for client in ["own", "a-1", "b-1", "other"] {
        rig.absent(client, Overflow::DropOld);
    }
    rig.absent_member();
    let rule =
        |client: Option<&str>, user: Option<&str>, share: Option<&str>, messages| QueueRule {
            client: client.map(Into::into),
            user: user.map(Into::into),
            share: share.map(Into::into),
            limits: (messages > 0).then_some(QueueLimits { messages, ..LIMITS }),
        };
    let rules = vec![
        rule(Some("own"), None, None, 0),
        rule(Some("a-*"), Some("nobody"), None, 7),
        rule(Some("a-*"), None, None, 1),
        rule(None, Some("user-of-?-1"), None, 2),
        rule(None, None, Some("j*"), 3),
        rule(None, None, None, 4),
    ];
    rig.run(A, Command::ApplyQueueRules(ApplyQueueRules { rules }));
    rig.fill(9);
    let depths = ["own", "a-1", "b-1", "other"].map(|client| rig.depth(client).unwrap());
    assert_eq!((depths, rig.share_depth()), ([9, 1, 2, 4], 3));
}

#[test]
fn a_full_session_drops_its_own_oldest_messages_but_none_from_a_shared_queue() {
    let mut rig = Rig::default();
    let epoch = rig.open(A, durable("c")).epoch;
    rig.run(A, subscribe("c", epoch));
    let to = Some(Addressee {
        client: "c".into(),
        epoch,
        connected: true,
        ..Addressee::default()
    });
    let own = || message("own");
    let moved = Enqueue {
        to,
        ..message("moved")
    };
    for one in std::iter::repeat_with(own).take(5).chain([moved]) {
        rig.enqueue(one);
    }
    let sizes = rig.state.sessions().sizes(Measure::Whole);
    assert_eq!(sizes.connected.yielding, 0, "a cut would free nothing");
    (0..20).for_each(|_| drop(rig.enqueue(message("new"))));
    let records = rig.state.records().unwrap();
    let payloads = records
        .into_iter()
        .filter_map(|record| match record.record {
            Some(flotte_proto::group_record::Record::Message(stored)) => {
                Some(stored.message?.payload)
            }
            _ => None,
        });
    let kept = [&["own"; 5][..], &["moved"], &["new"; 4]].concat();
    assert_eq!(Vec::from_iter(payloads), kept);
}

/// A node keeps this much disk space free for the next snapshot. If the figure is too high, the node refuses messages too early.
#[test]
fn dropped_messages_that_a_snapshot_still_holds_do_not_count_for_the_next_one() {
    let mut rig = Rig::default();
    rig.absent("absent", Overflow::DropOld);
    rig.absent_member();
    rig.fill(20);
    let (before, _being_written) = (rig.state.bytes(), Frozen::of(&rig.state, None));
    rig.fill(20);
    rig.give_way(A, Some(20), None);
    assert_eq!((rig.depth("absent"), rig.share_depth()), (Some(20), 20));
    assert_eq!(rig.state.bytes(), before);
}

#[test]
fn the_estimated_size_of_small_messages_is_near_their_size_in_a_snapshot() {
    let mut rig = Rig::default();
    rig.absent("absent", Overflow::DropOld);
    rig.absent_member();
    rig.fill(100);
    let mut snapshot = Vec::new();
    let frozen = Box::new(Frozen::of(&rig.state, None));
    frozen.write(&mut snapshot).unwrap();
    let (estimated, written) = (rig.state.bytes(), snapshot.len() as u64);
    assert!(
        (written..2 * written).contains(&estimated),
        "{estimated} bytes estimated, {written} written"
    );
}

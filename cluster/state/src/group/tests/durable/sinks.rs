//! The lanes of sinks, under pumps that race each other.

use std::ops::Range;

use flotte_proto::{AdvanceLane, GiveWay, Measure, OutboxKey, SinkCopies};
use proptest::prelude::*;

use super::packs::{PACKS, short_of_memory};
use super::*;
use crate::group::PageSize;

const LANE: &str = "$sink/s/0000000000000001/0";
const DEAD: &str = "$sink/s/0000000000000001/dead";

fn for_lane(payload: u8) -> Enqueue {
    let mut enqueue = message("");
    enqueue.message.as_mut().unwrap().payload = vec![payload].into();
    enqueue.sinks = Some(Box::new(SinkCopies {
        lanes: vec![LANE.into()],
        ..SinkCopies::default()
    }));
    enqueue
}

fn advance(rig: &mut Rig, settled: &[u64], claim_messages: u64) {
    let mut command = AdvanceLane {
        lane: LANE.into(),
        limits: Some(LIMITS),
        claim_messages,
        claim_bytes: u64::MAX,
        ..AdvanceLane::default()
    };
    settled
        .iter()
        .for_each(|number| SettledRun::append(&mut command.settled, *number, Fate::Delivered));
    rig.run(A, Command::AdvanceLane(command));
}

#[test]
fn a_repeated_will_gives_one_copy_to_a_lane_and_to_a_subscriber() {
    let mut rig = Rig::default();
    let epoch = rig.open(A, durable("c")).epoch;
    rig.run(A, subscribe("c", epoch));
    for _ in 0..2 {
        rig.enqueue(Enqueue {
            key: Some(OutboxKey {
                group: 2,
                key: 1,
                floor: 1,
            }),
            ..for_lane(0)
        });
    }
    assert_eq!([rig.depth("c"), rig.depth(LANE)], [Some(1); 2]);
    assert_eq!(
        (
            rig.state.users().all().sessions,
            rig.state.sessions().sums().away
        ),
        (1, 0)
    );
    rig.run(A, Command::Purge(rig.state.sink_lane_ends().remove(0)));
    assert_eq!([rig.depth("c"), rig.depth(LANE)], [Some(1), None]);
}

#[test]
fn a_pump_of_an_earlier_term_settles_nothing() {
    let mut rig = Rig::default();
    rig.enqueue(for_lane(0));
    advance(&mut rig, &[], 1);
    let first = rig.state.sink_lane(LANE.as_bytes(), 0).first;
    rig.state.term = 5;
    for (term, left) in [(4, 1), (5, 0)] {
        let mut command = AdvanceLane {
            lane: LANE.into(),
            term,
            ..AdvanceLane::default()
        };
        SettledRun::append(&mut command.settled, first, Fate::Delivered);
        rig.run(A, Command::AdvanceLane(command));
        assert_eq!(rig.depth(LANE), Some(left));
    }
}

#[test]
fn a_shortage_spares_a_lane_like_a_connected_client() {
    let mut rig = Rig::default();
    advance(&mut rig, &[], 0);
    for kept in [2, 4] {
        rig.run(
            A,
            Command::GiveWay(GiveWay {
                trim_bytes: Some(1),
                stop_bytes: Some(1),
                connected_bytes: 1 << 20,
                ..GiveWay::default()
            }),
        );
        rig.enqueue(for_lane(0));
        rig.enqueue(for_lane(1));
        assert_eq!(rig.depth(LANE), Some(kept));
    }
}

/// A group with little memory, and dead letters with these payloads.
fn with_dead_letters(payloads: Range<u8>) -> Rig {
    let mut rig = short_of_memory(PACKS);
    advance_dead(&mut rig, AdvanceLane::default());
    payloads.for_each(|payload| assert!(bury(&mut rig, payload)));
    rig
}

fn bury(rig: &mut Rig, payload: u8) -> bool {
    let mut letter = for_lane(payload);
    letter.sinks.as_mut().unwrap().lanes = vec![DEAD.into()];
    !rig.enqueue(letter).0.refused
}

fn advance_dead(rig: &mut Rig, command: AdvanceLane) {
    let command = AdvanceLane {
        lane: DEAD.into(),
        limits: (command.limits).or(Some(chunks::limits(u32::MAX, Overflow::Refuse))),
        claim_bytes: u64::MAX,
        ..command
    };
    rig.run(A, Command::AdvanceLane(command));
}

/// The sequence number and the payload of each dead letter.
fn listed(rig: &Rig, from: u64) -> Vec<(u64, u8)> {
    let letters = rig
        .state
        .sink_listing(DEAD.as_bytes(), from)
        .map(Result::unwrap);
    Vec::from_iter(letters.map(|(number, one)| (number, one.publication().unwrap().payload[0])))
}

#[test]
fn dead_letters_go_to_the_disk_and_are_listed_from_any_place() {
    let mut rig = with_dead_letters(0..200);
    assert!(rig.state.backlog().resident_bytes <= PACKS.resident_bytes);
    rig.cut(Measure::Resident, 1);
    assert!(bury(&mut rig, 200));
    for from in 0..=201 {
        let wanted = Vec::from_iter((from..=200).map(|payload| (payload.into(), payload)));
        assert_eq!(listed(&rig, from.into()), wanted);
    }
    rig.cut(Measure::Whole, 1);
    assert!(!bury(&mut rig, 201));
    assert_eq!(rig.depth(DEAD), Some(201));
}

#[test]
fn with_drop_old_a_short_disk_takes_the_oldest_dead_letters_and_refuses_none() {
    let mut rig = with_dead_letters(0..200);
    let drop_old = AdvanceLane {
        limits: Some(chunks::roomy()),
        ..AdvanceLane::default()
    };
    advance_dead(&mut rig, drop_old);
    rig.cut(Measure::Whole, 15_000);
    (200..250).for_each(|payload| assert!(bury(&mut rig, payload)));
    let kept = Vec::from_iter(listed(&rig, 0).into_iter().map(|(_, payload)| payload));
    assert!(
        kept[0] > 80 && kept.iter().copied().eq(kept[0]..250),
        "{kept:?}"
    );
}

#[test]
fn a_resend_takes_the_dead_letters_on_the_disk_but_no_later_ones() {
    let mut rig = with_dead_letters(0..200);
    let resend = AdvanceLane {
        resends: true,
        ..AdvanceLane::default()
    };
    advance_dead(&mut rig, resend);
    let mut sent = Vec::new();
    for later in 200..250 {
        assert!(bury(&mut rig, later));
        let view = rig.state.sink_lane(DEAD.as_bytes(), 0);
        let size = PageSize::new((view.claimed_end - view.first) as usize, u64::MAX);
        let mut next = AdvanceLane {
            claim_messages: 20,
            ..AdvanceLane::default()
        };
        for copy in rig.state.sink_page(DEAD.as_bytes(), 0, size) {
            SettledRun::append(&mut next.settled, copy.sequence, Fate::Delivered);
            sent.push(copy.message.unwrap().publication().unwrap().payload[0]);
        }
        advance_dead(&mut rig, next);
    }
    assert_eq!(sent, Vec::from_iter(0..200));
    assert!(
        listed(&rig, 0)
            .iter()
            .map(|(_, payload)| *payload)
            .eq(200..250)
    );
}

#[test]
fn dropped_dead_letters_leave_no_chunk_and_keep_their_numbers() {
    let mut rig = with_dead_letters(0..200);
    let discard = AdvanceLane {
        discards: true,
        ..AdvanceLane::default()
    };
    advance_dead(&mut rig, discard);
    assert_eq!(rig.state.backlog().disk_bytes, 0);
    assert!(bury(&mut rig, 7));
    assert_eq!(listed(&rig, 0), [(200, 7)]);
}

proptest! {
    #[test]
    fn late_outcomes_and_overflow_never_settle_an_unsent_message(steps in prop::collection::vec((0..10, 0..2_usize), 1..120)) {
        let (mut rig, mut published, mut arrived) = (Rig::default(), 0, Vec::new());
        let mut sent: [Vec<u64>; 2] = Default::default();
        advance(&mut rig, &[], 0);
        for (kind, pump) in steps.into_iter().chain([(9, 0), (7, 0)].repeat(8)) {
            match kind {
                0..7 => {
                    rig.enqueue(for_lane(published));
                    published += 1;
                }
                7..9 => {
                    let claimed_end = rig.state.sink_lane(LANE.as_bytes(), 0).claimed_end;
                    let page = rig.state.sink_page(LANE.as_bytes(), 0, PageSize::new(2, u64::MAX));
                    for copy in page.into_iter().filter(|copy| copy.sequence < claimed_end) {
                        let payload = copy.message.unwrap().publication().unwrap().payload[0];
                        arrived.extend((!arrived.contains(&payload)).then_some(payload));
                        sent[pump].push(copy.sequence);
                    }
                }
                _ => advance(&mut rig, &std::mem::take(&mut sent[pump]), 3),
            }
        }
        rig.check_snapshot();
        let lane = rig.state.sink_lane(LANE.as_bytes(), 0);
        prop_assert!(arrived.is_sorted());
        prop_assert_eq!((lane.delivered, lane.delivered + lane.overflowed), (arrived.len() as u64, published.into()));
    }
}

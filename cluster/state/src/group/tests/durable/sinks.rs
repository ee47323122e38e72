//! The lanes of sinks, under pumps that race each other.

use flotte_proto::{AdvanceLane, GiveWay, Measure, OutboxKey, SinkCopies};
use proptest::prelude::*;

use super::packs::{PACKS, short_of_memory};
use super::*;
use crate::group::PageSize;

const LANE: &str = "$sink/s/0000000000000001/0";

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

#[test]
fn dead_letters_count_as_memory_that_no_eviction_frees() {
    const DEAD: &str = "$sink/s/0000000000000001/dead";
    let mut rig = short_of_memory(PACKS);
    let create = AdvanceLane {
        lane: DEAD.into(),
        limits: Some(LIMITS),
        ..AdvanceLane::default()
    };
    rig.run(A, Command::AdvanceLane(create));
    let is_refused = |rig: &mut Rig| {
        let mut letter = for_lane(0);
        letter.sinks.as_mut().unwrap().lanes = vec![DEAD.into()];
        rig.enqueue(letter).0.refused
    };
    assert!(!is_refused(&mut rig) && !is_refused(&mut rig));
    let largest = rig.state.sessions().sizes(Measure::Resident).largest(0);
    let bytes = largest.keeping.max(largest.yielding);
    assert!(bytes > 0);
    let stop = GiveWay {
        stop_bytes: Some(bytes),
        measure: Measure::Resident.into(),
        ..GiveWay::default()
    };
    rig.run(A, Command::GiveWay(stop));
    assert!(is_refused(&mut rig));
    assert_eq!(rig.depth(DEAD), Some(2));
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

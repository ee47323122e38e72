//! Tests of long queues, mostly against a group that never makes a chunk.

use flotte_proto::{
    AdvanceLane, DropExpired, GiveWay, JoinShare, LeaveShare, Measure, RestoreStep, ShareStrategy,
    SinkCopies, SpillRule,
};
use proptest::prelude::*;

use super::*;

pub(super) const RULE: SpillRule = SpillRule {
    chunk_copies: 8,
    begin_copies: 8,
    disk_percent: 0,
    passed_max: 6,
    free_mib: 0,
    head_kib: 0,
    packs: None,
};
pub(super) const SHARE: &str = "$share/jobs/a/#";
pub(super) const ALL: PageSize = PageSize::new(usize::MAX, u64::MAX);

pub(super) fn limits(messages: u32, overflow: Overflow) -> QueueLimits {
    QueueLimits {
        messages,
        bytes: u64::MAX,
        overflow: overflow.into(),
        skips_settled: true,
        ..LIMITS
    }
}

pub(super) fn roomy() -> QueueLimits {
    limits(u32::MAX, Overflow::DropOld)
}

pub(super) fn spilling() -> Rig {
    Rig {
        spill: Some(RULE),
        now_ms: 1,
        ..Rig::default()
    }
}

pub(super) fn numbered(number: u32, bytes: usize, expiry_ms: Option<u64>) -> Enqueue {
    let message = Publication {
        topic: format!("a/{number}").into(),
        qos: 1,
        payload: vec![number as u8; bytes].into(),
        expiry_ms,
        ..Publication::default()
    };
    Enqueue {
        message: Some(message),
        ..Enqueue::default()
    }
}

pub(super) fn number_of(copy: &QueuedCopy) -> u32 {
    let topic = copy.message.as_ref().unwrap().publication().unwrap().topic;
    str::from_utf8(&topic[2..]).unwrap().parse().unwrap()
}

pub(super) fn delivered(sequence: u64) -> SettledRun {
    SettledRun {
        first: sequence,
        count: 1,
        fate: Fate::Delivered.into(),
    }
}

impl Rig {
    pub(super) fn come(&mut self, client: &'static str, limits: QueueLimits) {
        let epoch = self
            .open(
                A,
                Open {
                    queue: Some(limits),
                    expiry_s: NEVER_S,
                    ..durable(client)
                },
            )
            .epoch;
        self.run(A, subscribe(client, epoch));
    }

    pub(super) fn go(&mut self, client: &'static str) {
        let epoch = self.state.client(client.as_bytes()).unwrap().epoch;
        self.run(
            A,
            Command::Close(Close {
                client: client.into(),
                epoch,

                ..Close::default()
            }),
        );
    }

    pub(super) fn away(mut self, clients: &[&'static str], limits: QueueLimits) -> Self {
        for client in clients {
            self.come(client, limits);
            self.go(client);
        }
        self
    }

    fn publish(&mut self, numbers: std::ops::Range<u32>) {
        for number in numbers {
            self.enqueue(numbered(number, 100, None));
        }
    }

    /// The messages of client "c" that have not expired.
    fn live(&self) -> Vec<u32> {
        let copies = self
            .state
            .sessions()
            .copies(self.state.client(b"c").unwrap().session.unwrap());
        copies
            .iter()
            .filter(|copy| !copy.message.as_ref().unwrap().is_expired(self.now_ms))
            .map(number_of)
            .collect()
    }

    /// Acknowledges what client "c" can read, except its first `skipped` messages.
    fn take_page(&mut self, skipped: usize) -> Vec<(u64, u32)> {
        let client = self.state.client(b"c").unwrap();
        let mut page = self.state.sessions().page(client.session.unwrap(), 0, ALL);
        page.drain(
            ..if client.is_connected() {
                skipped.min(page.len())
            } else {
                page.len()
            },
        );
        let runs = page.iter().map(|copy| delivered(copy.sequence)).collect();
        let sessions = vec![SettledSession {
            client: "c".into(),
            epoch: client.epoch,
            runs,
            ..SettledSession::default()
        }];
        self.run(A, Command::Settle(Settle { sessions }));
        page.iter()
            .map(|copy| (copy.sequence, number_of(copy)))
            .collect()
    }

    /// Does what the leader's sweep would do. It must come to rest.
    pub(super) fn sweep(&mut self) {
        for _ in 0..100 {
            let sessions = self.state.sessions();
            let due = DropExpired {
                clients: sessions.with_expired(0, self.now_ms).0,
                shares: sessions.shares_with_expired(self.now_ms).collect(),
            };
            if due == DropExpired::default() {
                return;
            }
            self.run(A, Command::DropExpired(due));
        }
        panic!("the sweep finds work for ever");
    }

    pub(super) fn cut(&mut self, measure: Measure, bytes: u64) {
        self.run(
            A,
            Command::GiveWay(GiveWay {
                trim_bytes: Some(bytes),
                stop_bytes: Some(bytes),
                measure: measure.into(),
                ..GiveWay::default()
            }),
        );
    }

    pub(super) fn member(&mut self, client: &'static str, epoch: u64) {
        let join = JoinShare {
            share: SHARE.into(),
            client: client.into(),
            epoch,
            options: 1,
            window: 3,
            durable: true,
            counts_open: true,
            limits: Some(roomy()),
            strategy: ShareStrategy::WaitByTopic.into(),
            ..JoinShare::default()
        };
        self.run(A, Command::JoinShare(join));
    }

    pub(super) fn with_jobs(mut self, count: u32) -> Self {
        self.member("fast", 1);
        self.run(
            A,
            Command::LeaveShare(LeaveShare {
                share: SHARE.into(),
                client: "fast".into(),
                epoch: 1,
                ..LeaveShare::default()
            }),
        );
        for number in 0..count {
            self.enqueue(Enqueue {
                share: SHARE.into(),
                ..numbered(number, 100, None)
            });
        }
        self
    }

    /// Lets a member work until it gets nothing more.
    pub(super) fn work(&mut self, client: &'static str) -> Vec<u32> {
        let mut done = Vec::new();
        while let Some(job) = self
            .state
            .sessions()
            .shares()
            .page(SHARE.as_bytes(), client.as_bytes(), 2, 0, ALL)
            .first()
        {
            done.push(number_of(job));
            let sessions = vec![SettledSession {
                client: client.into(),
                epoch: 2,
                share: SHARE.into(),
                runs: vec![delivered(job.sequence)],
                ..SettledSession::default()
            }];
            self.run(A, Command::Settle(Settle { sessions }));
        }
        done
    }
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Publish { bytes: usize, expiry_s: Option<u64> },
    Read { skipped: usize },
    Come,
    Go,
    Wait,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let publish = (
        prop_oneof![9 => Just(10), 1 => Just(5_000)],
        prop::option::weighted(0.7, 1..40u64),
    );
    let event = prop_oneof![
        40 => publish.prop_map(|(bytes, expiry_s)| Event::Publish { bytes, expiry_s }),
        5 => (0..2usize).prop_map(|skipped| Event::Read { skipped }),
        1 => Just(Event::Come),
        1 => Just(Event::Go),
        3 => Just(Event::Wait),
    ];
    prop::collection::vec(event, 100..250)
}

fn any_limits() -> impl Strategy<Value = QueueLimits> {
    let overflow = prop_oneof![Just(Overflow::DropOld), Just(Overflow::Refuse)];
    (30..150u32, 50_000..150_000u64, overflow).prop_map(|(messages, bytes, overflow)| QueueLimits {
        bytes,
        ..limits(messages, overflow)
    })
}

fn play(rig: &mut Rig, number: u32, event: Event, limits: QueueLimits) -> Vec<(u64, u32)> {
    match event {
        Event::Publish { bytes, expiry_s } => {
            drop(rig.enqueue(numbered(number, bytes, expiry_s.map(|s| s * 1_000))))
        }
        Event::Read { skipped } => return rig.take_page(skipped),
        Event::Come => rig.come("c", limits),
        Event::Go => rig.go("c"),
        Event::Wait => {
            rig.now_ms += 3_000;
            rig.sweep();
        }
    }
    Vec::new()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn a_client_cannot_tell_a_queue_with_chunks_from_one_without(events in events(), limits in any_limits()) {
        let mut rigs = [spilling(), Rig::default()].map(|rig| rig.away(&["c"], limits));
        for (number, mut event) in (0..).zip(events) {
            if let Event::Publish { expiry_s, .. } = &mut event {
                *expiry_s = None;
            }
            let [with, without] = rigs.each_mut().map(|rig| (play(rig, number, event, limits), rig.live()));
            prop_assert_eq!(with, without);
        }
    }

    #[test]
    fn expired_messages_in_chunks_displace_nothing(events in events(), max in 30..100u32) {
        let limits = limits(max, Overflow::DropOld);
        let mut rig = spilling().away(&["c"], limits);
        for (number, event) in (0..).zip(events) {
            let before = rig.live().len();
            play(&mut rig, number, if matches!(event, Event::Come) { Event::Wait } else { event }, limits);
            if matches!(event, Event::Publish { .. }) {
                prop_assert_eq!(rig.live().len(), (before + 1).min(max as usize));
            }
        }
        rig.now_ms += 100_000;
        rig.sweep();
        prop_assert_eq!(rig.depth("c"), Some(rig.live().len() as u64));
        prop_assert!(rig.live().is_sorted());
    }

    #[test]
    fn a_replica_that_restarts_after_each_entry_makes_the_same_chunks(events in events(), limits in any_limits()) {
        let [mut steady, mut restarting] = [spilling(), spilling()].map(|rig| rig.away(&["z", "c", "a"], limits));
        for (number, event) in (0..).zip(events) {
            for rig in [&mut steady, &mut restarting] {
                rig.spill = Some(SpillRule { disk_percent: number / 20 % 2 * 10_000, ..RULE });
                // The sweep uses the rule of the latest entry.
                rig.run(A, Command::DropExpired(DropExpired::default()));
                play(rig, number, event, limits);
            }
            restarting.state = restarting.restored();
            prop_assert_eq!(steady.state.records().unwrap(), restarting.state.records().unwrap());
        }
    }
}

#[test]
fn an_old_backlog_goes_into_chunks_and_is_read_under_a_leader_that_makes_none() {
    let mut rig = Rig::default().away(&["c"], roomy());
    rig.publish(0..200);
    rig.spill = Some(RULE);
    rig.publish(200..201);
    assert!(rig.state.sessions().unfinished().is_some());
    rig.sweep();
    assert!(rig.state.backlog().copies < 10);
    rig.spill = None;
    rig.come("c", roomy());
    let read = (0..41)
        .flat_map(|_| rig.take_page(0))
        .map(|(_, number)| number);
    assert!(read.eq(0..201));
    assert_eq!(rig.state.backlog().disk_bytes, 0);
}

#[test]
fn a_broadcast_goes_into_chunks_only_if_the_disk_is_much_larger_than_the_memory() {
    for (disk_percent, queues) in [(100, 0), (1_000, 5)] {
        let mut rig = spilling().away(&["a", "b", "c", "d", "e"], roomy());
        rig.spill = Some(SpillRule {
            disk_percent,
            ..RULE
        });
        rig.publish(0..50);
        rig.sweep();
        assert_eq!(rig.state.backlog().chunks.queues, queues);
    }
}

#[test]
fn a_shortage_of_memory_spares_the_chunks_and_one_of_disk_drops_the_oldest() {
    let mut rig = spilling().away(&["c"], roomy());
    rig.publish(100..150);
    rig.cut(Measure::Resident, 0);
    rig.copies_max = 1;
    rig.publish(150..200);
    assert!(rig.live().into_iter().eq(100..200));
    // The first cut stops at the chunk of which a part must stay.
    for _ in 0..2 {
        rig.cut(Measure::Whole, 30 * 233);
    }
    rig.publish(200..250);
    assert!(rig.live().into_iter().eq(220..250));
}

#[test]
fn a_window_loads_only_what_the_memory_holds() {
    let mut rig = spilling().away(&["c"], roomy());
    for number in 0..12 {
        let mut enqueue = numbered(number, 1, None);
        enqueue.message.as_mut().unwrap().properties = vec![0; 200 << 10].into();
        rig.enqueue(enqueue);
    }
    rig.come("c", roomy());
    rig.sweep();
    assert_eq!(rig.state.backlog().copies, 3);
    assert!(
        (0..4)
            .flat_map(|_| rig.take_page(0))
            .map(|(_, number)| number)
            .eq(0..12)
    );
}

#[test]
fn a_hung_member_pulls_no_backlog_into_memory_and_loses_its_topics() {
    let mut rig = spilling().with_jobs(200);
    rig.member("hung", 2);
    rig.member("fast", 2);
    let mut done = rig.work("fast");
    rig.sweep();
    assert!(done.len() < 150 && rig.state.backlog().copies < 30);
    rig.now_ms += 11_000;
    rig.sweep();
    done.extend(rig.work("fast"));
    done.sort_unstable();
    assert!(done.into_iter().eq(3..200));
}

#[test]
fn a_sink_claims_its_way_through_the_chunks() {
    let (mut rig, lane) = (
        spilling(),
        flotte_cluster_sink_catalog::PREFIX.to_owned() + "db/0000000000000001/0",
    );
    for number in 0..100 {
        let copies = SinkCopies {
            lanes: vec![lane.clone().into()],
            only: true,
            ..SinkCopies::default()
        };
        rig.enqueue(Enqueue {
            sinks: Some(copies.into()),
            ..numbered(number, 100, None)
        });
    }
    assert!(rig.state.backlog().chunks.copies > 80);
    let (mut read, mut settled) = (Vec::new(), Vec::new());
    for _ in 0..15 {
        rig.run(
            A,
            Command::AdvanceLane(AdvanceLane {
                lane: lane.clone().into(),
                settled,
                claim_messages: 20,
                claim_bytes: u64::MAX,
                ..AdvanceLane::default()
            }),
        );
        let mut page = rig.state.sink_page(lane.as_bytes(), 0, ALL);
        page.retain(|copy| copy.sequence < rig.state.sink_lane(lane.as_bytes(), 0).claimed_end);
        read.extend(page.iter().map(number_of));
        settled = page.iter().map(|copy| delivered(copy.sequence)).collect();
    }
    assert!(read.into_iter().eq(0..100));
}

#[test]
fn a_backup_has_the_same_records_with_chunks_and_its_restore_makes_chunks() {
    let [with, without] = [Some(RULE), None].map(|spill| {
        let mut rig = Rig {
            spill,
            ..spilling()
        }
        .away(&["c"], roomy())
        .with_jobs(60);
        rig.publish(0..60);
        rig.backup()
    });
    assert_eq!(with, without);
    let mut rig = spilling();
    rig.step(1, RestoreStep::Begin);
    rig.load(1, &with);
    assert!(rig.state.backlog().copies < 20);
    assert_eq!(rig.backup(), with);
}

#[test]
fn at_a_stop_for_the_disk_small_messages_push_out_only_their_own_size() {
    let mut rig = spilling().away(&["c"], roomy());
    for number in 0..60 {
        rig.enqueue(numbered(number, 10_000, None));
    }
    rig.cut(Measure::Whole, 500_000);
    rig.enqueue(numbered(60, 10_000, None));
    let before = rig.live().len();
    let burst = (100..200).map(|number| Command::Enqueue(numbered(number, 10, None)));
    rig.batch_of(B, rig.sequences[&B] + 1, burst);
    let (large, small): (Vec<u32>, Vec<u32>) = rig.live().iter().partition(|number| **number < 100);
    assert_eq!((before - large.len(), small.len()), (2, 100));
}

//! Tests of readers in a group that is short of memory: they divide it, and their sent copies may go to the disk.

use std::collections::{BTreeMap, BTreeSet};

use flotte_proto::{Measure, PackRule};
use proptest::prelude::*;

use super::chunks::{ALL, limits, number_of, roomy};
use super::packs::{CLIENTS, PACKS, short_of_memory};
use super::*;

fn wide(limits: QueueLimits) -> QueueLimits {
    QueueLimits {
        window: 40,
        ..limits
    }
}

/// What a client and its node know.
#[derive(Debug, Default)]
struct Reader {
    epoch: u64,
    is_connected: bool,
    next: u64,
    /// The numbers of the unacknowledged messages, by their sequence numbers.
    open: BTreeMap<u64, u32>,
    acknowledged: BTreeSet<u32>,
    /// The newest message that it has got.
    last: Option<u32>,
}

impl Reader {
    fn come(&mut self, rig: &mut Rig, name: &'static str, limits: QueueLimits) {
        rig.come(name, wide(limits));
        let epoch = rig.state.client(name.as_bytes()).unwrap().epoch;
        (self.epoch, self.is_connected, self.next) = (epoch, true, 0);
    }

    fn go(&mut self, rig: &mut Rig, name: &'static str) {
        let close = Close {
            client: name.into(),
            epoch: self.epoch,
            sent_end: Some(self.next),
            ..Close::default()
        };
        rig.run(A, Command::Close(close));
        self.is_connected = false;
    }

    /// Returns whether it has got something.
    fn read(&mut self, rig: &Rig, name: &str, count: usize) -> bool {
        let session = rig.state.client(name.as_bytes()).unwrap().session.unwrap();
        let page = rig.state.sessions().page(session, self.next, ALL);
        for copy in page.iter().take(count * usize::from(self.is_connected)) {
            let number = number_of(copy);
            assert!(!self.acknowledged.contains(&number), "{number} came twice");
            match self.open.insert(copy.sequence, number) {
                Some(before) => assert!(before == number && copy.is_repeated),
                None => assert!(self.last.replace(number) < Some(number)),
            }
            self.next = copy.sequence + 1;
        }
        !page.is_empty()
    }

    /// The report may come after the end of the connection.
    fn acknowledge(&mut self, rig: &mut Rig, name: &'static str, skipped: usize, count: usize) {
        let some = Vec::from_iter(self.open.keys().skip(skipped).take(count).copied());
        let numbers = some
            .iter()
            .filter_map(|sequence| self.open.remove(sequence));
        self.acknowledged.extend(numbers);
        let sessions = vec![SettledSession {
            client: name.into(),
            epoch: self.epoch,
            runs: some.into_iter().map(super::chunks::delivered).collect(),
            ..SettledSession::default()
        }];
        rig.run(A, Command::Settle(Settle { sessions }));
    }

    fn ask(&self, rig: &mut Rig, name: &'static str) {
        let sessions = vec![SettledSession {
            client: name.into(),
            epoch: self.epoch,
            wants: Some(self.next),
            ..SettledSession::default()
        }];
        rig.run(A, Command::Settle(Settle { sessions }));
    }

    fn finish(&mut self, rig: &mut Rig, name: &'static str) {
        self.come(rig, name, roomy());
        let sent = Vec::from_iter(self.open.values().copied());
        while self.read(rig, name, usize::MAX) {
            let read = self.open.range(..self.next).count();
            self.acknowledge(rig, name, 0, read);
            rig.sweep();
        }
        assert!(sent.iter().all(|one| self.acknowledged.contains(one)));
    }
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Publish { count: u32, expiry_s: Option<u64> },
    Read(usize),
    Acknowledge { skipped: usize, count: usize },
    Come { messages: u32 },
    Ask,
    Go,
    Wait,
    Cut(Measure),
}

fn events() -> impl Strategy<Value = Vec<(Event, usize)>> {
    let event = prop_oneof![
        8 => (1..15u32, prop::option::weighted(0.3, 1..9u64)).prop_map(|(count, expiry_s)| Event::Publish { count, expiry_s }),
        8 => (1..50usize).prop_map(Event::Read),
        4 => (0..20usize, 1..9usize).prop_map(|(skipped, count)| Event::Acknowledge { skipped, count }),
        3 => prop::sample::select(&[80, u32::MAX][..]).prop_map(|messages| Event::Come { messages }),
        2 => Just(Event::Ask),
        2 => Just(Event::Go),
        1 => Just(Event::Wait),
        1 => prop::sample::select(&[Measure::Whole, Measure::Resident][..]).prop_map(Event::Cut),
    ];
    prop::collection::vec((event, 0..3usize), 100..200)
}

fn play(rig: &mut Rig, reader: &mut Reader, name: &'static str, step: u32, event: Event) {
    match event {
        Event::Publish { count, expiry_s } => {
            for number in step * 100..step * 100 + count {
                rig.command(Some(name), number, expiry_s.map(|s| s * 1_000));
            }
        }
        Event::Read(count) => drop(reader.read(rig, name, count)),
        Event::Acknowledge { skipped, count } => reader.acknowledge(rig, name, skipped, count),
        Event::Come { messages } => reader.come(rig, name, limits(messages, Overflow::DropOld)),
        Event::Ask => reader.ask(rig, name),
        Event::Go => reader.go(rig, name),
        Event::Wait => {
            rig.now_ms += 3_000;
            rig.run(
                A,
                Command::DropExpired(flotte_proto::DropExpired::default()),
            );
            rig.sweep();
        }
        Event::Cut(measure) => rig.cut(measure, 3_000),
    }
}

fn three_readers() -> (Rig, [Reader; 3]) {
    let packs = PackRule {
        resident_bytes: 14_000,
        ..PACKS
    };
    let (mut rig, mut readers) = (short_of_memory(packs), <[Reader; 3]>::default());
    for (reader, name) in readers.iter_mut().zip(CLIENTS) {
        reader.come(&mut rig, name, roomy());
    }
    (rig, readers)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a_sent_copy_keeps_its_number_until_it_is_acknowledged_and_never_comes_again(events in events()) {
        let [mut steady, mut restarting] = [three_readers(), three_readers()];
        for (step, (event, at)) in (0..).zip(events) {
            for (rig, readers) in [&mut steady, &mut restarting] {
                play(rig, &mut readers[at], CLIENTS[at], step, event);
            }
            restarting.0.state = restarting.0.restored();
            prop_assert_eq!(steady.0.state.records().unwrap(), restarting.0.state.records().unwrap());
        }
        let (mut rig, mut readers) = steady;
        for (reader, name) in readers.iter_mut().zip(CLIENTS) {
            reader.finish(&mut rig, name);
        }
        prop_assert_eq!(rig.state.sessions().counts().queued(), 0);
    }
}

#[test]
fn readers_that_acknowledge_nothing_stay_within_the_memory_and_lose_nothing() {
    let packs = PackRule {
        resident_bytes: 16_000,
        ..PACKS
    };
    for stays in [true, false] {
        let mut rig = short_of_memory(packs).away(&CLIENTS, roomy());
        let mut readers = <[Reader; 6]>::default();
        for first in [0, 30, 60] {
            for (reader, name) in readers.iter_mut().zip(CLIENTS) {
                reader.come(&mut rig, name, roomy());
                (first..first + 30).for_each(|number| rig.command(Some(name), number, None));
                assert!(reader.read(&rig, name, usize::MAX));
                if !stays {
                    reader.go(&mut rig, name);
                }
                assert!(rig.state.backlog().resident_bytes <= packs.resident_bytes);
            }
            rig.cut(Measure::Resident, 0);
        }
        rig.sweep();
        for (reader, name) in readers.iter_mut().zip(CLIENTS) {
            reader.finish(&mut rig, name);
            assert!(reader.acknowledged.iter().copied().eq(0..90));
        }
    }
}

#[test]
fn a_fleet_that_returns_to_a_broadcast_loads_no_more_than_its_parts() {
    let mut rig = short_of_memory(PACKS).away(&CLIENTS, roomy());
    (0..100).for_each(|number| rig.command(None, number, None));
    assert!(rig.state.backlog().chunks.copies > 400);
    for name in CLIENTS {
        rig.come(name, wide(roomy()));
    }
    rig.sweep();
    let held = rig.state.backlog();
    assert!(held.resident_bytes < 2 * PACKS.resident_bytes, "{held:?}");
    for number in 0..100 {
        assert_eq!(CLIENTS.map(|name| rig.take_one(name)), [Some(number); 6]);
    }
}

#[test]
fn readers_that_ask_get_their_whole_windows_in_turn() {
    let mut rig = short_of_memory(PACKS).away(&CLIENTS, roomy());
    rig.rounds(0..60);
    let mut readers = <[Reader; 6]>::default();
    for (reader, name) in readers.iter_mut().zip(CLIENTS) {
        reader.come(&mut rig, name, roomy());
    }
    for _ in 0..3 {
        for (reader, name) in readers.iter_mut().zip(CLIENTS) {
            reader.ask(&mut rig, name);
            reader.read(&rig, name, usize::MAX);
            assert!(rig.state.backlog().resident_bytes < 30_000);
        }
    }
    assert!(readers.iter().all(|reader| reader.open.len() == 40));
}

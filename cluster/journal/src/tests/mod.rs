//! Tests of the journal: a crash at every write, a torn tail at every byte, a full disk, corrupt records, a lying sync, and
//! random requests against a model. Every failure prints its seed and step.
#![allow(clippy::unwrap_used)]

mod behaviour;
mod corrupt;
mod crash;
mod full;
mod lazy;
mod model;
mod property;
mod scrub;
mod sim;

use std::sync::Arc;

use bytes::Bytes;
use model::{Step, World};
use parking_lot::Mutex;
use sim::SimDisk;

use super::disk::Disk;
use super::queue::{Op, Request, Shared};
use super::recover::{self, Opened};
use super::writer::Writer;
use super::{Done, Durability, GroupId, JournalConfig, JournalError, LogPosition, Record};

/// Small segments, so that a short run rolls, reclaims and recycles; no cache, so that reads reach the disk.
fn small() -> JournalConfig {
    JournalConfig {
        synced_min: 0,
        segment_bytes: 4096,
        cache_bytes: 0,
        queue_max: 64,
        queue_bytes_max: 1 << 20,
        min_free_bytes: 0,
    }
}

/// A seeded random generator, so that a failure can be reproduced.
#[derive(Clone)]
struct Dice(u64);

impl Dice {
    fn next(&mut self) -> u64 {
        // splitmix64
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut value = self.0;
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

/// The results of the requests, in the order in which they were reported.
type Reports = Arc<Mutex<Vec<(usize, Result<(), JournalError>)>>>;

/// A journal whose writer is stepped by the test, and a model of its expected content.
struct Rig {
    disk: SimDisk,
    shared: Arc<Shared>,
    writer: Writer,
    /// The model after every record that was submitted; the first is the state at open.
    history: Vec<World>,
    /// For each request, the index in `history` of the state after the whole request.
    ends: Vec<usize>,
    reports: Reports,
}

impl Rig {
    fn open(disk: &SimDisk, config: JournalConfig) -> Result<Self, JournalError> {
        let Opened { shared, writer } =
            recover::open(Arc::new(disk.clone()) as Arc<dyn Disk>, config)?;
        let world = World::of(&shared)?;
        Ok(Self {
            disk: disk.clone(),
            shared,
            writer,
            history: vec![world],
            ends: Vec::new(),
            reports: Reports::default(),
        })
    }

    fn world(&self) -> &World {
        self.history.last().unwrap()
    }

    /// Hands a request to the journal and the model.
    fn submit(&mut self, group: u32, step: Step) {
        self.submit_as(group, &step, step.op());
    }

    fn submit_lazily(&mut self, group: u32, records: Vec<Record>) {
        let op = Op::append(records.clone(), Durability::Lazy);
        self.submit_as(group, &Step::Append(records), op);
    }

    fn submit_as(&mut self, group: u32, step: &Step, op: Op) {
        let number = self.ends.len();
        let reports = Arc::clone(&self.reports);
        let done: Done = Box::new(move |result| reports.lock().push((number, result)));
        let mut world = self.world().clone();
        step.each(|part| {
            world.apply(group, part);
            self.history.push(world.clone());
        });
        self.ends.push(self.history.len() - 1);
        let request = Request {
            group: GroupId(group),
            op,
            done,
        };
        if let Err((request, error)) = self.shared.admit(request) {
            (request.done)(Err(error));
        }
    }

    /// Lets the writer process one batch.
    fn turn(&mut self) -> Result<(), JournalError> {
        self.writer.turn(self.shared.take())
    }

    /// The index in `history` of the last state that was reported as durable.
    fn acked(&self) -> usize {
        let reports = self.reports.lock();
        let good = reports.iter().filter(|(_, result)| result.is_ok());
        good.map(|(number, _)| self.ends[*number])
            .max()
            .unwrap_or(0)
    }

    /// Results of the requests so far, in their order.
    fn results(&self) -> Vec<Result<(), JournalError>> {
        let mut reports = self.reports.lock().clone();
        reports.sort_by_key(|(number, _)| *number);
        reports.into_iter().map(|(_, result)| result).collect()
    }

    /// Runs batches of random requests. Stops early if the disk fails.
    fn work(&mut self, dice: &mut Dice, batches: usize) -> Result<(), JournalError> {
        for _ in 0..batches {
            for _ in 0..=dice.below(4) {
                let group = dice.below(3) as u32;
                let step = self.world().random_step(group, dice);
                self.submit(group, step);
            }
            self.turn()?;
        }
        Ok(())
    }
}

fn record(index: u64, term: u64, data: &[u8]) -> Record {
    Record {
        index,
        term,
        data: Bytes::copy_from_slice(data),
    }
}

/// `count` records of `len` bytes from `first` on, of term 1.
fn records(first: u64, count: u64, len: usize) -> Vec<Record> {
    (first..first + count)
        .map(|index| record(index, 1, &vec![index as u8; len]))
        .collect()
}

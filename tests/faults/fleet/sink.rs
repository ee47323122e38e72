//! A sink whose target hangs, fails, throttles and refuses. It must get every acknowledged reading, first in the order of its publisher.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use flotte_tests::publish;
use flotte_tests::service::{Reply, Service};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::judge::Event;
use super::{FILTERS, PAUSE, World};
use crate::arena::AdminPort;
use crate::roaming::Roaming;

pub const METERS: usize = 8;

#[derive(Default)]
pub struct Readings {
    ids: BTreeSet<String>,
    /// The numbers that have got their PUBACK, and those that the target has stored, by client.
    pub acknowledged: BTreeMap<String, Vec<u64>>,
    stored: BTreeMap<String, Vec<u64>>,
    repeats: usize,
}

/// Until the end of the run, the target refuses this reading.
fn is_bad(number: u64) -> bool {
    number % 97 == 96
}

pub async fn add(world: &Arc<World>, admin: &AdminPort, seed: u64) {
    let (service, world, rng) = (
        Service::start_for(world.addresses[0]),
        Arc::clone(world),
        Mutex::new(StdRng::seed_from_u64(seed)),
    );
    service.answer(move |request| {
        let records = request.json.as_array().expect("records");
        let chance = if world.is_ending() {
            99
        } else {
            rng.lock().expect("no panic").random_range(0..40)
        };
        if !world.is_ending() && records.iter().filter_map(number_of).any(is_bad) {
            return Reply::With(422, String::new());
        }
        if chance == 6 {
            return Reply::With(429, String::new());
        }
        // Some batches are stored although their answer is lost.
        records
            .iter()
            .filter(|_| chance >= 3)
            .for_each(|one| store(&world, one));
        match chance {
            0 | 3 => Reply::Stall(""),
            1 | 4 => Reply::Close,
            2 | 5 => Reply::With(503, String::new()),
            _ => Reply::With(200, String::new()),
        }
    });
    let sink = json!({ "name": "all", "topics": ["meter/+", FILTERS[0]], "timeout_ms": 1_500, "batch_wait_ms": 200, "http": { "url": service.url("/") } });
    let answer = admin.post("/api/v1/sinks", sink).await;
    assert!(matches!(answer, Some((201, _))), "{answer:?}");
}

/// Publishes rising numbers. It repeats none, so each may have only one id.
pub async fn measure(world: Arc<World>, meter: usize) {
    let id = format!("meter{meter}");
    let mut device = Roaming::new(&world.addresses, id.clone()).await;
    for number in (0_u64..).take_while(|_| !world.is_ending()) {
        device
            .client
            .try_send(
                publish(format!("meter/{meter}"))
                    .qos1(1)
                    .payload(number.to_string()),
            )
            .await
            .ok();
        if device.next().await.is_some() {
            world
                .record()
                .readings
                .acknowledged
                .entry(id.clone())
                .or_default()
                .push(number);
        }
        sleep(PAUSE).await;
    }
    std::future::pending().await
}

fn number_of(record: &Value) -> Option<u64> {
    record["payload"].as_str()?.parse().ok()
}

fn store(world: &World, one: &Value) {
    let (mut record, text) = (world.record(), |field: &str| {
        one[field].as_str().expect("a text").to_owned()
    });
    if !record.readings.ids.insert(text("id")) {
        record.readings.repeats += 1;
    } else if let Some(number) = number_of(one) {
        record
            .readings
            .stored
            .entry(text("clientid"))
            .or_default()
            .push(number);
    } else {
        let (client, event) = Event::parse(text("payload").as_bytes());
        record.events[FILTERS.len()]
            .entry(client)
            .or_default()
            .push(event);
    }
}

impl Readings {
    /// Returns a summary.
    pub fn judge(&self) -> Result<String, String> {
        for (id, acknowledged) in &self.acknowledged {
            let stored = self.stored.get(id).map_or(&[][..], Vec::as_slice);
            if let Some(missing) = acknowledged.iter().find(|number| !stored.contains(number)) {
                return Err(format!("the sink lacks reading {missing} of {id}"));
            }
            if !stored
                .iter()
                .filter(|number| !is_bad(**number))
                .is_sorted_by(|a, b| a < b)
            {
                return Err(format!(
                    "the readings of {id} are doubled or out of order: {stored:?}"
                ));
            }
        }
        if self.acknowledged.len() < METERS || self.repeats == 0 {
            return Err("too little of the sink was judged".into());
        }
        Ok(format!(
            "{} records and {} repeats at the sink",
            self.ids.len(),
            self.repeats
        ))
    }
}

//! A sink that republishes most readings, retained. Each acknowledged one must get its output, first in the order of its publisher, and the
//! newest must stay retained.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotte_tests::{Client, Received, Version, connect, fresh, puback, until};
use serde_json::json;

use super::{HEAL_LIMIT, World};
use crate::arena::AdminPort;
use crate::roaming::Roaming;

const FILTER: &str = "out/+";
/// The sink skips the multiples of this.
const SKIPPED: u64 = 5;

/// The numbers by client, in the order of their first arrival.
#[derive(Default)]
pub struct Outputs(BTreeMap<String, Vec<u64>>);

/// Adds the sink, and returns its durable subscriber.
pub async fn add(world: &World, admin: &AdminPort) -> Roaming {
    let mut reader = Roaming::new(&world.addresses, "outputs".into()).await;
    reader.client.patience = HEAL_LIMIT;
    reader.client.subscribe(FILTER, 1).await;
    let sink = json!({
        "name": "again", "topics": ["meter/+"], "when": format!("json % {SKIPPED} != 0"),
        "publish": { "topic": "out/{{ clientid }}", "retain": true },
    });
    let answer = admin.post("/api/v1/sinks", sink).await;
    assert!(matches!(answer, Some((201, _))), "{answer:?}");
    reader
}

pub async fn read(world: Arc<World>, mut reader: Roaming) {
    loop {
        if let Some(packet) = reader.next().await {
            world.record().outputs.note(&packet);
            let _ = reader.client.try_send(puback(packet.packet_id())).await;
        }
    }
}

/// A new leader may still repeat older outputs, so this waits.
pub async fn await_newest_retained(world: &World) {
    until(HEAL_LIMIT, "the newest outputs to be retained", || async {
        let mut client =
            Client::connect(world.addresses[0], Version::V311, connect(fresh("late"))).await;
        client.subscribe(FILTER, 0).await;
        let mut retained = BTreeMap::new();
        while retained.len() < super::sink::METERS {
            let (client, number) = parse(&client.recv_publish().await);
            retained.insert(client, number);
        }
        let outputs = &world.record().outputs.0;
        let mut newest = outputs.iter().map(|(id, all)| (id, all.last()));
        newest
            .all(|(id, number)| retained.get(id) == number)
            .then_some(())
    })
    .await;
}

fn parse(packet: &Received) -> (String, u64) {
    let number = String::from_utf8_lossy(&packet.payload()).parse();
    (
        packet.topic().replace("out/", ""),
        number.expect("a number"),
    )
}

impl Outputs {
    pub fn judge(&self, acknowledged: &BTreeMap<String, Vec<u64>>) -> Result<(), String> {
        for (id, readings) in acknowledged {
            let outputs = self.0.get(id).map_or(&[][..], Vec::as_slice);
            let is_wrong =
                |number: &&u64| outputs.contains(number) == number.is_multiple_of(SKIPPED);
            if let Some(number) = readings.iter().find(is_wrong) {
                return Err(format!(
                    "reading {number} of {id} lacks its output, or has one too many"
                ));
            }
            if !outputs.is_sorted() {
                return Err(format!("the outputs of {id} are out of order: {outputs:?}"));
            }
        }
        Ok(())
    }

    fn note(&mut self, packet: &Received) {
        let (client, number) = parse(packet);
        let known = self.0.entry(client).or_default();
        if !known.contains(&number) {
            known.push(number);
        }
    }
}

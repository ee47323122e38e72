//! Backends ask a device at every node. Each gets its own answer or none, `published` is true to the facts, and a device that returns
//! gets no command whose request has timed out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_tests::{fresh, puback, publish};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{HEAL_LIMIT, PAUSE, World};
use crate::arena::AdminPort;
use crate::roaming::Roaming;

/// The nodes' state times may differ by this much.
const SKEW: Duration = Duration::from_millis(500);

/// By the payload of the command.
#[derive(Default)]
pub struct Requests {
    /// The status, the body and the time of each response.
    ended: BTreeMap<String, (u16, Value, Instant)>,
    /// When the device began the last connection on which it got the command.
    received: BTreeMap<String, Instant>,
}

pub async fn subscribed_device(world: &World) -> Roaming {
    let mut device = Roaming::new(&world.addresses, "pump".into()).await;
    device.client.patience = HEAL_LIMIT;
    device.client.subscribe("pump/cmd", 1).await;
    device
}

pub async fn answer(world: Arc<World>, mut device: Roaming) {
    loop {
        if let Some(command) = device.next().await {
            let text = String::from_utf8_lossy(&command.payload()).into();
            world
                .record()
                .requests
                .received
                .insert(text, device.dialed_at);
            let _ = device.client.try_send(puback(command.packet_id())).await;
            let _ = device
                .client
                .try_send(publish("pump/reply").payload(command.payload()))
                .await;
        }
    }
}

pub async fn ask(world: Arc<World>, port: AdminPort) {
    while !world.is_ending() {
        let payload = json!({ "id": fresh("r") }).to_string();
        let request = json!({ "topic": "pump/cmd", "payload": payload, "response_topic": "pump/reply", "match": "/id", "timeout_ms": 800 });
        if let Some((status, body)) = port.post("/api/v1/requests", request).await {
            let ended = (status, body.parse().expect("JSON"), Instant::now());
            world.record().requests.ended.insert(payload, ended);
        }
        sleep(PAUSE).await;
    }
    std::future::pending().await
}

impl Requests {
    /// Returns the number of each status.
    pub fn judge(&self) -> Result<BTreeMap<u16, usize>, String> {
        let mut counts = BTreeMap::new();
        for (command, (status, body, ended_at)) in &self.ended {
            let received = self.received.get(command);
            let is_right = match status {
                200 => body["payload"] == *command,
                503 | 504 | 507 if body["published"] == false => received.is_none(),
                503 => true,
                504 => received.is_none_or(|dialed_at| *dialed_at < *ended_at + SKEW),
                _ => false,
            };
            if !is_right {
                return Err(format!(
                    "the request {command} got {status} {body}; the device got it: {received:?}, ended: {ended_at:?}"
                ));
            }
            *counts.entry(*status).or_default() += 1;
        }
        if !counts.contains_key(&200) || counts.len() < 2 {
            return Err(format!("too few requests were judged: {counts:?}"));
        }
        Ok(counts)
    }
}

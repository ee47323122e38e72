//! Subscribes to unique filters at a fixed rate. In a cluster each filter is committed, and its SUBACK waits until
//! every node knows of it. The wait counts from the moment at which the SUBSCRIBE was due.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use serde::Serialize;

use crate::engine::Rhythm;
use crate::lane::Lane;
use crate::link::{Transport, Versions};
use crate::report::Latencies;
use crate::wire::{self, Packet, QoS, Session};

/// Clients that subscribe in turns, each at its own node.
pub struct Lanes {
    pub addrs: Vec<SocketAddr>,
    pub count: u8,
    /// The total rate of all lanes.
    pub rhythm: Rhythm,
    /// Subscriptions that are not counted.
    pub warmup: Duration,
    pub length: Duration,
}

#[derive(Serialize, Debug)]
pub struct Waits {
    pub subscribes: u64,
    pub subscribes_per_s: f64,
    pub p50_us: Option<f64>,
    pub p99_us: Option<f64>,
    pub max_us: Option<f64>,
}

impl Lanes {
    pub fn run(&self) -> anyhow::Result<Waits> {
        ensure!(!self.addrs.is_empty(), "--addr: at least one");
        let transport = Transport::new(None, false, Versions::All, false)?;
        let clients = (0..self.count).map(|lane| self.client(lane, &transport));
        let clients: Vec<(u8, Lane)> = clients.collect::<anyhow::Result<_>>()?;
        let begin = Instant::now();
        let waits = thread::scope(|scope| {
            let work = |lane: (u8, Lane)| scope.spawn(move || self.subscribe(lane, begin));
            let running: Vec<_> = clients.into_iter().map(work).collect();
            let join = |lane: thread::ScopedJoinHandle<'_, anyhow::Result<Vec<u64>>>| {
                lane.join().map_err(|_| anyhow!("a lane panicked"))?
            };
            let waits: Vec<Vec<u64>> = running.into_iter().map(join).collect::<Result<_, _>>()?;
            anyhow::Ok(waits.concat())
        })?;
        let mut latencies = Latencies::default();
        waits.iter().for_each(|wait_ns| latencies.record(*wait_ns));
        Ok(Waits {
            subscribes: waits.len() as u64,
            subscribes_per_s: (waits.len() as f64 / self.length.as_secs_f64()).round(),
            p50_us: latencies.quantile_us(0.5),
            p99_us: latencies.quantile_us(0.99),
            max_us: latencies.quantile_us(1.0),
        })
    }

    fn client(&self, number: u8, transport: &Transport) -> anyhow::Result<(u8, Lane)> {
        let addr = self.addrs[usize::from(number) % self.addrs.len()];
        let name = format!("subscribe-{number}");
        let who = (u32::from(number), &*name);
        Ok((number, Lane::connect(addr, who, Session::Clean, transport)?))
    }

    /// Returns the latency of each SUBACK after the warm-up, in ns.
    fn subscribe(&self, (place, mut lane): (u8, Lane), begin: Instant) -> anyhow::Result<Vec<u64>> {
        let mut waits = Vec::new();
        for turn in 0u64.. {
            let number = turn * u64::from(self.count) + u64::from(place);
            let due = self.rhythm.offset(number);
            if due >= self.warmup + self.length {
                break;
            }
            thread::sleep((begin + due).saturating_duration_since(Instant::now()));
            let filter = format!("bench/subscribe/{number}/state").into_bytes();
            let id = (turn % u64::from(u16::MAX)) as u16 + 1;
            wire::write_subscribe(lane.output(), id, &[filter], QoS::One);
            let codes = match lane.next()? {
                Packet::SubAck { codes } => lane.bytes(codes),
                other => anyhow::bail!("got {other:?}"),
            };
            ensure!(matches!(codes, [1]), "QoS 1 was not granted: {codes:02x?}");
            if due >= self.warmup {
                let wait = (begin + due).elapsed();
                waits.push(u64::try_from(wait.as_nanos()).unwrap_or(u64::MAX));
            }
        }
        Ok(waits)
    }
}

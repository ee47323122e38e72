//! Load for offline sessions: messages are queued for them, and delivered when the clients reconnect.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use serde::Serialize;

use crate::bits::Bits;
use crate::engine::Rhythm;
use crate::lane::Lane;
use crate::link::{Transport, Versions};
use crate::process;
use crate::report::Latencies;
use crate::wire::{self, Packet, QoS, Session, Stamp};

/// Filters in one SUBSCRIBE.
const FILTERS_MAX: u32 = 100;
/// Idle time before memory is measured.
const SETTLE: Duration = Duration::from_secs(3);

pub struct Course {
    /// Sessions are spread over these; never empty.
    pub addrs: Vec<SocketAddr>,
    /// The same for publishers.
    pub publish_addrs: Vec<SocketAddr>,
    pub pids: Vec<u32>,
    pub sessions: u32,
    /// Filters per session.
    pub filters: u32,
    /// Messages per session.
    pub messages: u64,
    pub payload_bytes: usize,
    /// Clients at once.
    pub lanes: u32,
    pub pace: Pace,
}

#[derive(Clone, Copy)]
pub enum Pace {
    /// The total rate of all publishers. Each waits for its PUBACK.
    Open(Rhythm),
    /// The number of messages in flight per publisher.
    Window(usize),
}

/// The measurements of one step.
#[derive(Serialize, Debug)]
pub struct Step {
    pub count: u64,
    pub seconds: f64,
    pub per_s: f64,
    /// The broker's CPU time per operation.
    pub cpu_us_each: Option<f64>,
    /// From when a message was due, or sent, until it was acknowledged.
    pub p50_us: Option<f64>,
    pub p99_us: Option<f64>,
}

#[derive(Serialize, Debug, Default)]
pub struct Report {
    pub resident_kib_before: Option<u64>,
    /// Subscriptions.
    pub subscribed: Option<Step>,
    /// Measured while all clients are offline and their queues are empty.
    pub resident_kib_subscribed: Option<u64>,
    pub queued: Option<Step>,
    pub resident_kib_queued: Option<u64>,
    pub delivered: Option<Step>,
    pub lost: u64,
    pub duplicates: u64,
    pub damaged: u64,
}

/// The faulty deliveries of one lane.
#[derive(Default)]
struct Got {
    duplicates: u64,
    damaged: u64,
}

impl Course {
    /// Subscribes, disconnects, and then fills the queues.
    pub fn fill(&self, report: &mut Report) -> anyhow::Result<()> {
        report.resident_kib_before = process::resident_kib_of(&self.pids)?;
        let (subscribed, _) = self.step(|lane| Ok((self.subscribe(lane)?, ())))?;
        report.subscribed = Some(subscribed);
        report.resident_kib_subscribed = self.settled_kib()?;
        if self.messages > 0 {
            let begin = Instant::now();
            let (step, waits) = self.step(|lane| self.publish(lane, begin))?;
            let mut latencies = Latencies::default();
            let waits = waits.iter().flatten();
            waits.for_each(|wait_ns| latencies.record(*wait_ns));
            report.queued = Some(Step {
                p50_us: latencies.quantile_us(0.5),
                p99_us: latencies.quantile_us(0.99),
                ..step
            });
            report.resident_kib_queued = self.settled_kib()?;
        }
        Ok(())
    }

    /// Reconnects all clients and receives their queued messages.
    pub fn drain(&self, report: &mut Report) -> anyhow::Result<()> {
        let (step, all) = self.step(|lane| self.take(lane))?;
        report.lost = u64::from(self.sessions) * self.messages - step.count;
        report.duplicates = all.iter().map(|got| got.duplicates).sum();
        report.damaged = all.iter().map(|got| got.damaged).sum();
        report.delivered = Some(step);
        Ok(())
    }

    /// Runs all lanes in parallel. Each returns its number of operations.
    fn step<T: Send>(
        &self,
        work: impl Fn(u32) -> anyhow::Result<(u64, T)> + Sync,
    ) -> anyhow::Result<(Step, Vec<T>)> {
        let before = process::cpu_time_of(&self.pids)?;
        let begin = Instant::now();
        let done: Vec<(u64, T)> = thread::scope(|scope| {
            let work = &work;
            let lanes: Vec<_> = (0..self.lanes)
                .map(|lane| scope.spawn(move || work(lane)))
                .collect();
            let lanes = lanes.into_iter();
            let done = lanes.map(|lane| lane.join().map_err(|_| anyhow!("a lane panicked"))?);
            done.collect::<anyhow::Result<_>>()
        })?;
        let seconds = begin.elapsed().as_secs_f64();
        let after = process::cpu_time_of(&self.pids)?;
        let count: u64 = done.iter().map(|(count, _)| count).sum();
        let each = |total: f64| round(total / count.max(1) as f64);
        let step = Step {
            count,
            seconds: round(seconds),
            per_s: (count as f64 / seconds).round(),
            cpu_us_each: before
                .zip(after)
                .map(|(before, after)| each((after - before).as_secs_f64() * 1e6)),
            p50_us: None,
            p99_us: None,
        };
        Ok((step, done.into_iter().map(|(_, result)| result).collect()))
    }

    fn sessions_of(&self, lane: u32) -> impl Iterator<Item = u32> {
        (lane..self.sessions).step_by(self.lanes as usize)
    }

    fn come(&self, session: u32, transport: &Transport) -> anyhow::Result<Lane> {
        let addr = self.addrs[session as usize % self.addrs.len()];
        let name = format!("away-{session}");
        Lane::connect(addr, (session, &name), Session::Durable, transport)
    }

    /// Returns the number of subscriptions made.
    fn subscribe(&self, lane: u32) -> anyhow::Result<u64> {
        let transport = plain()?;
        let mut subscriptions = 0;
        for session in self.sessions_of(lane) {
            let mut client = self.come(session, &transport)?;
            for first in (0..self.filters).step_by(FILTERS_MAX as usize) {
                let numbers = first..self.filters.min(first + FILTERS_MAX);
                let filters: Vec<_> = numbers.map(|number| topic(session, number)).collect();
                let id = (first / FILTERS_MAX) as u16 + 1;
                wire::write_subscribe(client.output(), id, &filters, QoS::One);
                let answer = client.next()?;
                let Packet::SubAck { codes } = answer else {
                    anyhow::bail!("got {answer:?}");
                };
                let granted = client.bytes(codes).iter().all(|code| *code == 1);
                ensure!(granted, "the broker granted less than was asked for");
            }
            client.leave()?;
            subscriptions += u64::from(self.filters);
        }
        Ok(subscriptions)
    }

    /// Publishes for the sessions of a lane in turn. Returns how long each PUBACK took, in ns.
    fn publish(&self, lane: u32, begin: Instant) -> anyhow::Result<(u64, Vec<u64>)> {
        let addr = self.publish_addrs[lane as usize % self.publish_addrs.len()];
        let name = format!("away-publisher-{lane}");
        let mut client = Lane::connect(addr, (lane, &name), Session::Clean, &plain()?)?;
        let (mut under_way, mut waits) = (VecDeque::new(), Vec::new());
        let (mut payload, mut turn) = (Vec::new(), 0u64);
        let window = match self.pace {
            Pace::Open(_) => 1,
            Pace::Window(window) => window.max(1),
        };
        for number in 0..self.messages {
            for session in self.sessions_of(lane) {
                while under_way.len() >= window {
                    waits.push(acknowledged(&mut client, &mut under_way)?);
                }
                let due = match self.pace {
                    Pace::Open(rhythm) => {
                        let place = turn * u64::from(self.lanes) + u64::from(lane);
                        begin + rhythm.offset(place)
                    }
                    Pace::Window(_) => Instant::now(),
                };
                thread::sleep(due.saturating_duration_since(Instant::now()));
                let stamp = Stamp {
                    stream: session,
                    number,
                    due_ns: 0,
                };
                stamp.write(&mut payload, self.payload_bytes);
                let id = (turn % u64::from(u16::MAX)) as u16 + 1;
                let topic = topic(session, (number % u64::from(self.filters)) as u32);
                wire::write_publish(client.output(), &topic, QoS::One, id, &payload);
                under_way.push_back((id, due));
                turn += 1;
            }
        }
        while !under_way.is_empty() {
            waits.push(acknowledged(&mut client, &mut under_way)?);
        }
        Ok((turn, waits))
    }

    /// Returns the number of distinct messages received, and the faults.
    fn take(&self, lane: u32) -> anyhow::Result<(u64, Got)> {
        let (transport, mut delivered, mut got) = (plain()?, 0, Got::default());
        for session in self.sessions_of(lane) {
            let (mut client, mut seen) = (self.come(session, &transport)?, Bits::default());
            while seen.count() < self.messages {
                let Ok(Packet::Publish { id, payload, .. }) = client.next() else {
                    // Deliveries have stopped. The remaining messages count as lost.
                    break;
                };
                let stamp = Stamp::read(client.bytes(payload));
                let is_it = |stamp: &Stamp| stamp.stream == session && stamp.number < self.messages;
                match stamp.filter(is_it) {
                    Some(stamp) => got.duplicates += u64::from(!seen.insert(stamp.number)),
                    None => got.damaged += 1,
                }
                wire::write_ack(client.output(), wire::PUBACK, id);
            }
            delivered += seen.count();
            client.leave()?;
        }
        Ok((delivered, got))
    }

    fn settled_kib(&self) -> anyhow::Result<Option<u64>> {
        thread::sleep(SETTLE);
        process::resident_kib_of(&self.pids)
    }
}

impl Report {
    pub fn is_whole(&self) -> bool {
        self.lost + self.damaged == 0
    }
}

fn plain() -> anyhow::Result<Transport> {
    Transport::new(None, false, Versions::All, false)
}

fn topic(session: u32, number: u32) -> Vec<u8> {
    format!("away/{session}/{number}/state").into_bytes()
}

/// Waits for the next PUBACK, which comes in the order of the publishes [MQTT-4.6.0-2]. Returns how long it took, in ns.
fn acknowledged(
    client: &mut Lane,
    under_way: &mut VecDeque<(u16, Instant)>,
) -> anyhow::Result<u64> {
    let answer = client.next()?;
    let (id, due) = under_way.pop_front().unwrap_or((0, Instant::now()));
    ensure!(answer == Packet::PubAck { id }, "got {answer:?}");
    Ok(u64::try_from(due.elapsed().as_nanos()).unwrap_or(u64::MAX))
}

fn round(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

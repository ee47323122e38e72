//! The report of a run, and its JSON. It does no IO.

pub(super) mod table;

use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::load::{Load, Target};
use crate::measure::meter::{Histogram, Meters, Operation};
use crate::measure::process::Usage;
use crate::measure::tally::Counts;
use crate::net::wire::{QoS, Version};
use crate::scenario::Course;
use crate::schedule::Pace;

#[derive(Serialize)]
pub struct Report {
    pub scenario: String,
    pub protocol_version: Version,
    #[serde(serialize_with = "number")]
    pub qos: QoS,
    /// `None` if the scenario publishes nothing.
    pub payload_bytes: Option<u32>,
    #[serde(flatten)]
    pub pace: Pace,
    pub burst: u32,
    pub interrupted: bool,
    pub error: Option<String>,
    pub brokers: Vec<BrokerReport>,
}

#[derive(Serialize)]
pub struct BrokerReport {
    pub address: String,
    pub publishers: u32,
    pub subscribers: u32,
    /// Before the first client connected.
    pub resident_kib: Option<u64>,
    /// In the order in which they ran.
    #[serde(serialize_with = "by_name")]
    pub steps: Vec<Sums>,
    pub messages: Option<Counts>,
    pub tls_resumed: Option<u64>,
}

/// A row of the report: the operations of one kind during a part of the run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub name: &'static str,
    operation: Option<Operation>,
}

/// The measurements of one turn.
pub struct Span {
    pub length: Duration,
    /// Before and after.
    pub usage: Option<(Usage, Usage)>,
    pub meters: Meters,
    pub late: Histogram,
    pub skipped: u64,
}

/// The sums over the turns of a step.
#[derive(Default)]
pub struct Sums {
    pub name: &'static str,
    count: u64,
    length: Duration,
    cpu: Option<Duration>,
    resident_kib: Option<u64>,
    latency: Histogram,
    late: Histogram,
    skipped: u64,
}

#[derive(Serialize)]
pub struct Figures {
    pub count: u64,
    pub seconds: f64,
    pub per_s: f64,
    /// The broker's whole CPU time during the step, divided by `count`.
    pub cpu_us_each: Option<f64>,
    pub cpu_percent: Option<f64>,
    /// At the end of the step.
    pub resident_kib: Option<u64>,
    pub latency_us: Option<Latency>,
    /// Open loop: how long after their due time the operations started.
    pub late_us: Option<Latency>,
    /// Open loop: operations that were so late that they never started.
    pub skipped: u64,
}

#[derive(Clone, Copy, Serialize)]
pub struct Latency {
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
}

impl Report {
    pub fn new(load: &Load, brokers: Vec<BrokerReport>) -> Self {
        let publishes = load.targets[0].plan.publishers > 0;
        Self {
            scenario: load.scenario.name(),
            protocol_version: load.login.version,
            qos: load.qos,
            payload_bytes: publishes.then_some(load.payload_bytes),
            pace: load.pace,
            burst: load.burst,
            interrupted: false,
            error: None,
            brokers,
        }
    }

    /// Whether no operation ended.
    pub fn is_empty(&self) -> bool {
        let mut steps = self.brokers.iter().flat_map(|broker| &broker.steps);
        steps.all(|sums| sums.count == 0)
    }

    pub fn is_whole(&self) -> bool {
        let mut counts = self.brokers.iter().filter_map(|broker| broker.messages);
        counts.all(|counts| counts.is_whole(self.qos))
    }

    pub fn json(&self) -> String {
        serde_json::to_string(self).expect("all keys are strings") + "\n"
    }
}

impl BrokerReport {
    pub fn new(load: &Load, target: &Target, usage: Option<Usage>) -> Self {
        let addresses: Vec<_> = (target.subscribe_at.iter().map(ToString::to_string)).collect();
        let subscribes = !matches!(load.course, Course::Connect | Course::Churn);
        Self {
            address: addresses.join(","),
            publishers: target.plan.publishers,
            subscribers: target.plan.subscribers * u32::from(subscribes),
            resident_kib: usage.map(|usage| usage.resident_kib),
            steps: Vec::new(),
            messages: None,
            tls_resumed: None,
        }
    }

    /// Adds a turn to each of the steps. The first of them started the operations.
    pub fn add(&mut self, steps: &[Step], span: &Span) {
        for step in steps {
            let place = self.steps.iter().position(|sums| sums.name == step.name);
            let place = place.unwrap_or_else(|| {
                self.steps.push(Sums::default());
                self.steps.len() - 1
            });
            let sums = &mut self.steps[place];
            sums.name = step.name;
            sums.length += span.length;
            let cpu = span.usage.map(|(from, to)| to.cpu.saturating_sub(from.cpu));
            sums.cpu = cpu.map(|cpu| cpu + sums.cpu.unwrap_or_default());
            sums.resident_kib = span.usage.map(|(_, after)| after.resident_kib);
            if let Some(operation) = step.operation {
                sums.count += span.meters.counts[operation as usize];
                sums.latency.add(&span.meters.latencies[operation as usize]);
            }
            if *step == steps[0] {
                sums.late.add(&span.late);
                sums.skipped += span.skipped;
            }
        }
    }
}

impl Step {
    /// The clients are silent, or away.
    pub const WAIT: Self = Self {
        name: "wait",
        operation: None,
    };
    /// Offline clients connect again.
    pub const RETURN: Self = Self {
        name: "return",
        operation: Some(Operation::Connect),
    };

    pub const fn of(operation: Operation) -> Self {
        Self {
            name: operation.name(),
            operation: Some(operation),
        }
    }
}

impl Sums {
    pub fn figures(&self) -> Figures {
        let (count, seconds) = (self.count as f64, self.length.as_secs_f64());
        let cpu_s = self.cpu.map(|cpu| cpu.as_secs_f64());
        Figures {
            count: self.count,
            seconds: round(seconds),
            per_s: round(count / seconds),
            cpu_us_each: (cpu_s.filter(|_| self.count > 0)).map(|cpu| round(cpu * 1e6 / count)),
            cpu_percent: cpu_s.map(|cpu| round(cpu * 100.0 / seconds)),
            resident_kib: self.resident_kib,
            latency_us: Latency::of(&self.latency),
            late_us: Latency::of(&self.late),
            skipped: self.skipped,
        }
    }
}

impl Latency {
    fn of(histogram: &Histogram) -> Option<Self> {
        let us = |time: Duration| round(time.as_secs_f64() * 1e6);
        let at = |share| us(histogram.quantile(share));
        Some(Self {
            mean: us(histogram.mean()?),
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: at(1.0),
        })
    }
}

fn round(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

fn number<S: Serializer>(qos: &QoS, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u8(*qos as u8)
}

fn by_name<S: Serializer>(steps: &[Sums], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(steps.iter().map(|sums| (sums.name, sums.figures())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::load;

    #[test]
    fn cpu_time_is_divided_by_the_operations_of_all_turns() {
        let usage = |cpu_ms| Usage {
            cpu: Duration::from_millis(cpu_ms),
            resident_kib: cpu_ms,
        };
        let mut span = Span {
            length: Duration::from_secs(1),
            usage: Some((usage(10), usage(20))),
            meters: Meters::default(),
            late: Histogram::default(),
            skipped: 0,
        };
        span.meters.count(Operation::Deliver, 1_000);
        let load = load("pairs");
        let mut report = BrokerReport::new(&load, &load.targets[0], None);
        report.add(&[Step::of(Operation::Deliver)], &span);
        report.add(&[Step::of(Operation::Deliver)], &span);
        let figures = report.steps[0].figures();
        assert_eq!((figures.count, figures.per_s), (2_000, 1_000.0));
        assert_eq!(figures.cpu_us_each, Some(10.0));
        assert_eq!(figures.cpu_percent, Some(1.0));
        assert_eq!(figures.resident_kib, Some(20));
    }
}

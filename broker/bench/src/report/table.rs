//! The report as text for people.

use super::{BrokerReport, Figures, Latency, Report, Sums};
use crate::measure::tally::Counts;
use crate::schedule::Pace;

/// A load that starts its operations later than this did not keep its rate.
const LATE_US_MAX: f64 = 10_000.0;

pub fn text(report: &Report) -> String {
    let mut lines = vec![title(report)];
    for broker in report.brokers.iter().filter(|one| !one.steps.is_empty()) {
        lines.extend([String::new(), broker.address.clone()]);
        lines.extend(throughput(broker));
        lines.push(String::new());
        lines.extend(latencies(broker));
        lines.push(String::new());
        lines.extend(broker.messages.map(messages));
        let resumed = broker.tls_resumed.map(grouped);
        lines.extend(resumed.map(|count| format!("  {count} TLS sessions resumed")));
        lines.extend(broker.steps.iter().filter_map(warning));
        lines.pop_if(|line| line.is_empty());
    }
    if let [first, second] = report.brokers.as_slice() {
        let title = format!("{} divided by {}", first.address, second.address);
        lines.extend([String::new(), title]);
        lines.extend(ratios(first, second));
    }
    if report.interrupted {
        lines.extend([String::new(), "The run was interrupted.".to_owned()]);
    }
    lines.join("\n") + "\n"
}

/// Writes 1234567 as 1,234,567.
pub fn grouped(number: u64) -> String {
    match number {
        ..1_000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1_000), number % 1_000),
    }
}

fn title(report: &Report) -> String {
    let broker = &report.brokers[0];
    let mut parts = Vec::new();
    for (count, name) in [
        (broker.publishers, "publisher"),
        (broker.subscribers, "subscriber"),
    ] {
        let plural = if count == 1 { "" } else { "s" };
        parts.extend((count > 0).then(|| format!("{} {name}{plural}", grouped(count.into()))));
    }
    if let Some(bytes) = report.payload_bytes {
        let (qos, bytes) = (report.qos as u8, grouped(bytes.into()));
        parts.push(format!("QoS {qos}, {bytes} bytes"));
    }
    parts.push(match report.pace {
        Pace::Rate(rate) if rate.fract() == 0.0 => format!("{} a second", grouped(rate as u64)),
        Pace::Rate(rate) => format!("{rate} a second"),
        Pace::Window(window) => format!("a window of {window}"),
    });
    if report.burst > 1 {
        parts.push(format!("in bursts of {}", report.burst));
    }
    format!("{}: {}", report.scenario, parts.join(", "))
}

fn throughput(broker: &BrokerReport) -> Vec<String> {
    let mib = |kib: Option<u64>| decimal(kib.map(|kib| kib as f64 / 1024.0), 1);
    let mut rows = vec![row(
        "step",
        [
            "count",
            "seconds",
            "per second",
            "CPU us each",
            "CPU %",
            "memory MiB",
        ],
    )];
    if broker.resident_kib.is_some() {
        rows.push(row(
            "start",
            ["", "", "", "", "", &mib(broker.resident_kib)],
        ));
    }
    for sums in &broker.steps {
        let figures = sums.figures();
        let cells = [
            grouped(figures.count),
            decimal(Some(figures.seconds), 2),
            grouped(figures.per_s.round() as u64),
            decimal(figures.cpu_us_each, 2),
            decimal(figures.cpu_percent, 1),
            mib(figures.resident_kib),
        ];
        rows.push(row(sums.name, cells));
    }
    // The last three columns need --pid.
    if broker.resident_kib.is_none() {
        rows.iter_mut().for_each(|row| row.truncate(4));
    }
    aligned(&rows)
}

fn latencies(broker: &BrokerReport) -> Vec<String> {
    let header = ["mean", "p50", "p90", "p99", "p99.9", "max"];
    let mut rows = vec![row("latency ms", header)];
    for sums in &broker.steps {
        if let Some(us) = sums.figures().latency_us {
            let values = [us.mean, us.p50, us.p90, us.p99, us.p999, us.max];
            rows.push(row(sums.name, values.map(|us| decimal(Some(us / 1e3), 3))));
        }
    }
    aligned(&rows)
}

fn messages(counts: Counts) -> String {
    let mut text = format!(
        "  {} sent, {} of {} delivered: {} lost, {} duplicates, {} out of order, {} damaged",
        grouped(counts.sent),
        grouped(counts.delivered),
        grouped(counts.expected),
        grouped(counts.lost),
        grouped(counts.duplicates),
        grouped(counts.reordered),
        grouped(counts.damaged),
    );
    if counts.under_way > 0 {
        text += &format!(", {} not awaited", grouped(counts.under_way));
    }
    text
}

fn warning(sums: &Sums) -> Option<String> {
    let figures = sums.figures();
    let late_us = figures.late_us?.p99;
    (late_us > LATE_US_MAX || figures.skipped > 0).then(|| {
        format!(
            "  The rate of {} was not kept: 1 % started over {:.0} ms late, and {} never started.\n  \
             The broker held the clients back, or this program was short of CPU time.",
            sums.name,
            late_us / 1e3,
            grouped(figures.skipped),
        )
    })
}

fn ratios(first: &BrokerReport, second: &BrokerReport) -> Vec<String> {
    let header = ["per second", "CPU each", "p50", "p99", "p99.9"];
    let values = |figures: Figures| {
        let latency = |pick: fn(Latency) -> f64| figures.latency_us.map(pick);
        [
            Some(figures.per_s),
            figures.cpu_us_each,
            latency(|us| us.p50),
            latency(|us| us.p99),
            latency(|us| us.p999),
        ]
    };
    let mut rows = vec![row("step", header)];
    for (own, other) in first.steps.iter().zip(&second.steps) {
        let pairs = values(own.figures())
            .into_iter()
            .zip(values(other.figures()));
        let ratios = pairs.map(|(own, other)| Some(own? / other.filter(|other| *other > 0.0)?));
        rows.push(row(own.name, ratios.map(|ratio| decimal(ratio, 2))));
    }
    aligned(&rows)
}

fn decimal(value: Option<f64>, digits: usize) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.digits$}"))
}

fn row(name: &str, cells: impl IntoIterator<Item = impl Into<String>>) -> Vec<String> {
    let cells = cells.into_iter().map(Into::into);
    [name.to_owned()].into_iter().chain(cells).collect()
}

/// The first column is aligned left, the others right.
fn aligned(rows: &[Vec<String>]) -> Vec<String> {
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let line = |row: &Vec<String>| {
        let cells = row.iter().enumerate().map(|(column, cell)| match column {
            0 => format!("  {cell:<10}"),
            _ => format!("  {cell:>0$}", width(column)),
        });
        cells.collect()
    };
    rows.iter().map(line).collect()
}

//! The texts that a run prints: how much it has checked, and its violations.

use std::collections::BTreeMap;

use super::judge;
use super::record::{Message, Record, Role};
use crate::SHOWN_OF_EACH;

/// Summarizes how much was checked. Panics if no job had to be delivered, because such a run proves nothing.
pub fn summary(record: &Record) -> String {
    let count = |pick: &dyn Fn(&Message) -> bool| {
        record
            .messages
            .iter()
            .filter(|message| pick(message))
            .count()
    };
    let wills = |is_due| {
        count(&|will| {
            will.is_will
                && Role::Subscriber.reads(will)
                && judge::is_will_due(record, will) == Some(is_due)
        })
    };
    let jobs = count(&|message| message.is_acked() && message.is_job());
    assert!(jobs > 0, "no job was acknowledged");
    format!(
        "{} faults, {} connections, {} acknowledged ({jobs} for members), {} sent again, {} deliveries, {} wills due and {} not",
        record.faults.len(),
        record
            .connections
            .iter()
            .filter_map(|connection| connection.accepted)
            .count(),
        count(&Message::is_acked),
        count(&|message| message.sent_on.len() > 1),
        record.deliveries.len(),
        wills(true),
        wills(false),
    )
}

/// The first violations of each promise, and how many there are of each. The summary of a test run shows only the first line, so
/// that line is a violation.
pub fn explain(violations: &[String]) -> String {
    let mut found = BTreeMap::<&str, Vec<&str>>::new();
    for line in violations {
        let promise = line.split(':').next().unwrap_or_default();
        found.entry(promise).or_default().push(line);
    }
    let part = |(promise, lines): (&str, Vec<&str>)| {
        let shown = lines[..lines.len().min(SHOWN_OF_EACH)].join("\n");
        format!("{shown}\n--- {promise}: {} violations\n", lines.len())
    };
    found.into_iter().map(part).collect()
}

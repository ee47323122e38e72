//! Formats the stored queues, and the budget that a node has for them.

use flotte_api::backlogs::{Backlog, BacklogRoom, FirstLimit};
use flotte_text::visible::cut;

use super::backup::transfer::size;
use super::show::{duration, or_dash};
use super::table::Table;

/// A longer name is cut in a table that must fit a window.
const NAME_CHARS_MIN: usize = 24;
/// The usual width of the other columns.
const OTHER_COLUMNS: usize = 64;

/// The queues of offline sessions, shared subscriptions and sinks. Their names are cut to fit into `columns`.
pub(super) fn table(queues: &[Backlog], columns: usize) -> String {
    let mut table = Table::new(&[
        "QUEUE", "STATE", "DROPS/S", "BACKLOG", "LIMIT", "DROPPED", "FULL IN",
    ]);
    for queue in queues {
        let state = match (queue.shared, queue.connected) {
            _ if queue.sink.is_some() => "sink",
            (false, _) => "offline",
            (true, false) => "no member",
            (true, true) => "shared",
        };
        table.push(vec![
            cut(
                &queue.name,
                columns.saturating_sub(OTHER_COLUMNS).max(NAME_CHARS_MIN),
            ),
            state.to_owned(),
            format!("{:.0}", queue.dropped_per_s.ceil()),
            queue.messages.to_string(),
            queue
                .messages_max
                .map_or_else(|| size(queue.bytes_max), |max| max.to_string()),
            queue.dropped.to_string(),
            full_in(queue.full_in_s),
        ]);
    }
    table.text()
}

/// The time until a queue is full.
pub(super) fn full_in(seconds: Option<u64>) -> String {
    match seconds {
        Some(0) => "full".to_owned(),
        _ => or_dash(seconds.map(duration).as_deref()),
    }
}

/// What the backlogs use on a node, and the limit that comes first in the cluster.
pub(super) fn budget(budget: &BacklogRoom, first: Option<&FirstLimit>) -> String {
    let used = |bytes, max: Option<u64>| match max {
        Some(max) => format!("{} of {}", size(bytes), size(max)),
        None => format!("{} (no limit)", size(bytes)),
    };
    let left = match first {
        Some(FirstLimit { in_s: 0, limit }) => Some(format!("; {limit} is reached")),
        Some(first) => Some(format!(
            "; {} is reached in {}",
            first.limit,
            duration(first.in_s)
        )),
        None => budget
            .full_in_s
            .map(|left| format!(", full in {}", duration(left))),
    };
    format!(
        "{} in memory, {} on disk{}",
        used(budget.memory_bytes, budget.memory_max),
        used(budget.disk_bytes, budget.disk_max),
        left.unwrap_or_default()
    )
}

//! Finds limits that cannot hold because a lower one comes first, and queue rules that never apply.

use crate::session::QueueRule;
use crate::{Config, Size, memory};

/// The least memory of a queued message and its copy.
const MESSAGE_BYTES: u64 = 224;

/// What a node has. `None` is unknown.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    pub memory_bytes: Option<u64>,
    /// The disk space for all backlogs.
    pub backlog_disk_bytes: Option<u64>,
    /// The size of the volume with the data directory.
    pub volume_bytes: Option<u64>,
}

impl Capacity {
    /// What is known before the node runs.
    pub fn of_this_machine(config: &Config) -> Self {
        Self {
            memory_bytes: memory::total(),
            backlog_disk_bytes: config.session.backlog_disk.map(Size::value),
            volume_bytes: None,
        }
    }
}

/// One sentence for each finding.
pub fn limit_warnings(config: &Config, capacity: Capacity) -> Vec<String> {
    let (session, high_water) = (&config.session, config.limits.high_water());
    let backlog_memory = Some(session.backlog_memory_bytes(high_water));
    let bytes = |size: Option<Size>| size.map(Size::value);
    let mut warnings = Vec::new();
    let mut compare = |key: &str, needed: Option<u64>, other: &str, available: Option<u64>| {
        if let Some((needed, available)) = needed.zip(available)
            && needed > available
        {
            let (needed, available) = (needed.div_ceil(1 << 20), available >> 20);
            warnings.push(format!(
                "{key} cannot hold: it needs {needed} MiB, and {other} is {available} MiB"
            ));
        }
    };
    let set_high_water = high_water.filter(|_| config.limits.memory_high_water.is_some());
    compare(
        "`limits.memory_high_water`",
        set_high_water,
        "the memory of this machine",
        capacity.memory_bytes,
    );
    compare(
        "`session.backlog_disk`",
        bytes(session.backlog_disk),
        "the volume",
        capacity.volume_bytes,
    );
    compare(
        "`session.queue_memory`",
        bytes(session.queue_memory),
        "`session.backlog_memory`",
        backlog_memory,
    );
    for (key, size) in [
        ("`session.backlog_memory`", session.backlog_memory),
        ("`session.wills_max_bytes`", session.wills_max_bytes),
        ("`retained.max_bytes`", config.retained.max_bytes),
    ] {
        compare(key, bytes(size), "`limits.memory_high_water`", high_water);
    }
    let mut compare_queue =
        |key: &dyn Fn(&str) -> String, messages: Option<u32>, size: Option<Size>| {
            // A long queue lies on disk, where it counts half.
            let spills = session.queue_spill_messages > 0;
            let needed = messages
                .filter(|_| !spills)
                .map(|count| u64::from(count) * MESSAGE_BYTES);
            compare(
                &key("messages"),
                needed,
                "`session.backlog_memory`",
                backlog_memory,
            );
            compare(
                &key("bytes"),
                bytes(size).map(|size| if spills { size / 2 } else { size }),
                "`session.backlog_disk`",
                capacity.backlog_disk_bytes,
            );
        };
    let key = |unit: &str| format!("`session.queue_max_{unit}`");
    compare_queue(&key, session.queue_max_messages, session.queue_max_bytes);
    for (number, rule) in (1..).zip(&session.queue) {
        let key = |unit: &str| format!("`max_{unit}` of [[session.queue]] table {number}");
        compare_queue(&key, rule.max_messages, rule.max_bytes);
    }
    warnings.extend(hidden_rules(&session.queue));
    warnings
}

fn hidden_rules(rules: &[QueueRule]) -> impl Iterator<Item = String> {
    rules.iter().enumerate().filter_map(|(at, rule)| {
        let earlier = rules[..at].iter().position(|earlier| hides(earlier, rule))?;
        Some(format!(
            "[[session.queue]] table {} never applies, because table {} matches all its queues: put it first",
            at + 1,
            earlier + 1
        ))
    })
}

fn hides(earlier: &QueueRule, later: &QueueRule) -> bool {
    let includes = |wide: &Option<String>, narrow: Option<&str>| {
        wide.as_deref()
            .is_none_or(|wide| narrow.is_some_and(|narrow| covers(wide, narrow)))
    };
    // Every client has an id, but not every client has a user.
    let client = later
        .client
        .as_deref()
        .or(later.share.is_none().then_some("*"));
    includes(&earlier.client, client)
        && includes(&earlier.user, later.user.as_deref())
        && includes(&earlier.share, later.share.as_deref())
}

/// Tells whether the pattern `wide` matches all that `narrow` matches. It may miss unusual cases.
fn covers(wide: &str, narrow: &str) -> bool {
    let narrow: Vec<char> = narrow.chars().collect();
    // For each length, whether the part of `wide` so far covers the start of `narrow`.
    let mut reached: Vec<bool> = (0..=narrow.len()).map(|length| length == 0).collect();
    for symbol in wide.chars() {
        if symbol == '*' {
            let first = reached.iter().position(|one| *one).unwrap_or(reached.len());
            reached[first..].fill(true);
        } else {
            let fits = |other: char| other == symbol || symbol == '?' && other != '*';
            let next = reached
                .iter()
                .zip(&narrow)
                .map(|(before, other)| *before && fits(*other));
            reached = std::iter::once(false).chain(next).collect();
        }
    }
    reached[narrow.len()]
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn warnings(text: &str) -> Vec<String> {
        let loaded = Config::load_text(Path::new("f.toml"), text);
        loaded
            .map_err(|errors| errors[0].to_string())
            .unwrap()
            .warnings
    }

    #[test]
    fn a_limit_above_the_one_that_comes_first_is_named() {
        let limits = "[limits]\nmemory_high_water = '192 MiB'\n";
        assert!(warnings(&format!("{limits}[session]\nqueue_max_messages = 9_000")).is_empty());
        for (text, key) in [
            (
                "[session]\nqueue_spill_messages = 0\nqueue_max_messages = 900_000",
                "`session.queue_max_messages`",
            ),
            (
                "[session]\nbacklog_memory = '1 GiB'",
                "`session.backlog_memory`",
            ),
            ("[retained]\nmax_bytes = '1 GiB'", "`retained.max_bytes`"),
            (
                "[session]\nbacklog_disk = '1G'\nqueue = [{ user = 'u', max_bytes = '3G' }]",
                "`max_bytes` of [[session.queue]] table 1",
            ),
        ] {
            let found = warnings(&format!("{limits}{text}"));
            assert!(found.len() == 1 && found[0].starts_with(key), "{found:?}");
        }
    }

    #[test]
    fn a_table_that_an_earlier_one_hides_is_named() {
        for (earlier, later, is_hidden) in [
            ("client = 'a*'", "client = 'ab-*'", true),
            ("client = 'a?'", "client = 'ab', user = 'u'", true),
            ("client = '*'", "user = 'u'", true),
            ("share = '*'", "share = 'jobs'", true),
            ("client = 'ab-*'", "client = 'a*'", false),
            ("client = 'a?'", "client = 'a*'", false),
            ("user = '*'", "client = 'a'", false),
            ("client = '*'", "share = 'jobs'", false),
        ] {
            let text = format!(
                "[session]\nqueue = [{{ {earlier}, max_messages = 1 }}, {{ {later}, max_messages = 2 }}]"
            );
            assert_eq!(warnings(&text).len(), usize::from(is_hidden), "{text}");
        }
    }
}

//! Metrics of the message copies stored in session groups. The leader of each group reports them.
//!
//! The counts are replicated state: they survive restarts and move with the leadership. So each group has its own labelled
//! series, next to the node's series. A leader change then causes no counter reset and no jump in another series. The series are
//! rendered here because the recorder never removes a series.

use std::fmt::Write;

use flotte_cluster::handle::LedSessions;

/// Inserts the series of these groups into the rendered metrics.
pub fn insert(text: &mut String, led: &[LedSessions]) {
    let families = [
        (
            "flotte_copies_accepted_total",
            accepted as fn(&LedSessions) -> _,
        ),
        ("flotte_copies_delivered_total", delivered),
        ("flotte_copies_expired_total", expired),
        ("flotte_copies_dropped_total", dropped),
        ("flotte_copies_queued", queued),
        ("flotte_sys_events_dropped_total", |led| {
            one(led.presence_dropped)
        }),
    ];
    for (name, samples) in families {
        let mut lines = String::new();
        for group in led {
            for (label, copies) in samples(group) {
                let _ = writeln!(lines, "{name}{{group=\"{}\"{label}}} {copies}", group.group);
            }
        }
        // All series of a metric must follow its `# TYPE` line as one block.
        let head = format!("# TYPE {name} ");
        let line = text.find(&head);
        let behind = line.and_then(|at| Some(at + text[at..].find('\n')? + 1));
        text.insert_str(behind.unwrap_or(text.len()), &lines);
    }
}

/// Pairs of additional labels and a number of copies.
type Samples = Vec<(String, u64)>;

fn one(copies: u64) -> Samples {
    vec![(String::new(), copies)]
}

fn accepted(led: &LedSessions) -> Samples {
    one(led.copies.accepted)
}

fn delivered(led: &LedSessions) -> Samples {
    one(led.copies.delivered)
}

fn expired(led: &LedSessions) -> Samples {
    one(led.copies.expired)
}

fn queued(led: &LedSessions) -> Samples {
    one(led.copies.queued())
}

fn dropped(led: &LedSessions) -> Samples {
    let reasons = led.copies.dropped();
    reasons
        .map(|(reason, copies)| (format!(",reason=\"{}\"", reason.label()), copies))
        .collect()
}

#[cfg(test)]
mod tests {
    use flotte_cluster::handle::Counts;
    use flotte_cluster::id::GroupId;

    use super::*;

    #[test]
    fn group_series_are_inserted_into_their_metric_family() {
        let mut text = "# TYPE flotte_copies_accepted_total counter\n\
            flotte_copies_accepted_total 7\n\n\
            # TYPE other counter\nother 1\n"
            .to_owned();
        let mut copies = Counts::default();
        (copies.accepted, copies.delivered) = (5, 2);
        let led = LedSessions {
            group: GroupId(3),
            copies,
            sums: Default::default(),
            coming: (0, 0),
            sessions: 1,
            bytes: 0,
            lag: 0,
            presence_lag_ms: 0,
            presence_dropped: 0,
        };
        insert(&mut text, &[led]);
        let begin = "# TYPE flotte_copies_accepted_total counter\n\
            flotte_copies_accepted_total{group=\"3\"} 5\n\
            flotte_copies_accepted_total 7\n\n# TYPE other";
        assert!(text.starts_with(begin), "{text}");
        assert!(text.contains("flotte_copies_queued{group=\"3\"} 3\n"));
        assert!(
            text.contains("flotte_copies_dropped_total{group=\"3\",reason=\"queue_full\"} 0\n")
        );
    }
}

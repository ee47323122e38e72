//! The counts of the filters in `metrics.topics`, for the API and for Prometheus.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use flotte_api::page::Page;
use flotte_api::topic_counts::TopicCount;
use flotte_core::state::Shared;
use metrics_exporter_prometheus::formatting::sanitize_label_value;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::queries;

const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// Asks a node for its counts.
#[derive(Serialize, Deserialize)]
pub(crate) struct CountTopics {}

impl queries::Query for CountTopics {
    const NAME: &'static str = "topic_counts";
    type Answer = Vec<TopicCount>;

    async fn answer(self, context: Context) -> Self::Answer {
        context.shared.router.topic_counters.read()
    }
}

pub(crate) async fn list(State(context): State<Context>) -> Json<Page<TopicCount>> {
    let answers = queries::ask_all_within(&context.shared, &CountTopics {}, ANSWER_WITHIN).await;
    let mut sums = BTreeMap::<_, (u64, u64)>::new();
    for one in answers.given.into_iter().flat_map(|(_, counts)| counts) {
        let sum = sums.entry((one.name, one.filter)).or_default();
        *sum = (sum.0 + one.messages, sum.1 + one.bytes);
    }
    let items = sums
        .into_iter()
        .map(|((name, filter), (messages, bytes))| TopicCount {
            name,
            filter,
            messages,
            bytes,
        });
    Json(Page {
        items: items.collect(),
        next: None,
        missing: answers.missing,
    })
}

/// Appends the series of this node in the Prometheus text format.
pub(crate) fn render(shared: &Shared, text: &mut String) {
    let counts = shared.router.topic_counters.read();
    let mut family = |metric: &str, what: &str, value: fn(&TopicCount) -> u64| {
        if !counts.is_empty() {
            let _ = writeln!(
                text,
                "# HELP {metric} {what} published to a filter of metrics.topics\n# TYPE {metric} counter"
            );
        }
        for one in &counts {
            let (name, filter) = (&one.name, sanitize_label_value(&one.filter));
            let _ = writeln!(
                text,
                "{metric}{{name=\"{name}\",filter=\"{filter}\"}} {}",
                value(one)
            );
        }
    };
    family("flotte_topic_messages_total", "Messages", |one| {
        one.messages
    });
    family("flotte_topic_bytes_total", "Payload bytes", |one| one.bytes);
}

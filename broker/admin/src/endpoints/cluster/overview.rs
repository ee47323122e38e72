//! `GET /api/v1/overview`: the samples and the problems of all nodes. A page polls it, so nothing here visits sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use flotte_api::backlogs::BacklogRoom;
use flotte_api::nodes::{NodeSamples, Overview, OverviewQuery, Sample, Trouble};
use flotte_api::troubles::{ProblemDetail, sentences};
use flotte_core::session::wall_ms;
use flotte_mqtt::session::DropReason;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::troubles;
use crate::context::Context;
use crate::context::samples::INTERVAL_MS;
use crate::{erased, queries};

/// Shorter than the interval, so that polls do not pile up behind a node that hangs.
const ANSWER_MAX: Duration = Duration::from_millis(1_500);

pub(crate) async fn overview(
    State(context): State<Context>,
    Query(asked): Query<OverviewQuery>,
) -> Json<Overview> {
    let since_ms = asked.since_ms.unwrap_or(0);
    let answers = queries::ask_all_within(&context.shared, &Recent { since_ms }, ANSWER_MAX).await;
    let (mut nodes, mut problems, mut recent_problems) = (Vec::new(), Vec::new(), Vec::new());
    for (node, report) in answers.given {
        for problem in ProblemDetail::received(&report.details, &report.problems) {
            add(&mut problems, &node, problem);
        }
        for problem in report.recent {
            add(&mut recent_problems, &node, problem);
        }
        let mut samples = report.samples.into_samples();
        for sample in &mut samples {
            // An older node counts these among its drops.
            sample.dropped_per_s.remove(DropReason::ShareMoved.label());
        }
        nodes.push(NodeSamples {
            node,
            samples,
            backlog_room: report.backlog_room,
        });
    }
    erased::sort_by(&mut nodes, |one, other| one.node.cmp(&other.node));
    Json(Overview {
        interval_ms: INTERVAL_MS,
        now_ms: wall_ms(),
        nodes,
        problems,
        recent_problems,
        missing: answers.missing,
    })
}

/// Lists a problem once, with all nodes that report it.
fn add(problems: &mut Vec<Trouble>, node: &str, problem: ProblemDetail) {
    match problems
        .iter_mut()
        .find(|known| known.problem.is_same(&problem))
    {
        Some(known) => {
            known.nodes.push(node.to_owned());
            known.nodes.sort_unstable();
        }
        None => problems.push(Trouble {
            problem,
            nodes: vec![node.to_owned()],
        }),
    }
}

/// Asks a node for its samples after a time, and for its problems.
#[derive(Serialize, Deserialize)]
pub(crate) struct Recent {
    since_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    samples: Columns,
    /// The sentences of `details`. A node of 0.5.0 sends and reads only these.
    problems: Vec<String>,
    #[serde(default)]
    details: Vec<ProblemDetail>,
    #[serde(default)]
    recent: Vec<ProblemDetail>,
    #[serde(default)]
    backlog_room: Option<BacklogRoom>,
}

impl queries::Query for Recent {
    const NAME: &'static str = "overview";
    type Answer = Report;

    async fn answer(self, context: Context) -> Report {
        let status = context.shared.cluster().status();
        let details = troubles::all(&context, &status);
        Report {
            samples: Columns::of(&context.vitals.samples.after(self.since_ms)),
            problems: sentences(&details),
            details,
            recent: troubles::recent(&context, &status),
            backlog_room: Some(context.vitals.outlook.budget(&context.shared)),
        }
    }
}

/// Samples as one list for each field. If each sample repeated the names of its fields, a whole history would not fit an answer.
#[derive(Serialize, Deserialize)]
struct Columns(BTreeMap<String, Vec<Value>>);

impl Columns {
    fn of(samples: &[Sample]) -> Columns {
        let mut columns: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for sample in samples {
            let Value::Object(fields) = json!(sample) else {
                continue;
            };
            for (name, value) in fields {
                columns.entry(name).or_default().push(value);
            }
        }
        Columns(columns)
    }

    fn into_samples(self) -> Vec<Sample> {
        let count = self.0.values().map(Vec::len).max().unwrap_or(0);
        let mut rows = vec![serde_json::Map::new(); count];
        for (name, column) in self.0 {
            for (row, value) in rows.iter_mut().zip(column) {
                row.insert(name.clone(), value);
            }
        }
        let samples = rows.into_iter().map(Value::Object);
        samples
            .filter_map(|row| serde_json::from_value(row).ok())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::samples::{LINK_FULL, SAMPLES_MAX};

    #[test]
    fn the_whole_history_of_a_busy_node_fits_an_answer() {
        let reasons = DropReason::ALL.map(DropReason::label);
        let is_sampled = |label: &&str| *label != DropReason::ShareMoved.label();
        let reasons = reasons.into_iter().filter(is_sampled).chain([LINK_FULL]);
        let (rate, bytes, ms) = (1_234_567.5, 1 << 42, Some(1_234.125));
        let sample = Sample {
            at_ms: 1_800_000_000_000,
            received_per_s: rate,
            sent_per_s: rate,
            bytes_in_per_s: rate * 1e3,
            bytes_out_per_s: rate * 1e3,
            connections: 1_000_000,
            subscriptions: 10_000_000,
            queued: 100_000_000,
            dropped_per_s: reasons.map(|label| (label.into(), 123_456.5)).collect(),
            ack_p50_ms: ms,
            ack_p99_ms: ms,
            deliver_p50_ms: ms,
            deliver_p99_ms: ms,
            commit_p99_ms: ms,
            fsync_p99_ms: None,
            proposals_per_s: rate,
            groups_led: 65,
            apply_lag: 1_000_000,
            disk_free_bytes: bytes,
            disk_total_bytes: bytes,
            cpu_cores: 63.125,
            memory_bytes: bytes,
        };
        let samples = vec![sample; SAMPLES_MAX as usize];
        let sent = serde_json::to_vec(&Columns::of(&samples)).unwrap();
        assert!(sent.len() < queries::ANSWER_BYTES_MAX, "{}", sent.len());
        let received: Columns = serde_json::from_slice(&sent).unwrap();
        assert_eq!(received.into_samples(), samples);
    }

    #[test]
    fn samples_of_another_version_are_understood() {
        let columns: Columns = serde_json::from_str(r#"{"at_ms":[2,4],"new":[1,1]}"#).unwrap();
        let times: Vec<u64> = columns.into_samples().iter().map(|one| one.at_ms).collect();
        assert_eq!(times, [2, 4]);
    }

    #[test]
    fn a_member_that_is_down_is_listed_once_although_clocks_differ() {
        let mut problems = Vec::new();
        for (node, text) in [
            ("n1", "node n3 (a) is down since 5 s: start it"),
            ("n1", "node n4 (b) is down since 5 s: start it"),
            ("n2", "node n3 (a) is down since 6 s: start it"),
        ] {
            add(
                &mut problems,
                node,
                ProblemDetail::received(&[], &[text.into()]).remove(0),
            );
        }
        let nodes: Vec<String> = problems.iter().map(|one| one.nodes.join(" ")).collect();
        assert_eq!(nodes, ["n1 n2", "n1"]);
    }
}

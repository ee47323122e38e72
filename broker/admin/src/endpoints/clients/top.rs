//! Ranks the connected clients by rate, backlog or drops, and adds the other queues. A client's rate is the difference between
//! the counters now and at an earlier request, so a node does nothing for it while nobody looks.

use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use axum::Json;
use axum::extract::{Query, State};
use flotte_api::backlogs::Backlog;
use flotte_api::clients::{NodeTotals, Rates, Top, TopClient, TopOrder, TopQuery};
use flotte_core::session::Counters;
use flotte_core::state::Shared;
use serde::{Deserialize, Serialize};

use super::{stored_queues, unattended};
use crate::context::Context;
use crate::context::baselines::{Baseline, SPAN_MIN};
use crate::queries::paging::{LIMIT, LIMIT_MAX, fitting};
use crate::reading::Reading;
use crate::{erased, queries};

pub(crate) async fn top(
    State(context): State<Context>,
    Query(query): Query<TopQuery>,
) -> Json<Top> {
    let rank = Rank {
        by: query.by.unwrap_or(TopOrder::Rate),
        limit: query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX),
    };
    let answers = queries::ask_all(&context.shared, &rank).await;
    let (mut all, mut nodes, mut floor) = (Vec::new(), Vec::new(), None);
    let mut queues = Vec::new();
    for (_, ranking) in answers.given {
        // A list that was cut for its size hides clients. They may rank above those of other nodes.
        let last = ranking.items.last().filter(|_| ranking.is_cut);
        floor = floor.max(last.map(|(score, _)| *score));
        all.extend(ranking.items);
        queues.extend(ranking.queues);
        nodes.push(ranking.totals);
    }
    unattended::keep_first(&mut queues, rank.by, rank.limit);
    all.retain(|(score, _)| Some(*score) >= floor);
    erased::sort_by(&mut all, |(a, one), (b, other)| {
        (b, &one.client.client_id).cmp(&(a, &other.client.client_id))
    });
    erased::sort_by(&mut nodes, |a, b| a.node.cmp(&b.node));
    let items = all.into_iter().take(rank.limit).map(|(_, client)| client);
    Json(Top {
        items: items.collect(),
        queues,
        next: None,
        nodes,
        missing: answers.missing,
    })
}

/// Asks a node for its first clients in this order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Rank {
    by: TopOrder,
    limit: usize,
}

/// The highest score comes first. The second number breaks a tie.
type Score = (u64, u64);

/// One node's first clients.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ranking {
    items: Vec<(Score, TopClient)>,
    is_cut: bool,
    #[serde(default)]
    queues: Vec<Backlog>,
    totals: NodeTotals,
}

impl queries::Query for Rank {
    const NAME: &'static str = "top";
    type Answer = Ranking;

    async fn answer(self, context: Context) -> Ranking {
        let baseline = match context.vitals.baselines.usable() {
            Some(baseline) => baseline,
            None => {
                let (at, readings) = read_all(&context.shared).await;
                let make = move || Arc::new(Baseline::of(at, &readings));
                let Ok(baseline) = erased::spawn_blocking(make).await else {
                    return Ranking::default();
                };
                context.vitals.baselines.keep(at, || Arc::clone(&baseline));
                tokio::time::sleep(SPAN_MIN).await;
                baseline
            }
        };
        let (at, readings) = read_all(&context.shared).await;
        let rank = move || {
            let next = || Arc::new(Baseline::of(at, &readings));
            context.vitals.baselines.keep(at, next);
            let mut ranking = self.rank(&context.shared, at, &readings, &baseline);
            ranking.queues = unattended::rank(
                &context,
                self.by,
                self.limit.clamp(1, LIMIT_MAX),
                &mut ranking.totals,
            );
            ranking
        };
        erased::spawn_blocking(rank).await.unwrap_or_default()
    }
}

impl Rank {
    fn rank(&self, shared: &Shared, at: Instant, all: &[Reading], before: &Baseline) -> Ranking {
        let span_s = (at - before.at).max(SPAN_MIN).as_secs_f64();
        let rates = |change: Counters| {
            let per_s = |count: u64| (count as f64 / span_s * 100.0).round() / 100.0;
            Rates {
                received_per_s: per_s(change.received),
                sent_per_s: per_s(change.sent),
                dropped_per_s: per_s(change.dropped),
            }
        };
        let (mut sum, mut ranked) = (Counters::default(), Vec::new());
        for reading in all {
            let change = before.change_of(reading);
            sum.received += change.received;
            sum.sent += change.sent;
            sum.dropped += change.dropped;
            let score = score(self.by, reading, rates(change));
            if self.by == TopOrder::Rate || score != (0, 0) {
                ranked.push(((Reverse(score), reading.session.client.as_str()), reading));
            }
        }
        let limit = self.limit.clamp(1, LIMIT_MAX);
        if ranked.len() > limit {
            ranked.select_nth_unstable_by_key(limit, |(rank, _)| *rank);
            ranked.truncate(limit);
        }
        erased::sort_by_key(&mut ranked, |(rank, _)| *rank);
        let node = shared.cluster().nodes().node_name();
        let (items, is_cut) = fitting(ranked.into_iter().map(|((score, _), reading)| {
            let (client, rates) = (
                reading.client(shared, &node),
                rates(before.change_of(reading)),
            );
            (score.0, TopClient { client, rates })
        }));
        let totals = NodeTotals {
            node,
            clients: all.len() as u64,
            queued: all.iter().map(|reading| reading.queued).sum(),
            rates: rates(sum),
        };
        Ranking {
            items,
            is_cut,
            queues: Vec::new(),
            totals,
        }
    }
}

fn score(by: TopOrder, reading: &Reading, rates: Rates) -> Score {
    let hundredths = |rate: f64| (rate * 100.0).round() as u64;
    let counters = reading.counters;
    match by {
        TopOrder::Rate => (
            hundredths(rates.received_per_s + rates.sent_per_s),
            counters.received + counters.sent,
        ),
        // Full queues are equally long. The slowest client among them loses the most. A client with an empty queue counts if
        // its socket is full.
        TopOrder::Backlog => (
            reading.queued,
            reading
                .waits_for
                .map_or(0, |_| 1 + hundredths(rates.dropped_per_s)),
        ),
        TopOrder::Drops => (hundredths(rates.dropped_per_s), counters.dropped),
    }
}

/// Reads the sessions of all connected clients.
async fn read_all(shared: &Arc<Shared>) -> (Instant, Vec<Reading>) {
    let (at, here) = (Instant::now(), Arc::clone(shared));
    let read = move || {
        let mut all = Vec::with_capacity(here.registry.len());
        here.registry.visit("", &mut |session| {
            all.extend(session.is_connected().then(|| Reading::of(session)));
            ControlFlow::Continue(())
        });
        all
    };
    let mut all = erased::spawn_blocking(read).await.unwrap_or_default();
    stored_queues::complete(shared, all.iter_mut().collect()).await;
    (at, all)
}

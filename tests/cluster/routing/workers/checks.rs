//! What must hold in a run. Busy workers hold their jobs until a check has passed, so none needs a fast machine.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotte_tests::{admin, until};

use super::plan::Speed;
use super::run::{LIMIT, Run};
use super::worker::Worker;

impl Run {
    /// Call it before the connection of a worker ends. QoS 2 jobs that are on their way go to nobody else.
    pub fn excuse(&mut self, at: usize) {
        let worker = &self.workers[at];
        if self.plan.qos == 2 && !worker.kind.is_durable && worker.node.is_some() {
            self.excused += worker.free_capacity();
            self.excusable.extend(self.unsent());
        }
    }

    /// The jobs that no worker has. At QoS 1, that includes those that a connection has left open.
    fn unsent(&self) -> BTreeSet<u64> {
        let mut unsent = BTreeSet::from_iter(0..self.published);
        for record in self.workers.iter().map(Worker::record) {
            let exact = record.got.iter().filter(|_| self.plan.qos == 2);
            let open = record.open.iter().map(|(.., job)| job);
            for job in exact.chain(open).chain(&record.acknowledged) {
                unsent.remove(job);
            }
        }
        unsent
    }

    /// No job waits for a slow or hung worker while another is idle. Only the session of an offline worker may hold some.
    pub async fn await_all_sent(&self) {
        let away = self
            .workers
            .iter()
            .filter(|one| one.kind.is_durable && self.plan.qos == 2 && one.may_be_behind());
        let held: usize = away.map(Worker::free_capacity).sum();
        // Only quick workers count as progress. A very slow one must not work off what waits for it.
        let progress = Cell::new((0, Instant::now()));
        let is_quick =
            |one: &&Worker| matches!(*one.speed.borrow(), Speed::Fast | Speed::Slow(..100));
        until(10 * LIMIT, "all jobs are sent", async || {
            let got: usize = self
                .workers
                .iter()
                .filter(is_quick)
                .map(|one| one.record().got.len())
                .sum();
            if got > progress.get().0 {
                progress.set((got, Instant::now()));
            }
            assert!(
                !self.workers.iter().any(Worker::was_closed),
                "a node has closed a worker"
            );
            let unsent = self.unsent();
            let allowed = held
                + unsent
                    .intersection(&self.excusable)
                    .count()
                    .min(self.excused);
            assert!(
                progress.get().1.elapsed() < LIMIT,
                "{} jobs are not sent, {allowed} of them excused: {unsent:?}",
                unsent.len()
            );
            (unsent.len() <= allowed).then_some(())
        })
        .await;
    }

    /// Waits until the queues have seen which workers are gone.
    pub async fn await_members(&self) {
        let connected = self.workers.iter().filter(|one| one.node.is_some());
        self.await_figure("connected", (connected.count() * self.plan.filters) as u64)
            .await;
    }

    /// Waits for the sum of a figure over all queues.
    pub async fn await_figure(&self, name: &str, value: u64) {
        until(LIMIT, &format!("{name} is {value}"), async || {
            let page = admin::json(self.cluster.nodes[0].admin(), "/api/v1/shares")?;
            let shares = page["items"]
                .as_array()
                .filter(|all| all.len() == self.plan.filters)?;
            let sum: Option<u64> = shares.iter().map(|share| share[name].as_u64()).sum();
            (sum? == value).then_some(())
        })
        .await;
    }

    /// Lets all workers finish, and judges the whole run.
    pub async fn finish(&mut self) {
        for at in 0..self.workers.len() {
            self.wake(at, at % self.plan.nodes).await;
        }
        self.await_all_sent().await;
        self.await_figure("messages", 0).await;
        self.await_idle().await;
        let (mut got, is_exact) = (BTreeSet::new(), self.plan.qos == 2 || !self.plan.has_faults);
        for worker in self.workers.iter().filter(|_| is_exact) {
            for job in &worker.record().got {
                assert!(
                    got.insert(*job),
                    "job {job} came twice, also to {}",
                    worker.id
                );
            }
        }
        if !self.plan.has_faults && (self.plan.has_affinity() || self.workers.len() == 1) {
            self.check_order();
        }
    }

    /// An idle queue commits nothing.
    async fn await_idle(&self) {
        let commits = || {
            let nodes = self.cluster.nodes.iter();
            nodes
                .map(|node| {
                    admin::metric(node.admin(), "flotte_raft_proposals_total").unwrap_or(0.0)
                })
                .sum::<f64>()
        };
        until(LIMIT, "nothing is committed", async || {
            let before = commits();
            tokio::time::sleep(Duration::from_millis(200)).await;
            (commits() == before).then_some(())
        })
        .await;
    }

    /// The jobs of one source go to one worker, in order.
    fn check_order(&self) {
        let mut latest = BTreeMap::new();
        for (at, worker) in self.workers.iter().enumerate() {
            for job in worker.record().got.iter().copied() {
                let (filter, publisher, topic) = self.source_of(job);
                let topic = (self.plan.strategy == "hash-topic").then_some(topic);
                if let Some((other, earlier)) = latest.insert((filter, publisher, topic), (at, job))
                {
                    assert!(
                        other == at && earlier < job,
                        "worker {other} got {earlier}, and worker {at} then {job}"
                    );
                }
            }
        }
    }
}

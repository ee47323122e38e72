//! A cluster with publishers and workers, and the steps that change it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use flotte_tests::broker::fresh_dir;
use flotte_tests::cluster::{launches, steady};
use flotte_tests::{Cluster, Version, connect, publish, pubrel};
use futures::future::join_all;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::plan::{Kind, Plan, Speed, Step, one_of};
use super::worker::Worker;
use crate::backup::{backup, leave_session, restore, until_offline};
use crate::common::{ctl, reconnect};

/// How long anything may take. A very slow worker does 30 jobs in this time.
pub const LIMIT: Duration = Duration::from_secs(60);
/// Their ids fall into eight different lanes.
const PUBLISHERS: u64 = 8;
/// The topics of each publisher within one filter.
const TOPICS: u64 = 5;

pub struct Run {
    pub plan: Plan,
    pub cluster: Cluster,
    pub workers: Vec<Worker>,
    /// The jobs below this number are acknowledged.
    pub published: u64,
    /// How many QoS 2 jobs may have been on their way to clean workers when those died.
    pub excused: usize,
    /// The jobs that were missing then.
    pub excusable: BTreeSet<u64>,
}

impl Run {
    pub async fn start(plan: Plan, program: Option<&Path>) -> Run {
        println!("{plan:?}");
        let run = Run {
            plan,
            cluster: cluster_of(plan, program),
            workers: Vec::new(),
            published: 0,
            excused: 0,
            excusable: BTreeSet::new(),
        };
        // An offline member keeps the queues.
        for filter in run.filters() {
            leave_session(&run.cluster.nodes[0], "anchor", &filter, plan.qos).await;
        }
        run
    }

    fn filters(&self) -> Vec<String> {
        (0..self.plan.filters)
            .map(|at| format!("$share/g/{at}/#"))
            .collect()
    }

    /// The filter, the publisher and the last topic level of a job.
    pub fn source_of(&self, job: u64) -> (u64, u64, u64) {
        let round = job / PUBLISHERS;
        (
            round % self.plan.filters as u64,
            job % PUBLISHERS,
            round % TOPICS,
        )
    }

    pub async fn step(&mut self, step: Step, random: &mut StdRng) {
        let at = random.random_range(0..self.workers.len().max(1));
        let node = random.random_range(0..self.plan.nodes);
        println!("{step:?}: worker {at}, node {node}");
        match step {
            Step::Publish(rounds) => self.publish(rounds).await,
            Step::SetSpeed(speed) => self.set_speed(at, speed),
            Step::Drain => {
                self.wake(at, node).await;
                self.await_all_sent().await;
            }
            Step::AddLanes => {
                for filter in self.filters() {
                    let admin = self.cluster.nodes[node].admin();
                    let (said, code) = ctl(admin, &["shares", "lanes", &filter]);
                    assert_eq!(code, Some(0), "{said}");
                }
            }
            Step::AddWorker => {
                let slowest = if self.plan.has_affinity() { 5 } else { 2_000 };
                let speed = one_of(random, &[Speed::Fast, Speed::Slow(slowest)]);
                self.add(Kind::draw(random), speed, node).await;
            }
            Step::CutWorker => {
                self.cut(at).await;
                self.await_members().await;
            }
            Step::Reconnect => {
                self.excuse(at);
                self.connect(at, node).await;
            }
            Step::KillNode => {
                self.cluster.nodes[node].kill9();
                self.restart(node).await;
            }
            Step::RestartNode => {
                self.cluster.nodes[node].stop();
                self.restart(node).await;
            }
            Step::ReplaceNode => {
                let broker = &mut self.cluster.nodes[node];
                let (said, code) = ctl(broker.admin(), &["leave"]);
                assert_eq!(code, Some(0), "{said}");
                broker.wait_end(LIMIT);
                std::fs::remove_dir_all(broker.data_dir()).unwrap();
                self.restart(node).await;
            }
            Step::Restore => self.restore().await,
        }
    }

    pub async fn publish(&mut self, rounds: u64) {
        let jobs = self.published..self.published + rounds * PUBLISHERS;
        let publishers = (0..PUBLISHERS).map(async |publisher| {
            let node = self.cluster.mqtt(publisher as usize % self.plan.nodes);
            let mut client =
                reconnect(node, Version::V5, connect(format!("device-{publisher}"))).await;
            client.patience = LIMIT;
            let own = jobs.clone().filter(|job| job % PUBLISHERS == publisher);
            for window in Vec::from_iter(own.zip(1..)).chunks(20) {
                for (job, id) in window {
                    let (filter, _, topic) = self.source_of(*job);
                    let packet =
                        publish(format!("{filter}/{publisher}/{topic}")).payload(job.to_string());
                    client.send(packet.qos_bits(self.plan.qos, *id)).await;
                }
                for (_, id) in window {
                    client.recv_ack(3 + self.plan.qos, *id).await;
                }
                for (_, id) in window.iter().filter(|_| self.plan.qos == 2) {
                    client.send(pubrel(*id)).await;
                    client.recv_ack(7, *id).await;
                }
            }
            client.leave().await;
        });
        join_all(publishers).await;
        self.published = jobs.end;
    }

    pub async fn add(&mut self, kind: Kind, speed: Speed, node: usize) {
        let at = self.workers.len();
        println!("worker {at}: {kind:?}, {speed:?}");
        self.workers
            .push(Worker::new(format!("worker-{at}"), kind, speed));
        self.connect(at, node).await;
    }

    pub fn set_speed(&self, at: usize, speed: Speed) {
        self.workers[at].speed.send_replace(speed);
    }

    /// Makes a worker fast, and connects it if needed.
    pub async fn wake(&mut self, at: usize, node: usize) {
        self.set_speed(at, Speed::Fast);
        if self.workers[at].node.is_none() {
            self.connect(at, node).await;
        }
    }

    pub async fn connect(&mut self, at: usize, node: usize) {
        let (filters, address) = (self.filters(), self.cluster.mqtt(node));
        self.workers[at]
            .connect((node, address), &filters, self.plan.qos)
            .await;
    }

    async fn cut(&mut self, at: usize) {
        self.excuse(at);
        self.workers[at].cut().await;
    }

    /// Starts a node that has ended. Its workers stay away.
    pub async fn restart(&mut self, node: usize) {
        for at in 0..self.workers.len() {
            if self.workers[at].node == Some(node) {
                self.cut(at).await;
            }
        }
        self.cluster.nodes[node].respawn();
        self.cluster.wait_ready();
    }

    async fn restore(&mut self) {
        for at in 0..self.workers.len() {
            self.cut(at).await;
        }
        for worker in self.workers.iter().filter(|one| one.kind.is_durable) {
            until_offline(&self.cluster.nodes[0], &worker.id).await;
        }
        self.await_members().await;
        let file = backup(&self.cluster.nodes[0]);
        self.cluster.nodes.clear();
        self.cluster = cluster_of(self.plan, None);
        restore(&self.cluster.nodes[0], &file);
    }
}

fn cluster_of(plan: Plan, program: Option<&Path>) -> Cluster {
    let file = fresh_dir("workers").join("flotte.toml");
    let rule = format!(
        "[[session.queue]]\nclient = 'worker-*'\nmax_messages = {}\n",
        plan.session_limit
    );
    std::fs::write(&file, rule).unwrap();
    let lanes = if plan.lanes > 0 && plan.strategy != "sticky" {
        "LANES"
    } else {
        "NO_LANES"
    };
    let name = if plan.grows() { "other" } else { "g" };
    let nodes = launches(plan.nodes).into_iter().map(|launch| {
        let launch = steady(launch)
            .env("FLOTTE_CONFIG", file.display())
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", plan.lanes.max(8))
            .env(&format!("FLOTTE_SHARED__{lanes}"), name)
            .env("FLOTTE_SHARED__STRATEGY", plan.strategy);
        program
            .into_iter()
            .fold(launch, |one, path| one.program(path))
            .spawn()
    });
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.wait_ready();
    cluster
}

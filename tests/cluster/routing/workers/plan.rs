//! What a seed draws: the cluster, the workers, and the steps of a run. A new feature gets a field or a step here.

use flotte_tests::Version;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

#[derive(Debug, Clone, Copy)]
pub struct Plan {
    pub nodes: usize,
    pub lanes: u32,
    pub strategy: &'static str,
    /// The limit of the workers' own queues.
    pub session_limit: usize,
    pub filters: usize,
    pub qos: u8,
    pub workers: usize,
    /// Without it, workers only change their speed, and the order of the jobs is judged.
    pub has_faults: bool,
}

/// How a worker connects.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    pub version: Version,
    pub is_durable: bool,
    pub receive_maximum: Option<u16>,
    pub keep_alive_s: u16,
}

/// When a worker acknowledges its jobs. It always reads, so the test knows what it was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Speed {
    Fast,
    /// One job in this many ms.
    Slow(u64),
    Hung,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Each publisher sends this many jobs.
    Publish(u64),
    SetSpeed(Speed),
    /// One worker is fast, and gets all jobs that the others were not sent.
    Drain,
    /// The queues get lanes, unless they have them.
    AddLanes,
    AddWorker,
    CutWorker,
    /// A worker connects again while its connection is open, or after it has ended.
    Reconnect,
    KillNode,
    RestartNode,
    /// A node leaves the cluster, and joins again with an empty disk.
    ReplaceNode,
    /// A new cluster goes on from a backup.
    Restore,
}

impl Plan {
    pub fn draw(random: &mut StdRng) -> Plan {
        let lanes = one_of(random, &[0, 0, 8, 8, 8, 64]);
        let other = one_of(
            random,
            &["least-inflight", "hash-topic", "hash-client", "sticky"],
        );
        Plan {
            // Several nodes with 64 groups are too much for a small machine.
            nodes: if lanes == 64 {
                1
            } else {
                one_of(random, &[1, 3, 4])
            },
            lanes,
            strategy: one_of(random, &["round-robin", other]),
            session_limit: one_of(random, &[100, 100_000]),
            filters: one_of(random, &[1, 1, 3]),
            qos: one_of(random, &[1, 2]),
            workers: one_of(random, &[1, 2, 4]),
            has_faults: one_of(random, &[false, true, true]),
        }
    }

    /// Whether a job waits for one particular worker.
    pub fn has_affinity(&self) -> bool {
        self.strategy.starts_with("hash") || self.strategy == "sticky"
    }

    /// Whether the queues begin without lanes, and may get them.
    pub fn grows(&self) -> bool {
        self.lanes == 0 && self.nodes <= 3 && self.strategy != "sticky"
    }

    pub fn draw_step(&self, random: &mut StdRng) -> Step {
        use Step::*;
        let mut steps = vec![
            Publish(1),
            Publish(10),
            Publish(40),
            Publish(40),
            Drain,
            Drain,
        ];
        steps.extend([Speed::Fast, Speed::Slow(5)].map(SetSpeed));
        steps.extend(self.grows().then_some(AddLanes));
        // With affinity, a hung worker loses its topics, and a very slow one holds them up.
        if !self.has_affinity() {
            steps.extend([Speed::Slow(2_000), Speed::Hung].map(SetSpeed));
        }
        if self.has_faults {
            steps.extend([SetSpeed(Speed::Hung), AddWorker, CutWorker, Reconnect]);
            steps.extend([KillNode, RestartNode, Restore]);
            steps.extend((self.nodes > 3).then_some(ReplaceNode));
        }
        one_of(random, &steps)
    }
}

impl Kind {
    pub fn draw(random: &mut StdRng) -> Kind {
        let receive_maximum = one_of(
            random,
            &[Some(1), Some(3), Some(20), Some(u16::MAX), None, None],
        );
        let version = one_of(random, &[Version::V311, Version::V5]);
        Kind {
            version: receive_maximum.map_or(version, |_| Version::V5),
            is_durable: one_of(random, &[false, true]),
            receive_maximum,
            keep_alive_s: one_of(random, &[0, 10, 60]),
        }
    }
}

pub fn one_of<T: Copy>(random: &mut StdRng, all: &[T]) -> T {
    *all.choose(random).unwrap()
}

//! The workers of one shared queue, for tests.

use flotte_proto::{
    DropExpired, IntakeReport, JoinShare, LeaveShare, ReadRights, SettledRun, ShareLane,
    ShareStrategy, TopicRule, TopicRules,
};

use super::chunks::{ALL, SHARE, delivered, number_of, numbered, roomy, spilling};
use super::*;

pub const STRATEGIES: [ShareStrategy; 3] = [
    ShareStrategy::InTurn,
    ShareStrategy::WaitByTopic,
    ShareStrategy::WaitSticky,
];

pub const PUBLISHERS: u32 = 12;

pub struct Team {
    pub rig: Rig,
    pub strategy: ShareStrategy,
    pub limits: QueueLimits,
    pub epochs: Vec<u64>,
    pub done: Vec<Vec<u32>>,
    pub published: u32,
    /// Otherwise each member may read the jobs whose number leaves its place as the remainder.
    pub is_equal: bool,
    /// The jobs come from this many publishers in turn. With 0, each job has its own hash.
    pub publishers: u32,
    /// Unless it is 0, members join with this hash of their rights, and resume their jobs.
    pub rights: u64,
    /// If set, a bit for each class of jobs that a member may read. Its joins tell that to the queue.
    pub grants: Vec<u8>,
    /// The length of a rule in each grant that matches no job.
    pub padding: usize,
    /// It is the first level of a job's topic.
    pub class_of: fn(u32) -> u32,
    /// Set if the group has a lane whose home is another group.
    pub lane: Option<ShareLane>,
}

impl Team {
    /// All members are away.
    pub fn new(rig: Rig, members: usize, strategy: ShareStrategy, limits: QueueLimits) -> Self {
        let mut team = Self {
            rig,
            strategy,
            limits,
            epochs: vec![0; members],
            done: vec![Vec::new(); members],
            published: 0,
            is_equal: false,
            publishers: 0,
            rights: 0,
            grants: Vec::new(),
            padding: 0,
            class_of: |job| job % 4,
            lane: None,
        };
        for member in 0..members {
            team.come(member);
            team.go(member, false);
        }
        team
    }

    /// All members are connected, and may read all jobs.
    pub fn of_equals(members: usize) -> Self {
        let mut team = Self::new(spilling(), members, ShareStrategy::WaitByTopic, roomy());
        team.rig.spill.as_mut().unwrap().passed_max = 100;
        (team.is_equal, team.publishers) = (true, PUBLISHERS);
        (0..members).for_each(|member| team.come(member));
        team
    }

    /// Member 0 keeps up with 200 jobs, and member 1 is away.
    pub fn after_an_outage(
        rig: Rig,
        limits: QueueLimits,
        expiry_ms: fn(u32) -> Option<u64>,
    ) -> Self {
        let mut team = Self::new(rig, 2, ShareStrategy::InTurn, limits);
        team.come(0);
        for number in 0..200 {
            team.publish(1, expiry_ms(number));
            team.work(0, 1);
        }
        team
    }

    pub fn come(&mut self, member: usize) {
        self.epochs[member] += 1;
        self.join(member);
    }

    /// Joins with the current connection.
    pub fn join(&mut self, member: usize) {
        let mut join = JoinShare {
            share: SHARE.into(),
            client: member.to_string().into(),
            epoch: self.epochs[member],
            options: 1,
            window: 3,
            durable: true,
            counts_open: true,
            rights: self.rights,
            remembers: self.rights != 0,
            resumes: self.rights != 0,
            limits: Some(self.limits),
            strategy: self.strategy.into(),
            lane: self.lane,
            ..JoinShare::default()
        };
        if let Some(grant) = self.grants.get(member) {
            let rules = (0..4).map(|class| TopicRule {
                filter: format!("{class}/+"),
                qos_bits: 7,
                allows: grant & (1 << class) != 0,
            });
            let padding = TopicRule {
                filter: "x".repeat(self.padding),
                ..TopicRule::default()
            };
            let topics = Some(TopicRules {
                rules: rules.chain([padding]).collect(),
                maps_certificates: false,
            });
            join.read_rights = ReadRights {
                qos: 1,
                topics,
                packet_limit: None,
            }
            .encode_to_vec()
            .into();
            join.rights = 100 + u64::from(*grant);
        }
        self.rig.run(A, Command::JoinShare(join));
    }

    pub fn go(&mut self, member: usize, ended: bool) {
        let leave = LeaveShare {
            share: SHARE.into(),
            client: member.to_string().into(),
            epoch: self.epochs[member],
            ended,
            ..LeaveShare::default()
        };
        self.rig.run(A, Command::LeaveShare(leave));
    }

    pub fn publish(&mut self, count: u32, expiry_ms: Option<u64>) {
        for _ in 0..count {
            let mut job = numbered(self.published, 100, expiry_ms);
            job.share = SHARE.into();
            if !self.grants.is_empty() {
                job.message.as_mut().unwrap().topic =
                    format!("{}/{}", (self.class_of)(self.published), self.published).into();
            }
            if self.publishers > 0 {
                job.message.as_mut().unwrap().slot = 1 + self.published % self.publishers;
            }
            self.rig.enqueue(job);
            self.published += 1;
        }
    }

    /// Settles a member's window up to this many times. Returns whether it had a job.
    pub fn work(&mut self, member: usize, turns: usize) -> bool {
        for turn in 0..turns {
            let mut runs = Vec::new();
            for job in self.jobs(member) {
                let mut run = delivered(job.sequence);
                if self.may_read(member, &job) {
                    self.done[member].push(number_of(&job));
                } else {
                    run.set_fate(Fate::Refused);
                }
                runs.push(run);
            }
            if runs.is_empty() {
                self.sweep();
                if self.jobs(member).is_empty() {
                    return turn > 0;
                }
            }
            self.settle(member, runs, None);
        }
        true
    }

    /// Refuses the jobs that a member may not read, and gives it credit.
    pub fn check(&mut self, member: usize) {
        self.report(member, None);
    }

    /// Checks a member's jobs, and gives back the rest.
    pub fn give_back(&mut self, member: usize) {
        self.report(member, Some(0));
    }

    /// Reports that the member's node has sent all its jobs.
    pub fn take(&mut self, member: usize) {
        let intake = IntakeReport {
            taken_end: self.jobs(member).last().map_or(0, |job| job.sequence + 1),
            credit: u32::MAX,
            gives_back: None,
        };
        self.settle(member, Vec::new(), Some(intake));
    }

    fn report(&mut self, member: usize, gives_back: Option<u32>) {
        let mut jobs = self.jobs(member);
        jobs.retain(|job| !self.may_read(member, job));
        let runs = jobs.iter().map(|job| SettledRun {
            fate: Fate::Refused.into(),
            ..delivered(job.sequence)
        });
        let intake = IntakeReport {
            taken_end: 0,
            credit: if gives_back.is_some() { 0 } else { u32::MAX },
            gives_back,
        };
        self.settle(member, runs.collect(), Some(intake));
    }

    pub fn may_read(&self, member: usize, job: &QueuedCopy) -> bool {
        if let Some(grant) = self.grants.get(member) {
            return grant & (1 << (self.class_of)(number_of(job))) != 0;
        }
        self.is_equal || number_of(job) as usize % self.done.len() == member
    }

    fn settle(&mut self, member: usize, runs: Vec<SettledRun>, intake: Option<IntakeReport>) {
        let sessions = vec![SettledSession {
            client: member.to_string().into(),
            epoch: self.epochs[member],
            share: SHARE.into(),
            runs,
            intake,
            ..SettledSession::default()
        }];
        self.rig.run(A, Command::Settle(Settle { sessions }));
    }

    pub fn jobs(&self, member: usize) -> Vec<QueuedCopy> {
        self.rig.state.sessions().shares().page(
            SHARE.as_bytes(),
            member.to_string().as_bytes(),
            self.epochs[member],
            0,
            ALL,
        )
    }

    pub fn wait(&mut self) {
        self.rig.now_ms += 11_000;
        self.sweep();
    }

    /// A restored state learns the spill rule from its next entry.
    pub fn sweep(&mut self) {
        self.rig
            .run(A, Command::DropExpired(DropExpired::default()));
        self.rig.sweep();
    }

    pub fn catch_up(&mut self) -> Vec<u32> {
        self.come(1);
        self.work(1, usize::MAX);
        self.done[1].clone()
    }
}

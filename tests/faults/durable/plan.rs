//! The fault plan of a run with durable sessions. The same seed gives the same faults in the same order.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::Setting;
use super::bad_disks::BadDisk;
use crate::arena::Cause;
use crate::history::Kind;
use crate::schedule::{Length, NODE_DOWN_AFTER_MS, Possible, Schedule, Step, finale};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A fault of one node, as in the runs with live sessions.
    One(Step),
    /// This many nodes stop at once. A majority returns first and must become ready without the remaining node.
    Outage(Cause, usize),
    /// One node is killed, and a second one just before the first restarts. Only the third can supply the missed writes.
    KillsInTurn,
    /// Limits a node's outgoing traffic to this many kbit/s.
    SlowLink(u32),
    /// All nodes of a zone stop at once, and the others must serve.
    ZoneLoss(Cause),
    /// The nodes of a zone reach only each other, and the others must serve.
    ZoneCut,
    /// A node is killed. When its replicas have been made anew, another zone is killed, too.
    Repair,
    /// A subscriber temporarily loses the permission for some of its queued messages.
    Rules,
    /// A node is started as the release that the cluster was upgraded from.
    Downgrade,
    Disk(BadDisk),
}

/// A fault with its random parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Turn {
    pub fault: Fault,
    /// All nodes, the victims first.
    pub nodes: Vec<u8>,
    pub hold: Duration,
    /// The fault-free time before the fault.
    pub rest: Duration,
}

impl Turn {
    fn of(step: Step) -> Self {
        Self {
            fault: Fault::One(step),
            nodes: vec![step.node],
            hold: step.hold,
            rest: step.rest,
        }
    }
}

impl Fault {
    /// Whether the broker may disconnect a client without the client seeing the reason. Its will is then not published.
    pub fn may_send_away(self) -> bool {
        match self {
            Self::One(step) => step.kind.drains() || step.aim.needs_guest(),
            Self::Outage(cause, _) | Self::ZoneLoss(cause) => cause == Cause::Term,
            Self::SlowLink(_) | Self::ZoneCut => true,
            Self::Disk(_) | Self::KillsInTurn | Self::Repair | Self::Rules | Self::Downgrade => {
                false
            }
        }
    }

    pub fn fills_disk(self) -> bool {
        matches!(self, Self::One(step) if step.kind == Kind::FullDisk)
    }
}

/// A long plan has every fault that its setting allows.
pub fn plan(seed: u64, length: Length, setting: Setting<'_>, possible: Possible) -> Vec<Turn> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults = faults(seed, length, setting, possible);
    faults.shuffle(&mut rng);
    let turn = |fault| {
        const T: u64 = NODE_DOWN_AFTER_MS;
        let mut nodes: Vec<u8> = (1..=setting.nodes()).collect();
        nodes.shuffle(&mut rng);
        let hold_ms = match (fault, length) {
            (Fault::ZoneCut, Length::Long) => 0..4 * T,
            (Fault::SlowLink(_), _) => 2 * T..5 * T,
            (Fault::KillsInTurn, _) => T..2 * T,
            (_, Length::Short) => 0..T / 4,
            (_, Length::Long) => 0..2 * T,
        };
        Turn {
            fault,
            nodes,
            hold: Duration::from_millis(rng.random_range(hold_ms)),
            rest: Duration::from_millis(rng.random_range(500..2_000)),
        }
    };
    let mut turns: Vec<Turn> = faults.into_iter().map(turn).collect();
    if length == Length::Long && !matches!(setting, Setting::Single | Setting::BadDisks) {
        turns.extend(finale(seed, possible).into_iter().map(Turn::of));
    }
    turns
}

fn faults(seed: u64, length: Length, setting: Setting<'_>, possible: Possible) -> Vec<Fault> {
    use Cause::{FailedSync, Kill, PowerCut, Term};
    use Fault::{Downgrade, KillsInTurn, One, Outage, Repair, Rules, SlowLink, ZoneCut, ZoneLoss};
    let steps = Schedule::new(seed, Length::Long, possible).round();
    let (mut faults, all) = (Vec::new(), usize::from(setting.nodes()));
    match (setting, length) {
        (Setting::Single, Length::Short) => {
            faults.extend([Outage(PowerCut, 1), Outage(FailedSync, 1)])
        }
        (Setting::Single, Length::Long) => {
            let causes = [Kill, Term, PowerCut, PowerCut, FailedSync];
            faults.extend(causes.map(|cause| Outage(cause, 1)).repeat(2));
            let alone = [
                Kind::PauseLong,
                Kind::ClockAhead,
                Kind::ClockBehind,
                Kind::FullDisk,
            ];
            let steps = steps.filter(|step| alone.contains(&step.kind));
            faults.extend(steps.map(|step| One(Step { node: 1, ..step })));
            faults.push(Rules);
        }
        (Setting::BadDisks, _) => {
            let damages = (0..8).map(|number| BadDisk::Damaged(seed * 8 + number));
            let copies = [BadDisk::Outdated, BadDisk::Cloned].repeat(2);
            faults.extend(
                damages
                    .chain(copies)
                    .chain(possible.full_disks.then_some(BadDisk::Tight))
                    .map(Fault::Disk),
            );
            faults.extend([1, all].map(|count| Outage(PowerCut, count)));
        }
        (Setting::Zones(_), Length::Short) => {}
        (_, Length::Short) => {
            faults.extend(steps.filter(|step| step.kind == Kind::PauseLong).map(One));
            faults.extend([KillsInTurn, Outage(PowerCut, all)]);
        }
        (_, Length::Long) => {
            faults.extend(steps.map(One));
            faults.extend([1, 2, all].map(|count| Outage(PowerCut, count)));
            faults.extend([Outage(Kill, 2), Outage(Kill, all), Outage(Term, all)]);
            faults.extend([Outage(FailedSync, 1), KillsInTurn, KillsInTurn, Rules]);
            if possible.cuts {
                faults.extend([SlowLink(500), SlowLink(5_000)]);
            }
        }
    }
    if matches!(setting, Setting::UpgradedFrom(_)) {
        faults.extend([Downgrade; 2]);
    }
    if matches!(setting, Setting::Zones(_)) {
        let rounds = if length == Length::Long { 3 } else { 1 };
        faults.extend([Repair].repeat(rounds));
        faults.extend([ZoneCut].repeat(if possible.cuts { rounds } else { 0 }));
        if length == Length::Long {
            faults.extend([Kill, Term, PowerCut].map(ZoneLoss));
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_the_same_plan() {
        let possible = Possible {
            nodes: 3,
            cuts: true,
            full_disks: true,
        };
        let of = |seed| plan(seed, Length::Long, Setting::Three, possible);
        assert_eq!(of(7), of(7));
        assert_ne!(of(7), of(8));
    }
}

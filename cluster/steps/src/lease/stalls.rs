//! Finds the followers that are Up, but do not keep up with a group that this node leads. Pure. It compares times, not distances:
//! a busy follower may lack many entries for a moment, and a stuck one only a few.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::LaggingReplica;

/// A follower is stalled while it lacks an entry that was committed this long ago.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// What a leader knows about one follower.
#[derive(Debug, Clone, Copy)]
pub struct Follower {
    pub group: GroupId,
    pub node: NodeId,
    pub matched: u64,
    /// The commit index of the leader.
    pub committed: u64,
}

/// The index that each follower must reach next, and since when.
#[derive(Debug, Default)]
pub struct Stalls(BTreeMap<(GroupId, NodeId), Target>);

#[derive(Debug, Clone, Copy)]
struct Target {
    index: u64,
    since: Instant,
    /// The follower is late for this target, or was late for the previous one.
    is_stalled: bool,
}

impl Stalls {
    /// Takes all current followers, and returns the stalled ones.
    pub fn handle(&mut self, followers: &[Follower], now: Instant) -> Vec<LaggingReplica> {
        let behind = followers.iter().filter(|one| one.matched < one.committed);
        let targets = behind.map(|one| {
            let key = (one.group, one.node);
            let last = self.0.get(&key);
            let next = Target {
                index: one.committed,
                since: now,
                is_stalled: false,
            };
            let mut target = last
                .copied()
                .filter(|last| one.matched < last.index)
                .unwrap_or(next);
            target.is_stalled |= last.is_some_and(|last| now - last.since >= STALLED_AFTER);
            (key, target)
        });
        self.0 = targets.collect();
        let stalled = self.0.iter().filter(|(_, target)| target.is_stalled);
        stalled
            .map(|((group, node), _)| LaggingReplica {
                node_id: node.0,
                group: group.0,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_stalls_only_while_it_lacks_an_old_commit() {
        let (mut stalls, start) = (Stalls::default(), Instant::now());
        for (second, matched, committed, count) in [
            (0, 1, 9_000, 0),
            (4, 9_000, 9_001, 0),
            (8, 9_000, 9_001, 0),
            (11, 9_000, 9_001, 1),
            (12, 9_001, 9_002, 1),
            (13, 9_002, 9_003, 0),
            (20, 9_003, 9_003, 0),
            (60, 9_003, 9_004, 0),
        ] {
            let follower = Follower {
                group: GroupId(1),
                node: NodeId(2),
                matched,
                committed,
            };
            let now = start + Duration::from_secs(second);
            assert_eq!(stalls.handle(&[follower], now).len(), count, "{second}");
        }
    }
}

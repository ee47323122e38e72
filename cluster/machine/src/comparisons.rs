//! Lets the replicas of a group compare their states through its log. It changes no state, and starts no task.
//!
//! ```text
//!   entry i: the leader asks       each replica freezes its state, and computes a digest in the background
//!   entry j: the leader's digest   each replica compares it with its own digest of index i
//! ```

use std::collections::BTreeSet;
use std::fmt;

use flotte_cluster_types::id::NodeId;
use flotte_proto::{Comparison, DigestPart};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Another version may store other fields, so only digests of the same version are compared.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Computes the digest of a frozen state. It may be slow.
pub type Job = Box<dyn FnOnce() -> Vec<DigestPart> + Send>;

/// A digest that this replica has to compute.
pub struct Asked {
    /// The leader that has asked.
    pub by: NodeId,
    pub index: u64,
    pub job: Job,
}

/// The result of one comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The leader with whose replica this one was compared.
    pub with: NodeId,
    pub index: u64,
    /// The names of the parts that differ. Empty if the replicas agree.
    pub differing: Vec<String>,
}

/// The comparisons of one replica. Apply calls `handle_entry`, and one task of the runtime calls the others.
#[derive(Default)]
pub struct Comparisons {
    latest: Mutex<Latest>,
    updates: Notify,
}

/// A newer request replaces an older one, so a slow replica skips comparisons.
#[derive(Default)]
struct Latest {
    asked: Option<Asked>,
    own: Option<(u64, Vec<DigestPart>)>,
    told: Option<Comparison>,
    outcome: Option<Outcome>,
}

/// What the leader `me` puts into an entry to ask for digests.
pub fn request(me: NodeId) -> Comparison {
    Comparison {
        node_id: me.0,
        version: VERSION.to_owned(),
        ..Comparison::default()
    }
}

impl Comparisons {
    /// Handles the comparison in the entry at `index`. `freeze` must capture the state right after that entry.
    pub fn handle_entry(&self, index: u64, comparison: Comparison, freeze: impl FnOnce() -> Job) {
        if comparison.version != VERSION {
            return;
        }
        if comparison.index == 0 {
            let (by, job) = (NodeId(comparison.node_id), freeze());
            let skipped = self.latest.lock().asked.replace(Asked { by, index, job });
            drop(skipped);
        } else {
            self.latest.lock().told = Some(comparison);
        }
        self.updates.notify_one();
    }

    /// Resolves when a `poll_*` method may have something new.
    pub async fn changed(&self) {
        self.updates.notified().await;
    }

    pub fn poll_asked(&self) -> Option<Asked> {
        self.latest.lock().asked.take()
    }

    /// Stores this replica's digest of `index`.
    pub fn handle_digest(&self, index: u64, parts: Vec<DigestPart>) {
        self.latest.lock().own = Some((index, parts));
    }

    /// Compares the two digests, once both are there.
    pub fn poll_outcome(&self) -> Option<Outcome> {
        let latest = &mut *self.latest.lock();
        let (index, own) = latest.own.as_ref()?;
        let told = latest.told.take_if(|told| told.index == *index)?;
        let both = own.iter().chain(&told.parts);
        let lone = both.filter(|part| !own.contains(part) || !told.parts.contains(part));
        let names: BTreeSet<&String> = lone.map(|part| &part.name).collect();
        latest.outcome = Some(Outcome {
            with: NodeId(told.node_id),
            index: *index,
            differing: names.into_iter().cloned().collect(),
        });
        latest.outcome.clone()
    }

    /// The result of the last comparison.
    pub fn outcome(&self) -> Option<Outcome> {
        self.latest.lock().outcome.clone()
    }
}

impl fmt::Debug for Comparisons {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Comparisons").finish_non_exhaustive()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parts(sums: &[(&str, u64)]) -> Vec<DigestPart> {
        let part = |&(name, sum): &(&str, u64)| DigestPart {
            name: name.into(),
            sum,
        };
        sums.iter().map(part).collect()
    }

    fn tell(to: &Comparisons, index: u64, sums: &[(&str, u64)]) {
        let told = Comparison {
            index,
            parts: parts(sums),
            ..request(NodeId(1))
        };
        to.handle_entry(index + 1, told, || unreachable!("nobody asks"));
    }

    #[test]
    fn digests_of_one_index_are_compared_once_whichever_comes_first() {
        let replica = Comparisons::default();
        replica.handle_digest(5, parts(&[("a", 1), ("b", 2), ("c", 3)]));
        tell(&replica, 5, &[("a", 1), ("b", 9), ("d", 4)]);
        assert_eq!(replica.poll_outcome().unwrap().differing, ["b", "c", "d"]);
        assert_eq!(replica.poll_outcome(), None);

        tell(&replica, 8, &[("a", 7)]);
        assert_eq!(replica.poll_outcome(), None, "its own digest is older");
        assert_eq!(replica.outcome().unwrap().index, 5);
        replica.handle_digest(8, parts(&[("a", 7)]));
        assert!(replica.poll_outcome().unwrap().differing.is_empty());
    }

    #[test]
    fn only_the_latest_request_of_the_same_version_is_answered() {
        let replica = Comparisons::default();
        for index in [3, 4] {
            replica.handle_entry(index, request(NodeId(1)), || Box::new(Vec::new));
        }
        let other = Comparison {
            version: "0.0.1".into(),
            ..request(NodeId(2))
        };
        replica.handle_entry(5, other, || unreachable!("another version"));
        let asked = replica.poll_asked().unwrap();
        assert_eq!((asked.by, asked.index), (NodeId(1), 4));
        assert!(replica.poll_asked().is_none());
    }
}

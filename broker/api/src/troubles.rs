//! The problems of a node, each with its kind.

use flotte_cluster_process::fatal::RECOVERY_FAILED;
use flotte_cluster_types::problem::{Kind, Problem};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const UNKNOWN: &str = "unknown";

/// Something that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProblemDetail {
    /// What a program decides by, such as "node_down" or "sink_dead_letters". Later versions may add kinds.
    #[serde(default = "unknown")]
    pub kind: String,
    /// The name of the node, zone, sink or bridge, if the kind has one.
    #[serde(default)]
    pub about: Option<String>,
    /// What is the matter, and what to do.
    pub text: String,
}

impl ProblemDetail {
    pub fn is(&self, kind: Kind) -> bool {
        self.kind == kind.label()
    }

    /// Nodes may put one problem in different words, for example if it has a time or a count.
    pub fn is_same(&self, other: &Self) -> bool {
        self.text == other.text
            || self.about.is_some() && (&self.kind, &self.about) == (&other.kind, &other.about)
    }

    /// The problems in the answer of a node. Up to 0.5.0, a node sends only `sentences`.
    pub fn received(details: &[Self], sentences: &[String]) -> Vec<Self> {
        match details {
            [] => sentences
                .iter()
                .map(|text| Self::of_release(text))
                .collect(),
            _ => details.to_vec(),
        }
    }

    /// Reads a sentence of a released version, whose words can no longer change. It knows only the kinds that code decides by.
    fn of_release(text: &str) -> Self {
        let before = |words: &str| Some(text.split_once(words)?.0.split_once(' ')?.1);
        if let Some(name) = before(" is down since ") {
            return Kind::NodeDown
                .says_of(name.split(" (").next().unwrap_or(name), text)
                .into();
        }
        if let Some(name) = before(" is leaving the cluster: ") {
            return Kind::NodeLeaving.says_of(name, text).into();
        }
        let mut kinds = [
            (RECOVERY_FAILED, Kind::RecoveryFailed),
            ("do not stop any", Kind::VotersChange),
            ("are still being placed", Kind::ReplicasMissing),
            ("has not caught up", Kind::ReplicaBehind),
        ]
        .into_iter();
        let kind = kinds.find(|(words, _)| text.contains(words));
        Self {
            kind: kind.map_or(UNKNOWN, |(_, kind)| kind.label()).into(),
            about: None,
            text: text.into(),
        }
    }
}

impl From<Problem> for ProblemDetail {
    fn from(Problem { kind, about, text }: Problem) -> Self {
        let kind = kind.label().into();
        Self { kind, about, text }
    }
}

/// The sentences alone, for older nodes and scripts.
pub fn sentences(problems: &[ProblemDetail]) -> Vec<String> {
    problems.iter().map(|one| one.text.clone()).collect()
}

fn unknown() -> String {
    UNKNOWN.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sentences_of_a_release_get_their_kinds() {
        for (text, kind, about) in [
            (
                "node n3 (a:1) is down since 5 s: start it",
                "node_down",
                Some("n3"),
            ),
            ("zone b is down since 5 s: start it", "node_down", Some("b")),
            (
                "node n1 is leaving the cluster: wait",
                "node_leaving",
                Some("n1"),
            ),
            (
                "this node has not caught up in group 1: do not stop another node",
                "replica_behind",
                None,
            ),
            (
                "the recovery failed, and this node is unchanged: why",
                "recovery_failed",
                None,
            ),
            ("two nodes tolerate no failure", "unknown", None),
        ] {
            let read = ProblemDetail::received(&[], &[text.into()]).remove(0);
            assert_eq!(
                (&*read.kind, read.about.as_deref(), &*read.text),
                (kind, about, text)
            );
        }
    }
}

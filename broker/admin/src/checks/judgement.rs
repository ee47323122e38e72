//! The result of one check, before it gets the name of its node.

use flotte_api::nodes::{Finding, Verdict};
use flotte_cluster::problem::{Kind, Problem};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Judgement {
    pub check: String,
    pub verdict: Verdict,
    pub finding: String,
    pub advice: Option<String>,
    /// The member that cannot be reached, if that is the finding.
    #[serde(default)]
    pub unreached: Option<String>,
}

impl Judgement {
    pub fn ok(check: &str, finding: impl Into<String>) -> Self {
        Self {
            check: check.into(),
            verdict: Verdict::Ok,
            finding: finding.into(),
            advice: None,
            unreached: None,
        }
    }

    pub fn warn(check: &str, finding: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::ok(check, finding).turned(Verdict::Warn, advice)
    }

    pub fn fail(check: &str, finding: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::ok(check, finding).turned(Verdict::Fail, advice)
    }

    /// The same finding with another verdict. The advice counts unless that verdict is `Ok`.
    pub fn turned(self, verdict: Verdict, advice: impl Into<String>) -> Self {
        let advice = (verdict != Verdict::Ok).then(|| advice.into());
        Self {
            verdict,
            advice,
            ..self
        }
    }

    pub fn about(self, unreached: &str) -> Self {
        Self {
            unreached: Some(unreached.into()),
            ..self
        }
    }

    /// What is the matter and what to do. `None` if all is well.
    pub fn sentence(&self) -> Option<String> {
        Some(format!("{}: {}", self.finding, self.advice.as_ref()?))
    }

    pub fn problem(&self, kind: Kind) -> Option<Problem> {
        Some(kind.says(self.sentence()?))
    }

    pub fn at(self, node: &str) -> Finding {
        Finding {
            node: node.into(),
            check: self.check,
            verdict: self.verdict,
            finding: self.finding,
            advice: self.advice,
        }
    }
}

/// The verdict for a value of which more is worse.
pub(crate) fn graded<T: PartialOrd>(value: T, warn_from: T, fail_from: T) -> Verdict {
    if value >= fail_from {
        Verdict::Fail
    } else if value >= warn_from {
        Verdict::Warn
    } else {
        Verdict::Ok
    }
}

//! An invalid line in a password file or an ACL file.

use std::fmt::Display;

/// What is wrong with a line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {why}")]
pub struct Problem<Why = String> {
    /// The line number, starting at 1.
    pub line: usize,
    /// The reason.
    pub why: Why,
}

/// Joins problems into one line.
pub fn shown(problems: &[Problem<impl Display>]) -> String {
    let shown: Vec<String> = problems.iter().map(Problem::to_string).collect();
    shown.join("; ")
}

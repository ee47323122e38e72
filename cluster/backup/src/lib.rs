//! Backups without IO: the file format, what a file holds, and the errors of both operations.

pub mod check;
mod contents;
mod error;
mod file;
#[cfg(test)]
mod tests;

pub use contents::{Contents, Items, Verifier};
pub use error::Error;
pub use file::{Decoder, Encoder, FileError};

/// What a restore has left out.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct LeftOut {
    /// Their time ran out after the backup.
    pub expired: Items,
    /// A client of this cluster has used the topic or the client id since. Also the queued messages of sessions that are left out.
    pub displaced: Items,
}

/// The users and roles that a cluster had before a restore, as far as they differ from the backup.
#[derive(Debug, Default)]
pub struct OwnUsers {
    /// They stay different.
    pub kept: Names,
    pub replaced: Names,
    /// The users from an earlier restore that the backup lacks.
    pub disabled: Names,
    /// The other users that the backup lacks. They stay.
    pub extra: Names,
}

/// A count, with the first few names.
#[derive(Debug, Default)]
pub struct Names {
    pub count: u64,
    pub first: Vec<String>,
}

impl Names {
    const FIRST_MAX: usize = 10;

    pub fn add(&mut self, kind: &str, name: &str) {
        self.count += 1;
        if self.first.len() < Self::FIRST_MAX {
            self.first.push(format!("{kind} {name:?}"));
        }
    }
}

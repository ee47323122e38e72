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

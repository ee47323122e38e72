//! The interface of a replicated state machine.

use std::io::{self, Read, Write};

use bytes::Bytes;

use crate::chunk_id::ChunkId;

/// A replicated state machine. Its methods take `&self`: it has its own short lock, because other tasks read it while entries are
/// applied. Calls come one at a time, from one task.
pub trait Machine: Send + Sync + 'static {
    /// Applies a committed entry and returns the reply for the proposer. It must be a pure function of the state and the entry:
    /// no clock, no configuration, no randomly ordered map.
    fn apply(&self, index: u64, term: u64, entry: Bytes) -> Result<Bytes, Fatal>;

    /// Captures the current state, so that it can be written while later entries are applied. Must be cheap.
    fn freeze(&self) -> Box<dyn FrozenState>;

    /// Approximate bytes that user data would take in a snapshot. Called often, so it must be cheap.
    fn live_bytes(&self) -> u64;

    /// Replaces the whole state with the state at `index`, as written by a [`FrozenState`]. The checksum of the data has been
    /// verified. May be slow, so it is not called on an async thread.
    fn restore(&self, index: u64, data: &mut dyn Read) -> Result<(), RestoreError>;
}

/// A state that no longer changes.
pub trait FrozenState: Send {
    /// Writes the state for [`Machine::restore`]. May be slow, so it is not called on an async thread.
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()>;

    /// The files that the written state refers to. They exist at least as long as `self`.
    fn chunks(&self) -> Vec<ChunkId> {
        Vec::new()
    }
}

/// The replica cannot continue, for example after an unknown command. The node stops.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Fatal(pub String);

/// Why a snapshot could not be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Written by a newer version, or not by this machine.
    #[error("unknown snapshot format: {0}")]
    Format(String),
    #[error("cannot read the snapshot: {0}")]
    Io(#[from] io::Error),
}

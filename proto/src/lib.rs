//! The messages between Flotte nodes and their replicated state, generated from `proto/*.proto`. After a change there, run
//! `FLOTTE_GENERATE=1 cargo test -p flotte-proto`. Only the cluster crates and the tests use this crate.
#![allow(
    clippy::doc_lazy_continuation,
    clippy::large_enum_variant,
    rustdoc::all
)]

use prost::Message as _;
use prost::bytes::Bytes;

include!("gen/flotte.v1.rs");

impl meta_command::Command {
    /// Encodes the command for a [`Batch`].
    pub fn into_bytes(self) -> Bytes {
        let command = Some(self);
        MetaCommand { command }.encode_to_vec().into()
    }
}

impl backup_record::Record {
    /// Encodes the record for a backup file.
    pub fn into_bytes(self) -> Bytes {
        let record = Some(self);
        BackupRecord { record }.encode_to_vec().into()
    }
}

impl session_command::Command {
    /// Encodes the command for a [`Batch`].
    pub fn into_bytes(self) -> Bytes {
        let command = Some(self);
        SessionCommand { command }.encode_to_vec().into()
    }
}

impl Precondition {
    /// `version` is `None` if the object does not exist.
    pub fn holds(&self, version: Option<u64>) -> bool {
        match version {
            None => !self.present && self.versions.is_empty(),
            Some(version) => {
                !self.absent && (self.versions.is_empty() || self.versions.contains(&version))
            }
        }
    }
}

impl Stamp {
    /// Encodes the stamp for [`SinkCopies`].
    pub fn to_bytes(&self) -> Bytes {
        self.encode_length_delimited_to_vec().into()
    }
}

impl SettledRun {
    /// Adds the fate of one copy. It extends the last run if it can.
    #[inline]
    pub fn append(runs: &mut Vec<Self>, sequence: u64, fate: Fate) {
        match runs.last_mut() {
            Some(last) if last.first + u64::from(last.count) == sequence && last.fate() == fate => {
                last.count += 1
            }
            _ => runs.push(Self {
                first: sequence,
                count: 1,
                fate: fate.into(),
            }),
        }
    }
}

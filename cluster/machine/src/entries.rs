//! Handles log entries that a replica cannot apply. Pure, except for logging.
//!
//! Each entry records the cluster's feature level. A replica that does not support this level stops, because a newer version can
//! apply the entry. At a supported level, a command that cannot be applied is *void*: no node was allowed to write it. All
//! replicas skip it, also after a restart. Later versions skip it too, because each command is tied to the level that introduced
//! it. Leaders check proposals by the same rules, so only a faulty member or an older version logs a void command.

use std::time::Instant;

use bytes::Bytes;
use flotte_cluster_process::log_limit::LogLimit;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::GroupEntry;
use metrics::counter;
use parking_lot::Mutex;
use prost::Message;

/// Why a command is not applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCommand {
    /// No version can apply the command.
    #[error("{0}")]
    Void(String),
    /// The command needs a feature level that the cluster has not reached.
    #[error("it came with feature level {0}")]
    Early(FeatureLevel),
}

/// Decodes an entry. Fails if only a newer version can apply it. Undecodable data is noted in `void` and gives an empty entry.
pub fn read(entry: &[u8], void: &mut Vec<String>) -> Result<GroupEntry, String> {
    let entry = GroupEntry::decode(entry).unwrap_or_else(|error| {
        void.push(format!("no entry: {error}"));
        GroupEntry::default()
    });
    let (level, known) = (level_of(&entry), FeatureLevel::KNOWN);
    if level > known {
        return Err(format!(
            "it was written at feature level {level}, and this version knows level {known}: start the version that was here before, or a newer one"
        ));
    }
    Ok(entry)
}

/// The feature level that an entry was written at.
pub fn level_of(entry: &GroupEntry) -> FeatureLevel {
    match entry.feature_level {
        0 => FeatureLevel::UNSAID_IN_ENTRIES,
        said => FeatureLevel::from_wire(said),
    }
}

/// Builds the error for an unknown command. A command is a protobuf message with one field set, and the error names its tag.
pub fn unknown_command(command: &Bytes) -> InvalidCommand {
    let field = prost::encoding::decode_key(&mut command.clone());
    InvalidCommand::Void(field.map_or_else(
        |_| "an empty command".into(),
        |(tag, _)| format!("there is no command {tag} at this feature level"),
    ))
}

/// Logs the void batches that a group skipped, at most once a minute.
#[derive(Debug, Default)]
pub struct VoidLog(Mutex<LogLimit<()>>);

impl VoidLog {
    /// Counts and logs the void batches of one entry.
    pub fn log(&self, group: GroupId, index: u64, void: &[String]) {
        let Some(why) = void.first() else { return };
        counter!("flotte_void_batches_total", "group" => group.to_string())
            .increment(void.len() as u64);
        if let Some(times) = self.0.lock().handle((), Instant::now()) {
            tracing::error!(
                %group, index, times, why,
                "the log holds something that no version can apply: all nodes skip it"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(feature_level: u32) -> Vec<u8> {
        let entry = GroupEntry {
            feature_level,
            ..GroupEntry::default()
        };
        entry.encode_to_vec()
    }

    #[test]
    fn an_entry_of_a_higher_level_is_for_a_newer_version_and_garbage_is_for_none() {
        let mut void = Vec::new();
        let known = FeatureLevel::KNOWN.number();
        assert!(read(&entry(known), &mut void).is_ok() && read(&entry(0), &mut void).is_ok());
        assert!(void.is_empty(), "{void:?}");
        let why = read(&entry(known + 1), &mut void).expect_err("too new");
        assert!(why.contains("a newer one") && void.is_empty(), "{why}");
        let read = read(b"\xff\xff", &mut void);
        assert_eq!(read, Ok(GroupEntry::default()));
        assert_eq!(void.len(), 1);
    }

    #[test]
    fn a_command_that_there_is_not_is_named() {
        // Field 99, of length 0.
        let why = unknown_command(&Bytes::from_static(&[0x9a, 0x06, 0x00])).to_string();
        assert!(why.contains("command 99"), "{why}");
        assert!(matches!(
            unknown_command(&Bytes::new()),
            InvalidCommand::Void(_)
        ));
    }
}

//! Finds a fork whose two sides have used the same term.
//!
//! In Raft, a term has one leader, and term and index identify an entry. An outdated disk has forgotten its votes, and can break both
//! rules. The library would then mix two logs. An entry that is purged or unreadable stays unchecked.

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use super::log::LogStore;
use super::types::{Entry, LogId, Types, Vote};

/// Tells whether this replica knows another leader of the sender's term.
pub fn has_other_leader(log: &LogStore, theirs: Vote) -> bool {
    // The library's metrics do not show that a restarted replica was the leader.
    let Ok(Some((ours, _))) = log.stored_vote() else {
        return false;
    };
    ours.committed
        && theirs.committed
        && ours.leader_id.term == theirs.leader_id.term
        && ours != theirs
}

/// Tells whether the log has an entry with the same id as one of the sender, but with another command.
pub fn has_other_entry(
    log: &LogStore,
    request: &AppendEntriesRequest<Types>,
    entry_crc: Option<u32>,
) -> bool {
    let last = log.last_id();
    let repeated = request
        .entries
        .iter()
        .take_while(|entry| Some(entry.log_id) <= last);
    repeated
        .map(|entry| (entry.log_id, crc(entry)))
        .chain(compared_id(request).zip(entry_crc))
        .any(|(id, theirs)| stored_crc(log, id).is_some_and(|ours| ours != theirs))
}

/// The entry whose CRC a request may carry. A heartbeat has no previous entry until the logs have matched.
pub fn compared_id(request: &AppendEntriesRequest<Types>) -> Option<LogId> {
    request.prev_log_id.or(request.leader_commit)
}

/// The CRC of the entry with this id, if the log has it.
pub fn stored_crc(log: &LogStore, id: LogId) -> Option<u32> {
    let entry = log
        .read(id.index..id.index.saturating_add(1), usize::MAX)
        .ok()?
        .pop()?;
    (entry.log_id == id).then(|| crc(&entry))
}

/// Only a command counts, because all versions store it with the same bytes.
fn crc(entry: &Entry) -> u32 {
    match &entry.payload {
        EntryPayload::Normal(command) => crc32fast::hash(&command.data),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

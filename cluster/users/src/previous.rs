//! The replaced hashes of a user that still log in, so that a device can sleep through a change of its secret.

use crate::{UserChange, UserRecord};

/// A wrong password is checked against each hash, so there are few.
pub(crate) const PREVIOUS_MAX: usize = 2;

/// All hashes that let a user log in, newest first.
pub fn hashes(user: &UserRecord) -> impl Iterator<Item = &str> {
    let all = [&user.hash]
        .into_iter()
        .chain(user.previous_hashes.iter().rev());
    all.map(String::as_str)
}

/// The previous hashes after a change. The oldest always stays: as far as the cluster knows, the device has that one.
pub(crate) fn after(former: &UserRecord, change: &UserChange) -> Vec<String> {
    if !change.previous_hashes.is_empty() {
        return change.previous_hashes.clone();
    }
    let mut kept = former.previous_hashes.clone();
    let new = change.hash.as_ref().filter(|hash| **hash != former.hash);
    match (new, change.keep_previous) {
        (_, Some(false)) | (Some(_), None) => kept.clear(),
        (Some(new), Some(true)) => {
            kept.retain(|hash| hash != new);
            kept.truncate(PREVIOUS_MAX - 1);
            kept.extend(Some(former.hash.clone()).filter(|hash| !hash.is_empty()));
        }
        (None, _) => {}
    }
    kept
}

/// Ends the hashes that are older than one that has logged in. Returns whether there were any.
pub(crate) fn end_before(user: &mut UserRecord, used: &str) -> bool {
    let newer = hashes(user).position(|hash| hash == used);
    let older = newer.map_or(0, |newer| user.previous_hashes.len() - newer);
    user.previous_hashes.drain(..older);
    older > 0
}

//! The file that names the layout of a data directory. It keeps a node away from unrelated files and from newer layouts.

use std::fs;
use std::path::Path;

use flotte_cluster_process::dirs;

use super::recovery::if_present;
use super::{DB, StoreError, has_journal};

const FILE: &str = "format";
const FORMAT: &str = "flotte-data 1\n";
/// What a new directory may hold. A crash can leave `format.new` behind. The chart writes `zone` before the node starts.
const HARMLESS: [&str; 4] = ["lock", "format.new", "lost+found", "zone"];

/// Writes the file into an empty directory, and replaces a damaged one. Rejects another format, and unrelated files.
pub(super) fn check(dir: &Path) -> Result<(), StoreError> {
    let failed = |e| StoreError::Io(dir.to_owned(), e);
    let foreign = |what: String| Err(StoreError::Foreign(dir.to_owned(), what));
    let found = if_present(fs::read(dir.join(FILE))).map_err(failed)?;
    let found = found
        .as_ref()
        .map(|bytes| String::from_utf8_lossy(&bytes[..bytes.len().min(64)]));
    if found.as_deref() == Some(FORMAT) {
        return Ok(());
    }
    if !found.as_deref().is_some_and(is_newer)
        && dir.join(DB).exists()
        && has_journal(dir).map_err(failed)?
    {
        tracing::warn!(dir = %dir.display(), "the file `format` is damaged or missing: writing it again");
    } else if let Some(text) = found {
        return foreign(format!("its format is `{}`", text.trim()));
    } else {
        for entry in fs::read_dir(dir).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            if !HARMLESS.iter().any(|one| name == *one) {
                return foreign(format!("it holds {name:?} and no format file"));
            }
        }
    }
    dirs::write(dir, FILE, FORMAT).map_err(failed)
}

fn is_newer(text: &str) -> bool {
    let version = text
        .strip_prefix("flotte-data ")
        .and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    version.is_some_and(|version| version > 1)
}

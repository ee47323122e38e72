//! What the commands for users, roles and sinks have in common.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_text::visible::Visible;
use serde_json::json;

use super::backup::transfer::file_error;
use super::http::{Api, CtlError, path_segment};
use super::{pretty, write};

/// A change waits for every node that is up, or until a silent node is declared down.
pub(super) const CHANGE_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(super) struct Named {
    /// The name.
    pub name: String,
}

pub(super) fn remove(api: &Api, json: bool, kind: &str, name: &str) -> Result<Exit, CtlError> {
    api.delete_within(&format!("/{kind}s/{}", path_segment(name)), CHANGE_MAX)?;
    note(format_args!("removed the {kind} {}", Visible(name)));
    if json {
        write(&pretty(&json!({ "name": name, "removed": true })))?;
    }
    Ok(Exit::Done)
}

pub(super) fn bad_file(path: &Path, reason: impl ToString) -> CtlError {
    file_error(&path.display().to_string(), reason, Exit::Usage)
}

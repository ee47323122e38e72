//! Sets what the chart declares, by running `flotte ctl` in a pod. It never removes anything.

use std::time::{Duration, Instant};

use flotte_api::output::note;

use super::api::{ANSWER_TIMEOUT, ApiServer, HookError};

const RETRY_AFTER: Duration = Duration::from_secs(2);

pub(super) fn name_and_file(text: &str) -> Result<(String, String), &'static str> {
    let (name, file) = text.split_once('=').ok_or("use NAME=FILE")?;
    Ok((name.into(), file.into()))
}

/// Tries again after every error: the pod, its files and the feature level may all come later.
pub(super) fn set(
    api: &ApiServer,
    pod: &str,
    sinks: &[(String, String)],
    files: &[(String, String)],
    limit: Duration,
) -> Result<(), HookError> {
    let deadline = Instant::now() + limit;
    let set = sinks
        .iter()
        .map(|(name, file)| (name, vec!["sinks", "set", "--file", file, "--", name]));
    let applied = files
        .iter()
        .map(|(name, file)| (name, vec!["apply", "--merge", "--", file]));
    let mut commands = Vec::from_iter(set.chain(applied));
    loop {
        let mut errors = Vec::new();
        commands.retain(|(name, words)| {
            let result = api.ctl(pod, words, ANSWER_TIMEOUT);
            match &result {
                Ok(_) => note(format_args!("{name} is set")),
                Err(error) => errors.push(format!("{name}: {error}")),
            }
            result.is_err()
        });
        if commands.is_empty() {
            return Ok(());
        }
        let errors = errors.join("; ");
        if Instant::now() + RETRY_AFTER >= deadline {
            return Err(HookError::Failed(errors));
        }
        note(format_args!("{errors}; trying again"));
        std::thread::sleep(RETRY_AFTER);
    }
}

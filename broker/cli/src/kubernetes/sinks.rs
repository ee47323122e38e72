//! Sets the sinks that the chart declares, by running `flotte ctl` in a pod. It never removes a sink.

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
    mut sinks: Vec<(String, String)>,
    limit: Duration,
) -> Result<(), HookError> {
    let deadline = Instant::now() + limit;
    loop {
        let mut errors = Vec::new();
        sinks.retain(|(name, file)| {
            let words = ["sinks", "set", "--file", file.as_str(), "--", name.as_str()];
            let result = api.ctl(pod, &words, ANSWER_TIMEOUT);
            match &result {
                Ok(_) => note(format_args!("the sink {name} is set")),
                Err(error) => errors.push(format!("sink {name}: {error}")),
            }
            result.is_err()
        });
        if sinks.is_empty() {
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

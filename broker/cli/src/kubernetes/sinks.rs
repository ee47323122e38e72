//! Sets what the chart declares, by running `flotte ctl` in a pod. It never removes anything.

use std::time::{Duration, Instant};

use flotte_api::output::note;

use super::api::{ANSWER_TIMEOUT, ApiServer, HookError};

const RETRY_AFTER: Duration = Duration::from_secs(2);

pub(super) fn name_and_file(text: &str) -> Result<(String, String), &'static str> {
    let (name, file) = text.split_once('=').ok_or("use NAME=FILE")?;
    Ok((name.into(), file.into()))
}

/// Applies the first of the `files`, which has everything, so that a filter can move between sinks without a gap. If that fails
/// until the `limit`, it tries the other files and each of the `sinks` alone: a bad part must not hold up the others.
pub(super) fn set(
    api: &ApiServer,
    pod: &str,
    files: &[String],
    sinks: &[(String, String)],
    limit: Duration,
) -> Result<(), HookError> {
    let mut applied = files
        .iter()
        .map(|file| (file.clone(), vec!["apply", "--merge", "--", file]));
    let whole = applied.next();
    let sinks = sinks.iter().map(|(name, file)| {
        (
            format!("sink {name}"),
            vec!["sinks", "set", "--file", file, "--", name],
        )
    });
    let parts = applied.chain(sinks).collect();
    let Some(whole) = whole else {
        return run(api, pod, parts, limit);
    };
    run(api, pod, vec![whole], limit).or_else(|error| {
        note(&error);
        run(api, pod, parts, Duration::ZERO).and(Err(error))
    })
}

/// Runs named commands. Tries again after every error: the pod, its files and the feature level may all come later.
fn run(
    api: &ApiServer,
    pod: &str,
    mut commands: Vec<(String, Vec<&str>)>,
    limit: Duration,
) -> Result<(), HookError> {
    let deadline = Instant::now() + limit;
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

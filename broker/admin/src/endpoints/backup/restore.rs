//! The API to restore a backup. The node keeps the upload in a file without a name, and verifies all of it before anything changes.
//! The restore stops when its caller goes away.

use std::convert::Infallible;
use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Json;
use axum::body::{Body, BodyDataStream};
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flotte_api::backup::{RestoreLine, RestoreQuery, RestoreState, Restored};
use flotte_cluster::backup::{Contents, Error, Names, OwnUsers};
use flotte_cluster::config::StorageLimits;
use flotte_cluster::handle::{AddPatternError, RestoreNeeds};
use flotte_config::Config;
use flotte_mqtt::topic::DevicePattern;
use futures::{StreamExt as _, stream};
use serde_json::json;
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::refusal;
use crate::context::Context;
use crate::erased;
use crate::problem::{ErrorKind, problem};

/// An upload that sends nothing for this long counts as ended.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Pieces of the upload that wait for the disk.
const PIECES: usize = 8;
const PROGRESS_EVERY: Duration = Duration::from_millis(200);

/// Tells whether the cluster would take a backup now. Changes nothing.
pub(crate) async fn check(
    State(context): State<Context>,
    Query(asked): Query<RestoreQuery>,
) -> Response {
    let id = asked
        .backup
        .and_then(|id| u64::from_str_radix(&id, 16).ok());
    let checked = async {
        let restorer = context.shared.cluster().backups().restorer().await?;
        restorer.check(id.unwrap_or(u64::MAX))?;
        Ok(restorer.is_unfinished())
    };
    state(ErrorKind::NotRestored, checked.await)
}

pub(crate) async fn undo(State(context): State<Context>) -> Response {
    let undone = async {
        let restorer = context.shared.cluster().backups().restorer().await?;
        let unfinished = restorer.is_unfinished();
        restorer.undo().await?;
        if unfinished {
            info!("undid an unfinished restore");
        }
        Ok(unfinished)
    };
    state(ErrorKind::NotUndone, undone.await)
}

fn state(kind: ErrorKind, unfinished: Result<bool, Error>) -> Response {
    match unfinished {
        Ok(unfinished) => Json(RestoreState { unfinished }).into_response(),
        Err(error) => refusal(kind, &error),
    }
}

pub(crate) async fn restore(
    State(context): State<Context>,
    Query(asked): Query<RestoreQuery>,
    body: Body,
) -> Response {
    let checked = async {
        let (file, contents, needs) = receive(&context, &asked, body.into_data_stream()).await?;
        let restorer = context.shared.cluster().backups().restorer().await?;
        restorer.check(contents.id)?;
        let over_limits = all_exceeded(&contents, needs, &context).await;
        Ok((file, contents, over_limits, restorer))
    };
    let (file, contents, over_limits, restorer) = match checked.await {
        Ok(checked) => checked,
        Err(error) => return refusal(ErrorKind::NotRestored, &error),
    };
    if !over_limits.is_empty() && !asked.over_limits {
        let detail = format!(
            "the backup exceeds limits of this node: {}. Raise them, or restore everything with `--over-limits`",
            over_limits.join("; ")
        );
        return problem(StatusCode::CONFLICT, ErrorKind::NotRestored, &detail);
    }
    let (read, limits) = (
        Arc::new(AtomicU64::new(0)),
        context.shared.limits.read().queue,
    );
    let percent = {
        let (read, bytes) = (Arc::clone(&read), contents.bytes);
        // The file is read twice.
        move || read.load(Ordering::Relaxed) * 50 / bytes
    };
    let restoring = async move {
        let id = format!("{:016x}", contents.id);
        info!(id, "restoring a backup: clients cannot connect meanwhile");
        let mut caller = HangUpGuard { waits: true };
        let restored = async {
            let patterns = contents
                .device_topics
                .iter()
                .filter(|_| !asked.without_device_topics);
            let refused = add_patterns(&context, patterns.cloned().collect()).await?;
            Ok::<_, Error>((
                restorer.restore(file, contents.id, limits, &read).await?,
                refused,
            ))
        };
        let restored = restored.await;
        caller.has_result();
        match restored {
            Ok((loaded, patterns_left_out)) => {
                info!(id, "restored a backup");
                let (left_out, own_users) = loaded.unzip();
                let user_notes = user_notes(own_users.unwrap_or_default());
                user_notes.iter().for_each(|note| warn!(id, "{note}"));
                RestoreLine::Restored(Box::new(Restored {
                    backup: (&contents).into(),
                    expired: left_out.map(|left_out| left_out.expired.into()),
                    skipped: left_out.map(|left_out| left_out.displaced.into()),
                    over_limits,
                    patterns_left_out,
                    user_notes,
                }))
            }
            Err(error) => {
                warn!(id, %error, "a restore failed");
                RestoreLine::Error(error.to_string())
            }
        }
    };
    lines(restoring, percent)
}

/// Adds the patterns of a backup. Returns those that the cluster refuses, each with the reason. No message is lost by that: the
/// patterns of the cluster decide where it goes.
async fn add_patterns(context: &Context, patterns: Vec<String>) -> Result<Vec<String>, Error> {
    let mut refused = Vec::new();
    for text in patterns {
        // The verifier has checked the patterns.
        let Ok(pattern) = DevicePattern::parse(&text) else {
            continue;
        };
        if let Err(why) = context.shared.config.check_device_pattern(&pattern) {
            refused.push(why);
            continue;
        }
        match context
            .shared
            .cluster()
            .patterns()
            .add_unused(pattern)
            .await
        {
            Ok(_) => {}
            Err(AddPatternError::Conflict(why)) => refused.push(format!("`{text}`: {why}")),
            Err(AddPatternError::Unconfirmed(_)) => return Err(Error::NotServing),
        }
    }
    Ok(refused)
}

fn user_notes(own: OwnUsers) -> Vec<String> {
    let all = [
        (
            own.kept,
            "users and roles that differ from the backup, and stay as the cluster had them",
        ),
        (
            own.replaced,
            "users and roles from an earlier restore that this backup has replaced",
        ),
        (
            own.disabled,
            "users from an earlier restore that this backup lacks, and that are now disabled",
        ),
        (own.extra, "users that the backup lacks, and that stay"),
    ];
    let found = all.into_iter().filter(|(names, _)| names.count > 0);
    let sentence = |(names, what): (Names, &str)| {
        let more = if names.count > names.first.len() as u64 {
            ", and more"
        } else {
            ""
        };
        format!("{what}: {} ({}{more})", names.count, names.first.join(", "))
    };
    found.map(sentence).collect()
}

/// Logs that a restore has stopped because its caller went away.
struct HangUpGuard {
    waits: bool,
}

impl HangUpGuard {
    fn has_result(&mut self) {
        self.waits = false;
    }
}

impl Drop for HangUpGuard {
    fn drop(&mut self) {
        if self.waits {
            warn!("the caller of a restore went away: {}", Error::Unfinished);
        }
    }
}

/// Runs `restoring` as part of the response, with lines of progress before its result.
fn lines(
    restoring: impl Future<Output = RestoreLine> + Send + 'static,
    percent: impl Fn() -> u64 + Send + 'static,
) -> Response {
    let running = Some((Box::pin(restoring), percent));
    let lines = stream::unfold(running, |running| async {
        let (mut restoring, percent) = running?;
        Some(
            match tokio::time::timeout(PROGRESS_EVERY, &mut restoring).await {
                Ok(last) => (last, None),
                Err(_) => (RestoreLine::Percent(percent()), Some((restoring, percent))),
            },
        )
    });
    let lines = lines.map(|line| Ok::<_, Infallible>(format!("{}\n", json!(line))));
    let kind = [(header::CONTENT_TYPE, "application/x-ndjson")];
    (kind, Body::from_stream(lines)).into_response()
}

/// Stores and verifies the upload. It reads on after an error: a caller that is still sending would not get the reason.
async fn receive(
    context: &Context,
    asked: &RestoreQuery,
    mut body: BodyDataStream,
) -> Result<(File, Contents, RestoreNeeds), Error> {
    let (pieces, mut arrived) = mpsc::channel::<Bytes>(PIECES);
    let shared = Arc::clone(&context.shared);
    let mut needs = shared.cluster().backups().restore_needs();
    let mut verifier = shared.cluster().backups().verifier();
    if asked.without_device_topics {
        verifier.ignore_patterns();
    }
    let stored = erased::spawn_blocking(move || {
        let mut file = tempfile::tempfile_in(&shared.config.node.data_dir)?;
        while let Some(piece) = arrived.blocking_recv() {
            if shared.cluster().is_full() {
                return Err(Error::DiskFull);
            }
            verifier.push_with(&piece, |record| needs.handle(record))?;
            file.write_all(&piece)?;
        }
        Ok((file, verifier.finish()?, needs))
    });
    let forward = async move {
        while let Ok(Some(Ok(piece))) = tokio::time::timeout(SILENCE_MAX, body.next()).await {
            let _ = pieces.send(piece).await;
        }
    };
    let forwarded = context.controls.stop.run_until_cancelled(forward).await;
    forwarded.ok_or(Error::NotServing)?;
    stored.await.map_err(|_| Error::NotServing)?
}

/// Describes all limits that the backup exceeds: those of keys, and those that follow from the machines.
async fn all_exceeded(backup: &Contents, needs: RestoreNeeds, context: &Context) -> Vec<String> {
    let (config, storage) = (
        &context.shared.config,
        context.shared.cluster().backups().storage_limits(),
    );
    let mut all = exceeded(backup, config);
    all.extend(exceeded_budget(backup, context));
    all.extend(exceeded_sessions(backup, config, storage));
    all.extend(
        context
            .shared
            .cluster()
            .backups()
            .lacking_space(needs)
            .await,
    );
    all
}

/// Describes the memory for retained messages, if the backup needs more.
fn exceeded_budget(backup: &Contents, context: &Context) -> Option<String> {
    let (name, budget, needed) = context.shared.cluster().backups().lacking_budget(backup)?;
    Some(format!(
        "`limits.memory_high_water` of {name} leaves {budget} bytes for retained messages, and the backup needs {needed}"
    ))
}

/// Describes a limit on durable sessions whose key is unset, if the backup needs more.
fn exceeded_sessions(backup: &Contents, config: &Config, storage: StorageLimits) -> Option<String> {
    let session = &config.session;
    let all = [
        (
            "session.durable_max",
            session.durable_max,
            storage.all.sessions,
            backup.items.sessions,
        ),
        (
            "session.durable_max_per_user",
            session.durable_max_per_user,
            storage.user.sessions,
            backup.user_sessions_max,
        ),
    ];
    all.into_iter().find_map(|(key, set, budget, needed)| {
        (set.is_none() && budget < needed)
            .then(|| format!("`{key}` is {budget} by default, and the backup needs {needed}"))
    })
}

/// Describes each limit of this node that the backup exceeds.
fn exceeded(backup: &Contents, config: &Config) -> Vec<String> {
    let (retained, session) = (&config.retained, &config.session);
    let rules = session.queue.iter().map(Some).chain([None]);
    let queues = rules.map(|rule| session.durable_limits(rule));
    let all = [
        (
            "retained.max_messages",
            Some(retained.max_messages),
            backup.items.retained,
        ),
        (
            "retained.max_bytes",
            retained.max_bytes.map(|size| size.value()),
            backup.retained_bytes,
        ),
        (
            "retained.max_payload",
            retained.max_payload.map(|size| size.value()),
            backup.retained_payload_max,
        ),
        (
            "session.durable_max",
            session.durable_max.map(u64::from),
            backup.items.sessions,
        ),
        (
            "session.durable_max_per_user",
            session.durable_max_per_user.map(u64::from),
            backup.user_sessions_max,
        ),
        (
            "session.queue_max_messages",
            queues.clone().map(|queue| queue.messages.into()).max(),
            backup.queue_messages_max,
        ),
        (
            "session.queue_max_bytes",
            queues.map(|queue| queue.bytes.value()).max(),
            backup.queue_bytes_max,
        ),
    ];
    let exceeded = all.into_iter().filter_map(|(key, max, needed)| {
        let max = max.filter(|max| *max < needed)?;
        Some(format!("`{key}` is {max}, and the backup needs {needed}"))
    });
    exceeded.collect()
}

#[cfg(test)]
mod tests {
    use flotte_cluster::config::Usage;

    use super::*;

    #[test]
    fn more_sessions_than_the_memory_holds_exceed_the_default_limits() {
        let usage = |sessions| Usage { sessions, bytes: 0 };
        let storage = StorageLimits {
            all: usage(400),
            user: usage(300),
            node_budget: usage(400),
            node_budget_of_user: usage(300),
        };
        let said = |all, of_user| {
            let mut backup = Contents::default();
            (backup.items.sessions, backup.user_sessions_max) = (all, of_user);
            exceeded_sessions(&backup, &Config::default(), storage).unwrap_or_default()
        };
        assert_eq!(said(400, 300), "");
        assert!(said(401, 1).contains("durable_max` is 400 by default, and the backup needs 401"));
        assert!(said(400, 301).contains("durable_max_per_user` is 300 by default"));
    }
}

//! Serves the steps of a backup from a local replica of a session group.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_state::backup::message::{PIECE_BYTES, Records, split};
use flotte_cluster_state::group::{GroupMachine, Watch, records_of};
use flotte_cluster_state::meta::Retained;
use flotte_cluster_state::outbox_keys::OutboxKeys;
use flotte_cluster_state::state_time::StateTime;
use flotte_cluster_types::id::GroupId;
use flotte_proto::backup_record::Record;
use flotte_proto::backup_request::Step;
use flotte_proto::{BackupMessage, BackupRequest, BackupResponse, OutboxKey, OutboxKeysRecord};
use tokio::time::{sleep, timeout};

use crate::runtime::captures::{Capture, Held};
use crate::runtime::incarnation::read_index::read_index;
use crate::runtime::node::Node;

/// How long a replica may take to apply what its group has committed.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(10);
/// How long the outbox may take. A group's leader waits up to ten seconds for a failed node to publish its entries.
const ENQUEUED_WITHIN: Duration = Duration::from_secs(30);
/// How long connected clients get to finish their QoS 2 publishes. A packet id in the backup that its client has freed would
/// make a new message look like a duplicate after the restore.
const RELEASED_WITHIN: Duration = Duration::from_secs(1);
/// The polling interval for these conditions.
const AGAIN: Duration = Duration::from_millis(20);

/// Runs one step. The error is a sentence for the operator.
pub async fn serve_backup(node: &Node, request: BackupRequest) -> Result<BackupResponse, String> {
    let group = GroupId(request.group);
    let key = (group, request.backup);
    let capture = || node.captures.touch(key).ok_or("its copy is gone");
    match request.step() {
        Step::Watch => {
            let machine = node.machine_of(group).ok_or("it has no replica")?;
            let capture = node.captures.begin(key, machine);
            let capture = capture.ok_or("too many backups are running")?;
            let watched = watch(node, capture).await;
            watched.inspect_err(|_| node.captures.end(key))?;
        }
        Step::Sessions => {
            let capture = capture()?;
            catch_up(node, &capture.machine).await?;
            let machine = Arc::clone(&capture.machine);
            let copied = blocking(capture, copy_sessions).await?;
            until_jobs_are_back(&machine).await?;
            return Ok(copied);
        }
        Step::Shares => {
            let capture = capture()?;
            catch_up(node, &capture.machine).await?;
            let groups = node.meta.read().settings().session_groups;
            return blocking(capture, move |machine, held| {
                let (frozen, _) = machine
                    .read()
                    .capture_sessions(&unbroken(held.watch.clone())?);
                held.captured.extend(frozen.capture_dead_letters());
                copy_shares(machine, held, request.arrived, groups)
            })
            .await;
        }
        Step::Page => return blocking(capture()?, next_page).await,
        Step::Keep => drop(capture()),
        Step::End => node.captures.end(key),
    }
    Ok(BackupResponse::default())
}

/// Encodes the next records, about [`PIECE_BYTES`] of them. Blocks on payload files.
pub fn page(records: &mut Records, time: &StateTime) -> io::Result<Vec<Bytes>> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    while bytes < PIECE_BYTES
        && let Some(record) = records.next()
    {
        let record = dated(record?, time).into_bytes();
        bytes += record.len();
        page.push(record);
    }
    Ok(page)
}

/// Converts the state times of a record to dates, because the cluster that restores it has another state time.
fn dated(mut record: Record, time: &StateTime) -> Record {
    let convert = |message: &mut BackupMessage| {
        message.since_ms = time.date_ms(message.since_ms);
        message.expires_at_ms = time.date_ms(message.expires_at_ms);
    };
    match &mut record {
        Record::Retained(message) => convert(message),
        Record::Queued(queued) => queued.message.iter_mut().for_each(convert),
        Record::Session(session) => {
            session.offline_since_ms = session.offline_since_ms.map(|ms| time.date_ms(ms));
        }
        Record::Ban(ban) => {
            (ban.since_ms, ban.until_ms) = (time.date_ms(ban.since_ms), time.date_ms(ban.until_ms))
        }
        _ => {}
    }
    record
}

async fn watch(node: &Node, capture: Arc<Capture>) -> Result<(), String> {
    let machine = Arc::clone(&capture.machine);
    catch_up(node, &machine).await?;
    let begin =
        |machine: &GroupMachine, held: &mut Held| Ok(held.watch.insert(machine.watch()).clone());
    let (watch, began) = (blocking(capture, begin).await?, Instant::now());
    until_enqueued(|| machine.read().has_enqueued(&watch)).await?;
    while watch.awaits_release() && began.elapsed() < RELEASED_WITHIN {
        sleep(AGAIN).await;
    }
    Ok(())
}

/// Waits for the jobs that are on their way back now. Their shared queues must have seen them before the next step. A job that
/// waits for a report counts as sent, as it does in the window of a connection.
async fn until_jobs_are_back(machine: &GroupMachine) -> Result<(), String> {
    let last = machine.read().sessions().keys_going_back().last();
    let first = || machine.read().sessions().keys_going_back().next();
    until_enqueued(|| first().is_none_or(|key| Some(key) > last)).await
}

async fn until_enqueued(is_done: impl Fn() -> bool) -> Result<(), String> {
    let began = Instant::now();
    while !is_done() {
        if began.elapsed() > ENQUEUED_WITHIN {
            return Err("wills or QoS 2 messages have not reached their subscribers".into());
        }
        sleep(AGAIN).await;
    }
    Ok(())
}

/// Waits until the replica has applied everything that its group had committed when this was called.
async fn catch_up(node: &Node, machine: &GroupMachine) -> Result<(), String> {
    let group = node.group(machine.group());
    let group = group.filter(|_| !machine.is_retired());
    let group = group.ok_or("its replica has moved away")?;
    let caught_up = async {
        loop {
            match read_index(node.id, &node.network, &group).await {
                Some(index) => return group.wait_applied(index).await,
                None => sleep(AGAIN).await,
            }
        }
    };
    match timeout(CAUGHT_UP_WITHIN, caught_up).await {
        Ok(Ok(())) => Ok(()),
        _ => Err("the group has no leader, or this replica is far behind".into()),
    }
}

async fn blocking<T: Send + 'static>(
    capture: Arc<Capture>,
    work: impl FnOnce(&GroupMachine, &mut Held) -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let work = move || work(&capture.machine, &mut capture.held.lock());
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| error.to_string())?
}

fn copy_sessions(machine: &GroupMachine, held: &mut Held) -> Result<BackupResponse, String> {
    let state = machine.read();
    let (captured, keys) = state.capture_sessions(&unbroken(held.watch.clone())?);
    drop(state);
    held.captured = captured.capture();
    Ok(BackupResponse {
        keys,
        ..BackupResponse::default()
    })
}

fn copy_shares(
    machine: &GroupMachine,
    held: &mut Held,
    records: Vec<OutboxKeysRecord>,
    groups: u32,
) -> Result<BackupResponse, String> {
    let mut arrived = OutboxKeys::default();
    records.into_iter().for_each(|one| arrived.restore(one));
    let has_arrived = |client: &[u8], key| {
        let (group, floor) = (GroupId::of(client, groups).0, 0);
        arrived.contains(&OutboxKey { group, key, floor })
    };
    let state = machine.read();
    let watch = unbroken(held.watch.take())?;
    let shares = state.sessions().shares().capture(&watch);
    let (retained, job_came_back) = (state.retained().tree().clone(), watch.job_came_back());
    drop(state);
    held.captured.extend(shares.capture(has_arrived));
    held.retained = retained.iter().cloned().collect();
    Ok(BackupResponse {
        job_came_back,
        ..BackupResponse::default()
    })
}

/// Call it under the lock of the state.
fn unbroken(watch: Option<Watch>) -> Result<Watch, &'static str> {
    let watch = watch.filter(|watch| !watch.is_broken());
    watch.ok_or("its replica could not follow the group's changes")
}

/// The added lanes wait for a second run of pages.
fn next_page(machine: &GroupMachine, held: &mut Held) -> Result<BackupResponse, String> {
    let group = machine.group();
    let all = || {
        let mut captured = std::mem::take(&mut held.captured);
        if !std::mem::replace(&mut held.has_paged, true) {
            held.captured = Vec::from_iter(captured.extract_if(.., |one| one.is_added_lane()));
        }
        let retained = std::mem::take(&mut held.retained).into_iter();
        let queues = records_of(captured).map(move |record| Ok(placed(record?, group)));
        Box::new(retained.flat_map(retained_records).chain(queues)) as Records
    };
    let records = held.records.get_or_insert_with(all);
    let records = page(records, machine.time()).map_err(|error| error.to_string())?;
    let has_added_lanes = records.is_empty() && !held.captured.is_empty();
    if has_added_lanes {
        held.records = None;
    }
    Ok(BackupResponse {
        records,
        has_added_lanes,
        ..BackupResponse::default()
    })
}

/// Names the group in the copies of shared subscriptions. A restore needs it to find their lanes.
fn placed(mut record: Record, group: GroupId) -> Record {
    if let Record::Queued(queued) = &mut record {
        let shared = queued.copies.iter_mut().filter(|copy| copy.shared);
        shared.for_each(|copy| copy.group = group.0);
    }
    record
}

/// The record of a retained message, and the parts of a large payload.
pub fn retained_records(retained: Retained) -> Records {
    let message = retained.message();
    let head = BackupMessage {
        topic: message.topic,
        qos: message.qos,
        retain: true,
        properties: message.properties,
        publisher: message.publisher,
        expires_at_ms: message.expires_at_ms,
        since_ms: retained.time_ms(),
        ..BackupMessage::default()
    };
    let payload = message.payload;
    split(
        head,
        payload.len(),
        move |range| Ok(payload.slice(range)),
        Record::Retained,
    )
}

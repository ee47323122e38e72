//! Sends a snapshot to another member, in chunks. The receiver reports its offset, so a transfer continues after a broken
//! connection.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_net::CallError;
use flotte_cluster_process::scrub;
use flotte_cluster_types::id::GroupId;
use flotte_proto as proto;
use flotte_proto::raft_request::Request;
use flotte_proto::raft_response::Response;
use metrics::counter;
use openraft::RPCTypes;
use openraft::errors::{NetworkError, StreamingError};
use openraft::raft::SnapshotResponse;

use super::SnapshotFile;
use crate::apply::{LibrarySnapshot, blocking};
use crate::codec::{self, Malformed};
use crate::peers::{BULK_TIMEOUT, Client, malformed};
use crate::types::{Types, Vote};

/// Bytes of a snapshot in one request. Small enough for heartbeats to pass between chunks on a slow link.
const CHUNK_BYTES: usize = 256 << 10;
/// A transfer fails if the receiver makes no progress for more than this many chunks.
const CHUNK_STALLS_MAX: u32 = 8;
/// How long a transfer that has begun waits for a silent receiver. The library would start again with the newest snapshot.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The slowest installation that the sender waits for.
const INSTALLED_BYTES_PER_S_MIN: u64 = 5 << 20;
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Sends `snapshot`, and returns when the receiver has installed it. `install_timeout` is that of an empty snapshot.
pub async fn send(
    client: &Client,
    vote: &Vote,
    snapshot: LibrarySnapshot,
    install_timeout: Duration,
) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
    let (group, file) = (client.peers.group, snapshot.snapshot);
    let last = snapshot.meta.last_log_id.as_ref().map(codec::log_id_out);
    let index = last.map_or(0, |id| id.index);
    let size = file.size + file.chunks.bytes();
    let hold = client.peers.holds.begin(client.target, index, size);
    let sent = counter!("flotte_raft_snapshot_sent_bytes_total", "group" => group.to_string());
    let (mut offset, mut stalls, mut reported) = (0, 0, Instant::now());
    loop {
        let data = read_chunk(group, &file, offset).await?;
        let bytes = data.len() as u64;
        let limit = if offset + bytes < file.size {
            BULK_TIMEOUT
        } else {
            install_timeout + Duration::from_secs(file.size / INSTALLED_BYTES_PER_S_MIN)
        };
        let chunk = proto::SnapshotChunk {
            vote: Some(codec::vote_out(vote)),
            last,
            size: file.size,
            offset,
            data,
        };
        let received = match send_chunk(client, chunk, limit).await {
            Ok(Response::Snapshot(received)) => received,
            Ok(_) => return Err(malformed(Malformed("not an answer to a snapshot")).into()),
            Err(error) => {
                // The receiver checks the whole file at its last chunk.
                if offset + bytes == file.size && !is_silence(&error) {
                    check(group, &file).await;
                }
                return Err(client.error(error, RPCTypes::InstallSnapshot, limit).into());
            }
        };
        sent.increment(bytes);
        let theirs = codec::vote_in(received.vote).map_err(malformed)?;
        let is_fetching = received.lacking_bytes > 0;
        let arrived = if is_fetching || received.offset >= file.size {
            size.saturating_sub(received.lacking_bytes)
        } else {
            received.offset
        };
        hold.advance(arrived);
        if received.offset >= file.size || theirs > *vote {
            hold.finish();
            return Ok(SnapshotResponse::new(theirs));
        }
        stalls += u32::from(received.offset <= offset && !is_fetching);
        if stalls > CHUNK_STALLS_MAX || client.peers.snapshots.is_in_the_way(&file) {
            let error = NetworkError::from_string("the receiver makes too little progress");
            return Err(StreamingError::Network(error));
        }
        offset = received.offset;
        if reported.elapsed() >= REPORT_EVERY {
            reported = Instant::now();
            let percent = arrived * 100 / size;
            tracing::info!(%group, to = %client.target, percent, size, "sending a snapshot");
        }
    }
}

/// Fails with a network error, so that the library tries again with the next snapshot. A storage error would end the node.
async fn read_chunk(
    group: GroupId,
    file: &SnapshotFile,
    offset: u64,
) -> Result<Bytes, StreamingError<Types>> {
    if !file.is_damaged() {
        let source = file.clone();
        match blocking(move || source.piece(offset, CHUNK_BYTES)).await {
            Ok(data) => return Ok(data),
            Err(_) => check(group, file).await,
        }
    }
    tokio::time::sleep(RETRY_AFTER).await;
    Err(StreamingError::Network(NetworkError::from_string(
        "the snapshot cannot be read",
    )))
}

async fn check(group: GroupId, file: &SnapshotFile) {
    let file = file.clone();
    if blocking(move || Ok(file.find_damage()))
        .await
        .unwrap_or(false)
    {
        scrub::report(&format_args!("the snapshot of group {group} is corrupt"));
    }
}

fn is_silence(error: &CallError) -> bool {
    matches!(error, CallError::Timeout | CallError::Unreachable)
}

/// Repeats a chunk while the receiver is silent. The first chunk is not repeated, because nothing is lost by a new start.
async fn send_chunk(
    client: &Client,
    chunk: proto::SnapshotChunk,
    limit: Duration,
) -> Result<Response, CallError> {
    let mut silent_since = None;
    loop {
        let answer = client.call(Request::Snapshot(chunk.clone()), limit).await;
        let is_silent = answer.as_ref().is_err_and(is_silence);
        if !is_silent
            || chunk.offset == 0
            || silent_since.get_or_insert_with(Instant::now).elapsed() >= SILENCE_MAX
        {
            return answer;
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

//! Consensus requests of the other members, for one group.

use std::future::Future;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_journal::Journal;
use flotte_cluster_net::Network;
use flotte_cluster_process::task::spawn;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto as proto;
use flotte_proto::raft_request::Request;
use flotte_proto::raft_response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use tokio::sync::Mutex;
use tokio::task::coop::unconstrained;

use super::apply::{Raft, blocking, library_snapshot};
use super::codec::{self, Malformed};
use super::host::Host;
use super::log::LogStore;
use super::rounds::Rounds;
use super::snapshot::{GroupSnapshots, Staged, Stored};
use super::snapshot_writers::passes_sync;
use super::term_reuse::{has_other_entry, has_other_leader};
use super::types::{LogId, Types, Vote};

/// A larger snapshot is rejected before any data is written.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 40;

/// Delay before a "disk full" response, so that the leader does not retry at once.
const DISK_FULL_PAUSE: Duration = Duration::from_millis(300);
/// Disk space that must stay free in addition to a received snapshot.
const SPARE_BYTES: u64 = 4 << 20;

/// A leader that has been in contact within this time counts as working.
const WORKS_WITHIN: Duration = Duration::from_secs(1);
const FORKED: &str = "this node has committed another history";

/// The callee's side of a group.
pub struct Inbound {
    /// The append requests that this replica has accepted.
    pub heard: Rounds,
    journal: Journal,
    log: LogStore,
    network: Network,
    group: GroupId,
    raft: Raft,
    snapshots: Arc<GroupSnapshots>,
    /// The last entry that this replica had when its log was removed.
    seen: Option<LogId>,
    /// The snapshot being received. A newer transfer replaces an older one.
    transfer: Mutex<Option<Transfer>>,
    /// The sender's vote and the last entry of the newest installed snapshot. It changes under the lock of `transfer`.
    installed: parking_lot::Mutex<Option<(Vote, Option<LogId>)>>,
}

/// A partly received snapshot.
struct Transfer {
    from: NodeId,
    last: Option<LogId>,
    size: u64,
    /// Bytes that are in the file.
    offset: u64,
    file: Received,
}

enum Received {
    Partial(Staged),
    /// The file is verified, and waits for the chunks that it lists.
    Whole(Box<Stored>),
}

impl Inbound {
    pub fn new(
        host: &Host,
        group: GroupId,
        raft: Raft,
        snapshots: Arc<GroupSnapshots>,
        seen: Option<LogId>,
    ) -> Self {
        Self {
            heard: Rounds::default(),
            seen,
            journal: host.journal.clone(),
            log: LogStore::new(group, host.journal.clone()),
            network: host.network.clone(),
            group,
            raft,
            snapshots,
            transfer: Mutex::new(None),
            installed: parking_lot::Mutex::new(None),
        }
    }

    /// Answers a request. An append request already has its position in the group's queue when this method returns.
    pub fn handle(
        self: &Arc<Self>,
        from: NodeId,
        request: proto::RaftRequest,
    ) -> BoxFuture<'static, proto::RaftResponse> {
        let this = Arc::clone(self);
        let group = self.group.0;
        let answering: BoxFuture<'static, Result<Response, String>> = match request.request {
            _ if self.network.isolation().is_some() => {
                futures::future::ready(Err(FORKED.to_owned())).boxed()
            }
            Some(Request::Append(request)) => started(async move { this.append(request).await }),
            Some(Request::Vote(request)) => async move { this.vote(request).await }.boxed(),
            Some(Request::PreVote(request)) => async move { this.pre_vote(request).await }.boxed(),
            Some(Request::Snapshot(chunk)) => {
                // The task outlives a broken connection, so that the transfer keeps what it has.
                let stored = spawn(async move { this.chunk(from, chunk).await });
                async move { stored.await.map_err(text)? }.boxed()
            }
            Some(Request::Transfer(request)) => {
                async move { this.take_over(request).await }.boxed()
            }
            Some(Request::Chunk(request)) => {
                let served = blocking(move || this.snapshots.serve_chunk(&request));
                async { served.await.map(Response::Chunk).map_err(text) }.boxed()
            }
            None => futures::future::ready(Err("an unknown consensus request".to_owned())).boxed(),
        };
        async move {
            let response = answering.await.unwrap_or_else(Response::Failed);
            proto::RaftResponse {
                group,
                response: Some(response),
            }
        }
        .boxed()
    }

    async fn append(&self, request: proto::AppendRequest) -> Result<Response, String> {
        let entry_crc = request.entry_crc;
        let request = codec::append_in(request).map_err(text)?;
        if self.lacks_commit(&request)
            || has_other_leader(&self.log, request.vote)
            || has_other_entry(&self.log, &request, entry_crc)
        {
            return Err(self.refuse_fork(request.vote));
        }
        let bytes = request.entries.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(command) => command.data.len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        });
        if !request.entries.is_empty() && !self.journal.has_capacity(bytes.sum()) {
            tokio::time::sleep(DISK_FULL_PAUSE).await;
            return Err("no space for entries on the disk of this node".to_owned());
        }
        let began = tokio::time::Instant::now();
        let result = self.raft.append_entries(request).await.map_err(text)?;
        if result.is_ok() {
            self.heard.note(began);
        }
        Ok(Response::Append(codec::appended_out(result)))
    }

    /// Tells whether the sender's log lacks an entry that this replica knows as committed.
    fn lacks_commit(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let history = self.snapshots.history.lock();
        if request.leader_commit.is_some_and(|id| history.excludes(id)) {
            return true;
        }
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let differs = entries
            .chain(request.prev_log_id)
            .any(|id| history.excludes(id));
        // A deposed leader may still send entries that were never committed. The vote in the library's metrics can be old.
        let is_current = || {
            let stored = self.log.stored_vote();
            matches!(stored, Ok(Some((ours, _))) if ours.leader_id.term <= request.vote.leader_id.term)
        };
        differs && is_current()
    }

    /// Cuts this node off, so that no group overwrites its data. A replica that works with another leader stays: that leader's
    /// requests make the sender cut itself off. Returns the answer for the sender.
    fn refuse_fork(&self, theirs: Vote) -> String {
        let follows = matches!(self.log.stored_vote(), Ok(Some((ours, _))) if ours == theirs);
        let (group, metrics) = (self.group, self.raft.metrics());
        let ours = metrics.borrow_watched();
        let leads = ours
            .last_quorum_acked
            .as_ref()
            .is_some_and(|at| openraft::Instant::elapsed(&**at) < WORKS_WITHIN);
        if follows || !(leads || self.heard.began_within(WORKS_WITHIN)) {
            self.network.isolate(format!(
                "it holds committed entries of group {group} that the leader lacks"
            ));
        }
        FORKED.to_owned()
    }

    /// Decodes a vote request. Rejects a candidate whose log is behind the log that was removed from this replica.
    fn asked(&self, request: proto::VoteRequest) -> Result<VoteRequest<Types>, String> {
        let ours = self.raft.metrics().borrow_watched().vote;
        let request = codec::ask_vote_in(request, ours).map_err(text)?;
        match request.last_log_id < self.seen {
            true => Err("the candidate's log is behind this replica's previous log".to_owned()),
            false => Ok(request),
        }
    }

    async fn vote(&self, request: proto::VoteRequest) -> Result<Response, String> {
        let request = self.asked(request)?;
        let voted = self.raft.vote(request).await.map_err(text)?;
        Ok(Response::Vote(codec::voted_out(&voted)))
    }

    async fn pre_vote(&self, request: proto::VoteRequest) -> Result<Response, String> {
        let request = self.asked(request)?;
        let voted = self.raft.pre_vote(request).await.map_err(text)?;
        Ok(Response::Vote(codec::voted_out(&voted)))
    }

    async fn take_over(&self, request: proto::TransferRequest) -> Result<Response, String> {
        let request = codec::transfer_in(request).map_err(text)?;
        // The leader gives up its lease. If its successor fails, an election is due soon.
        self.heard.forget();
        let outcome = self.raft.handle_transfer_leader(request).await;
        let rejected = match outcome.map_err(text)? {
            Ok(()) => String::new(),
            Err(rejected) => rejected.to_string(),
        };
        Ok(Response::Transfer(proto::TransferResponse { rejected }))
    }

    /// Stores a chunk of a snapshot. Installs the snapshot after the last chunk.
    async fn chunk(&self, from: NodeId, chunk: proto::SnapshotChunk) -> Result<Response, String> {
        let vote = codec::vote_in(chunk.vote).map_err(text)?;
        if has_other_leader(&self.log, vote) {
            return Err(self.refuse_fork(vote));
        }
        // A repeated chunk waits here for the installation that its first copy began.
        let mut slot = self.transfer.lock().await;
        let ours = self.raft.metrics().borrow_watched().vote;
        if ours > vote {
            return Ok(received(&ours, 0));
        }
        let last = chunk.last.map(codec::log_id_in);
        let (size, data) = (chunk.size, chunk.data);
        if size > SNAPSHOT_BYTES_MAX || data.is_empty() {
            return Err(text(Malformed("an impossible snapshot")));
        }
        if *self.installed.lock() == Some((vote, last)) {
            return Ok(received(&vote, size));
        }
        let same = |t: &Transfer| t.from == from && t.last == last && t.size == size;
        // Drop a different transfer first, to free its disk space.
        let mut transfer = match slot.take().filter(same) {
            Some(transfer) => transfer,
            None => self.begin(from, last, size).await?,
        };
        self.snapshots.chunks().renew_grace(self.group);
        let is_last = chunk.offset.saturating_add(data.len() as u64) == size;
        // Otherwise the data is a duplicate or from another attempt. The answer tells the sender where to continue.
        if chunk.offset == transfer.offset {
            transfer = self.append_to(transfer, data, vote).await?;
        }
        // Only the installation confirms the last byte.
        let offset = transfer.offset.min(size.saturating_sub(1));
        let mut stored = match &slot.insert(transfer).file {
            Received::Whole(stored) if is_last => (**stored).clone(),
            _ => return Ok(received(&ours, offset)),
        };
        let chunks = &mut stored.file.chunks;
        chunks.files = self.snapshots.chunks().files(&chunks.ids);
        let fetched = self
            .snapshots
            .fetch_listed(&self.network, from, &chunks.files)
            .await;
        self.snapshots.chunks().renew_grace(self.group);
        if fetched.is_err() {
            tokio::time::sleep(DISK_FULL_PAUSE).await;
        }
        if let lacking_bytes @ 1.. = fetched.map_err(text)? {
            let vote = Some(codec::vote_out(&ours));
            return Ok(Response::Snapshot(proto::SnapshotResponse {
                vote,
                offset,
                lacking_bytes,
            }));
        }
        *slot = None;
        let installed = self
            .raft
            .install_full_snapshot(vote, library_snapshot(stored))
            .await;
        let ours = installed.map_err(text)?.vote;
        *self.installed.lock() = (ours == vote).then_some((vote, last));
        Ok(received(&ours, size))
    }

    async fn begin(
        &self,
        from: NodeId,
        last: Option<LogId>,
        size: u64,
    ) -> Result<Transfer, String> {
        // Leave some space, because the node needs to make small writes all the time.
        if !self
            .snapshots
            .has_capacity(size.saturating_add(SPARE_BYTES))
        {
            tokio::time::sleep(DISK_FULL_PAUSE).await;
            return Err("no space for a snapshot on the disk of this node".to_owned());
        }
        tracing::info!(group = %self.group, size, "receiving a snapshot");
        let snapshots = Arc::clone(&self.snapshots);
        let staged = blocking(move || Ok(snapshots.stage()?))
            .await
            .map_err(text)?;
        Ok(Transfer {
            from,
            last,
            size,
            offset: 0,
            file: Received::Partial(staged),
        })
    }

    /// Adds the next data to the file, and verifies the file at its end.
    async fn append_to(
        &self,
        transfer: Transfer,
        data: Bytes,
        vote: Vote,
    ) -> Result<Transfer, String> {
        let (at, size) = (transfer.offset, transfer.size);
        let offset = at.saturating_add(data.len() as u64);
        let (Received::Partial(staged), true) = (transfer.file, offset <= size) else {
            return Err(text(Malformed("snapshot exceeds its declared size")));
        };
        let snapshots = Arc::clone(&self.snapshots);
        let write = move || {
            staged.file.write_all_at(&data, at)?;
            if offset == size {
                return Ok(Received::Whole(Box::new(snapshots.check(staged)?)));
            }
            if passes_sync(at, offset) {
                staged.file.sync_data()?;
            }
            Ok(Received::Partial(staged))
        };
        let file = blocking(write).await.map_err(text)?;
        if let Received::Whole(stored) = &file
            && self
                .snapshots
                .history
                .lock()
                .contradicts(&stored.file.history)
        {
            return Err(self.refuse_fork(vote));
        }
        Ok(Transfer {
            offset,
            file,
            ..transfer
        })
    }
}

fn received(vote: &Vote, offset: u64) -> Response {
    Response::Snapshot(proto::SnapshotResponse {
        vote: Some(codec::vote_out(vote)),
        offset,
        lacking_bytes: 0,
    })
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Polls a future once, so that its first step runs in call order, however it is polled later. The future is exempt from tokio's
/// cooperative budget, which could postpone that first step.
fn started<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> BoxFuture<'static, T> {
    let mut future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(unconstrained(future));
    let mut context = Context::from_waker(Waker::noop());
    match future.as_mut().poll(&mut context) {
        Poll::Ready(output) => futures::future::ready(output).boxed(),
        Poll::Pending => future,
    }
}

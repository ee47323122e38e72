//! Copies chunks between replicas. The replica that lacks a chunk asks for it: for a received snapshot, or after damage.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_chunks::{ChunkFile, ChunkId, ChunkStore, Content};
use flotte_cluster_net::Network;
use flotte_cluster_types::id::NodeId;
use flotte_proto::chunk_response::State;
use flotte_proto::envelope::Body;
use flotte_proto::raft_request::Request;
use flotte_proto::raft_response::Response;
use flotte_proto::{ChunkRequest, ChunkResponse, RaftRequest};
use futures::future::OptionFuture;
use futures::{StreamExt, stream};
use metrics::counter;

use super::{GroupSnapshots, SnapshotFile, Stored};
use crate::apply::blocking;
use crate::peers::response;

/// The most requests that a node has in flight.
pub(super) const FETCHES_MAX: usize = 2;
const PIECE_BYTES: usize = 256 << 10;
const ANSWER_MAX: Duration = Duration::from_secs(4);
/// The disk space that a transfer leaves free.
const SPARE_BYTES: u64 = 32 << 20;
/// The sender of a snapshot gets a report of the progress after this time.
const ROUND: Duration = Duration::from_secs(1);

/// The outcome of a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repair {
    Done,
    /// The file is damaged at all other voters, or there is none.
    DamagedEverywhere,
    /// All voters have answered, and some have deleted the file, or have not made it yet.
    Unknown,
    Unanswered,
}

impl GroupSnapshots {
    pub fn chunks(&self) -> &ChunkStore {
        &self.dir.chunks
    }

    /// Answers another replica. Blocks.
    pub fn serve_chunk(&self, request: &ChunkRequest) -> io::Result<ChunkResponse> {
        let id = ChunkId::decode(&request.id).find(|id| id.group == self.group);
        let file = id.and_then(|id| self.chunks().find(id));
        let mut answer = ChunkResponse::default();
        let state = match file.map_or(Ok(Content::Absent), |file| file.try_read())? {
            Content::Absent => State::Unknown,
            Content::Damaged => State::Damaged,
            Content::Lost => State::Lost,
            Content::Whole(data) => {
                answer.data = data.slice(data.len().min(request.offset as usize)..);
                answer.data.truncate(PIECE_BYTES);
                counter!("flotte_raft_snapshot_sent_bytes_total", "group" => self.group.to_string()).increment(answer.data.len() as u64);
                State::Whole
            }
        };
        answer.set_state(state);
        Ok(answer)
    }

    /// Replaces a damaged file by the copy of one of `voters`.
    pub async fn repair_chunk(
        &self,
        network: &Network,
        voters: &[NodeId],
        file: &ChunkFile,
    ) -> Repair {
        let mut outcome = Repair::DamagedEverywhere;
        for voter in voters {
            match self.fetch(network, *voter, file).await {
                Ok(State::Whole) => return Repair::Done,
                Ok(State::Unknown) if outcome != Repair::Unanswered => outcome = Repair::Unknown,
                Ok(_) => {}
                Err(_) => outcome = Repair::Unanswered,
            }
        }
        outcome
    }

    /// Fetches some of the files that a received snapshot lists. Returns the bytes that were missing before. At 0, all are durable.
    pub async fn fetch_listed(
        &self,
        network: &Network,
        from: NodeId,
        files: &Arc<[ChunkFile]>,
    ) -> io::Result<u64> {
        let (store, all) = (self.chunks().clone(), Arc::clone(files));
        let missing = blocking(move || {
            let (present, missing): (Vec<_>, Vec<_>) = all
                .iter()
                .cloned()
                .partition(|file| file.is_present().unwrap_or(false));
            store.sync(&present).map(|()| missing)
        })
        .await?;
        let bytes = missing.iter().map(|file| file.id().disk_bytes()).sum();
        if !self.promise(bytes) {
            // What earlier transfers have left may be in the way.
            let (store, group) = (self.chunks().clone(), self.group);
            blocking(move || {
                store.end_grace(group);
                store.collect();
                store.renew_grace(group);
                Ok(())
            })
            .await?;
            return Err(io::Error::other(
                "no space for the queues of a snapshot on the disk of this node",
            ));
        }
        let began = Instant::now();
        let due = missing
            .into_iter()
            .take_while(move |_| began.elapsed() < ROUND);
        let fetch = |file: ChunkFile| async move { (self.fetch(network, from, &file).await, file) };
        let mut fetches = stream::iter(due)
            .map(fetch)
            .buffer_unordered(2 * FETCHES_MAX)
            .boxed();
        while let Some((state, file)) = fetches.next().await {
            match state? {
                State::Whole => {}
                State::Lost => file.set_lost(),
                State::Unknown | State::Damaged => {
                    return Err(io::Error::other(format!("the sender lacks {}", file.id())));
                }
            }
        }
        Ok(bytes)
    }

    /// Call it when a received snapshot is installed.
    pub fn end_transfer(&self) {
        self.chunks().end_grace(self.group);
    }

    /// Tells whether sending `file` keeps read chunks on a disk that needs their space.
    pub fn is_in_the_way(&self, file: &SnapshotFile) -> bool {
        let is_replaced = |current: &Stored| !Arc::ptr_eq(&current.file.shared, &file.shared);
        !file.chunks.ids.is_empty()
            && self
                .current
                .try_lock()
                .is_some_and(|current| current.as_ref().is_some_and(is_replaced))
            && !self.has_capacity(SPARE_BYTES)
    }

    /// Reserves space for this group's transfer. Otherwise several groups could each get a part, and none would finish.
    fn promise(&self, bytes: u64) -> bool {
        let mut all = self.dir.promised.lock();
        all.retain(|group, (_, at)| *group != self.group && at.elapsed() < 3 * ANSWER_MAX);
        let others: u64 = all.values().map(|(bytes, _)| bytes).sum();
        let fits = bytes == 0 || self.has_capacity(others + bytes + SPARE_BYTES);
        all.extend(fits.then(|| (self.group, (bytes, Instant::now()))));
        fits
    }

    /// Asks one node for a file, and writes it.
    async fn fetch(&self, network: &Network, from: NodeId, file: &ChunkFile) -> io::Result<State> {
        let (id, mut data) = (file.id(), Vec::new());
        while data.len() < id.bytes as usize {
            let request = ChunkRequest {
                id: ChunkId::encode(&[id]),
                offset: data.len() as u32,
            };
            let request = RaftRequest {
                group: self.group.0,
                request: Some(Request::Chunk(request)),
            };
            // A repair does not wait for the transfers.
            let _turn = OptionFuture::from(
                file.needed_for()
                    .is_none()
                    .then(|| self.dir.fetches.acquire()),
            )
            .await;
            let answer = network
                .fetch(from, Body::RaftRequest(request), ANSWER_MAX)
                .await;
            match answer.and_then(response).map_err(io::Error::other)? {
                Response::Chunk(piece) if piece.state() != State::Whole => return Ok(piece.state()),
                Response::Chunk(piece) if !piece.data.is_empty() => {
                    data.extend_from_slice(&piece.data)
                }
                _ => return Err(io::Error::other("not an answer to a request for a chunk")),
            }
        }
        let file = file.clone();
        blocking(move || {
            if !file.fill(data.into()) {
                return Err(io::Error::other(format!("{id} was damaged on its way")));
            }
            file.flush().map(|()| State::Whole)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::{Path, PathBuf};

    use flotte_cluster_types::id::GroupId;
    use flotte_cluster_types::machine::FrozenState;

    use super::*;
    use crate::types::SnapshotMeta;
    use crate::{SnapshotStore, codec};

    const GROUP: GroupId = GroupId(1);
    type Image = BTreeMap<PathBuf, Vec<u8>>;

    struct Queue(Vec<ChunkFile>);

    impl FrozenState for Queue {
        fn write(self: Box<Self>, _: &mut dyn io::Write) -> io::Result<()> {
            Ok(())
        }

        fn chunks(&self) -> Vec<ChunkId> {
            self.0.iter().map(ChunkFile::id).collect()
        }
    }

    /// Starts from `dir`, and applies the entries up to `last`. Each makes a chunk and reads an older one, and each third is followed by a
    /// snapshot. `step` runs after each operation.
    fn run(dir: &Path, last: u64, mut step: impl FnMut()) {
        let store = SnapshotStore::open(dir).unwrap();
        let (chunks, snapshots) = (store.chunks(), store.group(GROUP).unwrap());
        chunks.end_grace(GROUP);
        let (mut queue, applied) = snapshots.current().map_or_else(Default::default, |one| {
            (
                one.file.chunks.files.to_vec(),
                super::super::index_of(&one.meta),
            )
        });
        for index in applied + 1..=last {
            queue.push(chunks.create(GROUP, index, 0, format!("chunk {index}").into()));
            queue.last().unwrap().flush().unwrap();
            step();
            if index > 2 {
                assert_eq!(
                    queue.remove(0).load().unwrap().unwrap(),
                    format!("chunk {}", index - 2)
                );
            }
            if index % 3 == 0 {
                let meta = SnapshotMeta {
                    last_log_id: Some(codec::log_id(1, index)),
                    ..SnapshotMeta::default()
                };
                snapshots
                    .write(&meta, Box::new(Queue(queue.clone())), 0)
                    .unwrap();
                step();
            }
            chunks.collect();
            step();
        }
    }

    fn image(dir: &Path) -> Image {
        let entries = [dir.to_owned(), dir.join("chunks")]
            .into_iter()
            .flat_map(fs::read_dir)
            .flatten()
            .flatten();
        entries
            .filter_map(|entry| {
                Some((
                    entry.path().strip_prefix(dir).ok()?.to_owned(),
                    fs::read(entry.path()).ok()?,
                ))
            })
            .collect()
    }

    #[test]
    fn a_crash_in_or_after_any_operation_leaves_what_the_replay_needs_and_no_garbage() {
        let (dir, mut images) = (tempfile::tempdir().unwrap(), vec![Image::new()]);
        run(dir.path(), 9, || images.push(image(dir.path())));
        for pair in images.windows(2) {
            // In the middle, nothing is deleted yet, and a new chunk is incomplete.
            let mut middle = pair[0].clone();
            for (path, data) in &pair[1] {
                middle.entry(path.clone()).or_insert(
                    data[..data.len() - usize::from(path.starts_with("chunks"))].to_vec(),
                );
            }
            for crashed in [&middle, &pair[1]] {
                let copy = tempfile::tempdir().unwrap();
                fs::create_dir(copy.path().join("chunks")).unwrap();
                crashed
                    .iter()
                    .for_each(|(path, data)| fs::write(copy.path().join(path), data).unwrap());
                run(copy.path(), 12, || ());
                assert_eq!(image(copy.path()).len(), 3, "one snapshot and two chunks");
            }
        }
    }
}

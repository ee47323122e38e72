//! Writes a backup. It copies the groups in three rounds, and then streams the copies as fast as the reader takes them.
//!
//! 1. One replica of each session group starts a watch, and waits until its outbox has enqueued what it holds.
//! 2. Each copies its sessions, and reports which moves from shared subscriptions they hold.
//! 3. Each copies its shared subscriptions, with the messages that those moves do not cover, its dead letters and its retained messages.
//!    Then those of the meta group are copied, and the users, sinks and bans.
//!
//! If a session gives a job back to its shared queue meanwhile, both copies may hold it. That is rare, so the rounds begin again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_backup::{Encoder, Error};
use flotte_cluster_process::task::spawn;
use flotte_cluster_state::backup::message::Records;
use flotte_cluster_state::group::MOVES;
use flotte_cluster_state::meta::{MetaState, Retained};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_users::Users;
use flotte_proto::backup_record::Record;
use flotte_proto::backup_request::Step;
use flotte_proto::envelope::Body;
use flotte_proto::{BackupHead, BackupRequest, BackupResponse, OutboxKeysRecord};
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::bans;
use super::replica::{page, retained_records, serve_backup};
use crate::runtime::captures::IDLE_MAX;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

/// The timeout of one step. It is longer than a replica waits.
const STEP_WITHIN: Duration = Duration::from_secs(50);
/// The timeout of a step whose result does not matter.
const ONE_WAY_WITHIN: Duration = Duration::from_secs(2);
/// How often the rounds may begin.
const ATTEMPTS_MAX: u32 = 10;
/// Pieces of the file that wait for the reader.
const PIECES: usize = 2;

/// Copies the cluster's data. Returns the pieces of the file; an error is the last item. Dropping the receiver ends the backup.
pub async fn write_backup(
    node: &Arc<Node>,
    incarnation: &Arc<Incarnation>,
) -> Result<mpsc::Receiver<Result<Bytes, Error>>, Error> {
    let head = BackupHead {
        id: rand::random::<u64>().max(1),
        cluster_id: node.identity.cluster_id(),
        time_ms: node.meta.time().date_ms(node.meta.time().now_ms()),
        device_topics: Vec::new(),
    };
    let id = format!("{:016x}", head.id);
    let writer = Writer {
        node: Arc::clone(node),
        incarnation: Arc::clone(incarnation),
        head,
        sources: Mutex::default(),
    };
    let (users, others, retained) = writer.keeping(writer.capture()).await?;
    let (out, pieces) = mpsc::channel(PIECES);
    spawn(async move {
        let mut encoder = if super::users::need_level_11(&users).await {
            Encoder::of_level_11()
        } else {
            Encoder::new(users.role_count() + users.user_count() + others.len())
        };
        let retained = retained.into_iter().flat_map(retained_records);
        let of_meta = Box::new(
            super::users::records(users)
                .chain(others)
                .map(Ok)
                .chain(retained),
        );
        let written = writer.keeping(writer.write(of_meta, &mut encoder, &out));
        let written = tokio::select! {
            biased;
            () = out.closed() => return warn!(id, "the reader of a backup went away"),
            written = written => written,
        };
        drop(writer);
        let last = match &written {
            Ok(()) => Record::End(true),
            Err(error) => Record::Failed(error.to_string()),
        };
        encoder.push(&last.into_bytes());
        let _ = out.send(Ok(encoder.take())).await;
        match written {
            Ok(()) => info!(id, "wrote a backup"),
            Err(error) => {
                warn!(id, %error, "a backup failed");
                let _ = out.send(Err(error)).await;
            }
        }
    });
    Ok(pieces)
}

struct Writer {
    node: Arc<Node>,
    incarnation: Arc<Incarnation>,
    head: BackupHead,
    /// The node whose replica is read, for each group that is not written yet.
    sources: Mutex<BTreeMap<GroupId, NodeId>>,
}

impl Writer {
    /// Runs `work`, and meanwhile tells the sources to keep their copies.
    async fn keeping<T>(&self, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let keep = async {
            loop {
                tokio::time::sleep(IDLE_MAX / 4).await;
                self.notify_all(Step::Keep).await;
            }
        };
        tokio::select! {
            result = work => result,
            never = keep => never,
            () = self.incarnation.tasks.end.cancelled() => Err(Error::NotServing),
        }
    }

    /// Runs the three rounds. Returns a group if they must be repeated for it.
    async fn copy_groups(&self) -> Result<Option<GroupId>, Error> {
        let groups = || self.incarnation.groups();
        try_join_all(groups().map(|group| self.watch(group))).await?;
        let sessions = groups().map(|group| self.ask(group, Step::Sessions, Vec::new()));
        let keys = try_join_all(sessions).await?;
        let shares = groups().map(|from| {
            let arrived = groups().zip(&keys).filter_map(|(to, answer)| {
                let keys = answer.keys.iter().find(|one| one.group == from.0 | MOVES)?;
                let group = to.0;
                Some(OutboxKeysRecord {
                    group,
                    ..keys.clone()
                })
            });
            self.ask(from, Step::Shares, arrived.collect())
        });
        let mut answers = groups().zip(try_join_all(shares).await?);
        Ok(answers.find_map(|(group, answer)| answer.job_came_back.then_some(group)))
    }

    /// Returns a group and the reason if the rounds must be repeated.
    async fn try_groups(&self) -> Result<Option<(GroupId, String)>, Error> {
        const RETURNS: &str = "consumers keep giving QoS 2 jobs back to its shared queues";
        match self.copy_groups().await {
            Err(Error::Group { group, why }) if self.has_source_left(group) => {
                Ok(Some((group, why)))
            }
            copied => Ok(copied?.map(|group| (group, RETURNS.to_owned()))),
        }
    }

    /// Tells whether the replica that is read for a group has moved to another node, or is about to.
    fn has_source_left(&self, group: GroupId) -> bool {
        let source = self.sources.lock().get(&group).copied();
        let meta = self.node.meta.read();
        let assigned = meta.placement().get(&group).zip(source);
        assigned.is_some_and(|(assigned, source)| !assigned.members.contains(&source))
    }

    /// Copies all groups. Returns the users, the sinks and bans, and the retained messages.
    async fn capture(&self) -> Result<(Users, Vec<Record>, Vec<Retained>), Error> {
        self.check_no_restore().await?;
        let moved_index = moved_index_of(&self.node.meta.read())?;
        let mut attempts = 1..ATTEMPTS_MAX;
        while let Some((group, why)) = self.try_groups().await? {
            attempts.next().ok_or(Error::Group { group, why })?;
            self.notify_all(Step::End).await;
        }
        self.check_no_restore().await?;
        let node = Arc::clone(&self.node);
        let copy = move || {
            let retained = {
                let meta = node.meta.read();
                if moved_index_of(&meta)? != moved_index {
                    return Err(Error::Moving);
                }
                meta.retained().tree().clone()
            };
            let users = node.meta.read().users().clone();
            let sinks = Vec::from_iter(
                node.meta
                    .read()
                    .sinks()
                    .iter()
                    .map(|sink| Record::Sink(sink.record.clone())),
            );
            Ok((
                users,
                [sinks, bans::records(&node)].concat(),
                retained.iter().cloned().collect(),
            ))
        };
        spawn_blocking(copy).await.map_err(|_| Error::NotServing)?
    }

    /// Also brings the local replica of the meta group up to date.
    async fn check_no_restore(&self) -> Result<(), Error> {
        let index = self.incarnation.reads.read_index();
        let index = tokio::time::timeout(self.node.config.barrier_max(), index).await;
        let index = index.ok().and_then(Result::ok).ok_or(Error::NotServing)?;
        self.node.meta_applied(index).await;
        match self.node.meta.read().is_restoring() {
            true => Err(Error::Unfinished),
            false => Ok(()),
        }
    }

    /// Finds a replica that can serve the group. The local one is tried first.
    async fn watch(&self, group: GroupId) -> Result<(), Error> {
        let mut nodes = {
            let meta = self.node.meta.read();
            let assigned = meta.placement().get(&group);
            let named = assigned.iter().flat_map(|assigned| assigned.named());
            let is_up = |id: &NodeId| meta.members().get(id).is_some_and(|one| one.up);
            named.filter(is_up).collect::<Vec<_>>()
        };
        nodes.sort_by_key(|id| *id != self.node.id);
        let why = "no node with a replica is up".to_owned();
        let mut result = Err(Error::Group { group, why });
        for id in nodes {
            self.sources.lock().insert(group, id);
            result = self.ask(group, Step::Watch, Vec::new()).await.map(drop);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Sends all records except the last.
    async fn write(
        &self,
        mut of_meta: Records,
        encoder: &mut Encoder,
        out: &mpsc::Sender<Result<Bytes, Error>>,
    ) -> Result<(), Error> {
        let mut send = |records: &[Bytes]| {
            records.iter().for_each(|record| encoder.push(record));
            let sent = out.send(Ok(encoder.take()));
            async { sent.await.map_err(|_| Error::NotServing) }
        };
        let devices = Arc::clone(self.node.meta.read().device_patterns().declared());
        let head = BackupHead {
            device_topics: devices
                .topics()
                .patterns()
                .iter()
                .map(ToString::to_string)
                .collect(),
            ..self.head
        };
        send(&[Record::Head(head).into_bytes()]).await?;
        loop {
            let time = Arc::clone(self.node.meta.time());
            let next = spawn_blocking(move || (page(&mut of_meta, &time), of_meta)).await;
            let (records, rest) = next.map_err(|_| Error::NotServing)?;
            of_meta = rest;
            match records? {
                records if records.is_empty() => break,
                records => send(&records).await?,
            }
        }
        let mut groups = VecDeque::from_iter(self.incarnation.groups());
        while let Some(group) = groups.pop_front() {
            let last = loop {
                match self.ask(group, Step::Page, Vec::new()).await? {
                    page if page.records.is_empty() => break page,
                    page => send(&page.records).await?,
                }
            };
            if last.has_added_lanes {
                groups.push_back(group);
                continue;
            }
            // The copy expires if this is lost.
            let _ = self.ask(group, Step::End, Vec::new()).await;
            self.sources.lock().remove(&group);
        }
        Ok(())
    }

    async fn ask(
        &self,
        group: GroupId,
        step: Step,
        arrived: Vec<OutboxKeysRecord>,
    ) -> Result<BackupResponse, Error> {
        let source = self.sources.lock().get(&group).copied().unwrap_or_default();
        let request = BackupRequest {
            arrived,
            ..self.request(group, step)
        };
        let answer = call(&self.node, source, request, STEP_WITHIN).await;
        answer.map_err(|why| Error::Group {
            group,
            why: format!("node {}: {why}", self.node.name_of(source)),
        })
    }

    fn notify_all(&self, step: Step) -> impl Future<Output = ()> + use<> {
        let sources = self.sources.lock().clone().into_iter();
        let requests = sources.map(|(group, source)| (source, self.request(group, step)));
        let (node, requests) = (Arc::clone(&self.node), requests.collect::<Vec<_>>());
        async move {
            let calls = requests.into_iter();
            join_all(calls.map(|(to, request)| call(&node, to, request, ONE_WAY_WITHIN))).await;
        }
    }

    fn request(&self, group: GroupId, step: Step) -> BackupRequest {
        BackupRequest {
            backup: self.head.id,
            group: group.0,
            step: step.into(),
            arrived: Vec::new(),
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.incarnation.tasks.spawn(self.notify_all(Step::End));
    }
}

/// The meta index at which retained messages have last moved. Fails while they move.
fn moved_index_of(meta: &MetaState) -> Result<u64, Error> {
    let patterns = meta.device_patterns();
    match patterns.moving() {
        Some(_) => Err(Error::Moving),
        None => Ok(patterns.changed_index()),
    }
}

async fn call(
    node: &Node,
    to: NodeId,
    request: BackupRequest,
    limit: Duration,
) -> Result<BackupResponse, String> {
    if to == node.id {
        return serve_backup(node, request).await;
    }
    let request = Body::BackupRequest(request);
    match node.network.fetch(to, request, limit).await {
        Ok(Body::BackupResponse(response)) => Ok(response),
        Ok(_) => Err("its answer is of another kind".into()),
        Err(error) => Err(error.to_string()),
    }
}

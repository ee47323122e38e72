//! Restores a verified backup file: closes the groups to clients, loads the records, seals the groups, sets the routes, and opens
//! the groups again. A repeat starts over until the meta group is sealed. After that, it only does the remaining steps.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotte_cluster_backup::{Decoder, Error, Items, LeftOut, OwnUsers};
use flotte_cluster_state::backup::message::PIECE_BYTES;
use flotte_cluster_state::group::QueueOwner;
use flotte_cluster_state::group::parse_filter;
use flotte_cluster_steps::clients::commands::{group_route, set_group_route};
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::backup_record::Record;
use flotte_proto::restore::Command;
use flotte_proto::restore_state::Stage;
use flotte_proto::{
    AskLane, BackupMessage, BackupQueued, GroupWants, QueueLimits, Restore, RestoreStep, SetLane,
    Wants, session_command,
};
use futures::future::{BoxFuture, try_join_all};
use prost::Message as _;

use super::lanes::RestoredLanes;
use super::large::Large;
use super::steps::{Attempt, Proposed, Survey, committed};
use super::{bans, users};
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

/// The commands in flight, and their bytes. A longer backlog would delay the leases of the nodes that apply it.
const WINDOW: usize = 1_024;
const WINDOW_BYTES: usize = 2 << 20;

/// Restores a backup, or undoes an unfinished restore. Dropping a future interrupts its work.
pub struct Restorer {
    node: Arc<Node>,
    attempt: Attempt,
    survey: Survey,
}

impl Restorer {
    pub(crate) async fn new(node: Arc<Node>, incarnation: Arc<Incarnation>) -> Result<Self, Error> {
        let mut attempt = Attempt {
            incarnation,
            number: 0,
            backup: 0,
        };
        let survey = attempt.survey().await?;
        attempt.number = match survey.meta.stage() {
            Stage::Sealed => survey.meta.attempt,
            Stage::Idle | Stage::Loading => survey.last_attempt + 1,
        };
        Ok(Self {
            node,
            attempt,
            survey,
        })
    }

    /// Tells whether an earlier restore has begun and has not ended.
    pub fn is_unfinished(&self) -> bool {
        self.survey.is_unfinished
    }

    /// Checks that the cluster can take the backup with this id.
    pub fn check(&self, backup: u64) -> Result<(), Error> {
        let (meta, retained, sessions) =
            (self.survey.meta, self.survey.retained, self.survey.sessions);
        match meta.stage() {
            Stage::Sealed if meta.backup != backup => Err(Error::Sealed(meta.backup)),
            _ if self.is_unfinished()
                || retained + sessions == 0 && !self.node.meta.has_sinks() =>
            {
                Ok(())
            }
            _ if meta.backup == backup => Err(Error::Repeated),
            _ if self.node.meta.has_sinks() => Err(Error::HasSinks),
            _ => Err(Error::NotEmpty { retained, sessions }),
        }
    }

    /// Removes what an unfinished restore has loaded, and lets clients in again.
    pub fn undo(mut self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move {
            match self.survey.meta.stage() {
                Stage::Sealed => return Err(Error::Sealed(self.survey.meta.backup)),
                Stage::Idle if !self.is_unfinished() => return Ok(()),
                // A session group has lost the end of the last attempt with its majority.
                Stage::Idle => self.attempt.number = self.survey.last_attempt,
                // A session group that refuses was never closed, or a later attempt has it. In that case `finish` fails.
                Stage::Loading => drop(self.attempt.begin().await?),
            }
            self.attempt.finish().await
        })
    }

    /// Restores a file that was verified and has this id. Queues get `limits`, as the rules change them. `read` counts the bytes read: the file is read
    /// twice. Returns `None` if an earlier attempt had loaded everything.
    pub fn restore(
        mut self,
        file: File,
        backup: u64,
        limits: QueueLimits,
        read: &AtomicU64,
    ) -> BoxFuture<'_, Result<Option<(LeftOut, OwnUsers)>, Error>> {
        Box::pin(async move {
            self.check(backup)?;
            self.attempt.backup = backup;
            let (file, mut left_out) = (Arc::new(file), None);
            if self.survey.meta.stage() != Stage::Sealed {
                bans::check_budget(&self.node, Reader::new(&file, &AtomicU64::new(0))).await?;
                users::check_budget(&self.node, Reader::new(&file, &AtomicU64::new(0))).await?;
                let epochs = self.begin().await?;
                // No pattern is declared during a restore, so this replica now learns all of them.
                let (index, _) = self.attempt.step(GroupId::META, RestoreStep::Look).await?;
                self.node.meta_applied(index).await;
                let own_users = users::restore(
                    &self.node,
                    &self.attempt.incarnation,
                    Reader::new(&file, &AtomicU64::new(0)),
                )
                .await?;
                let loader = Loader {
                    node: &self.node,
                    attempt: &self.attempt,
                    limits,
                    epochs,
                    lanes: self.lanes(),
                    pending: VecDeque::new(),
                    pending_bytes: 0,
                    left_out: LeftOut::default(),
                };
                left_out = Some((loader.run(Reader::new(&file, read)).await?, own_users));
                self.attempt.step(GroupId::META, RestoreStep::Seal).await?;
            }
            self.route(Reader::new(&file, read), limits).await?;
            self.attempt.finish().await?;
            Ok(left_out)
        })
    }

    fn lanes(&self) -> RestoredLanes {
        RestoredLanes::new(
            self.attempt.incarnation.session_groups,
            self.node.meta.read().feature_level(),
        )
    }

    /// Closes all groups, or none. Returns the last epoch of each session group.
    async fn begin(&self) -> Result<Vec<u64>, Error> {
        match self.attempt.begin().await {
            Ok(Some(epochs)) => return Ok(epochs),
            Ok(None) => self.attempt.finish().await?,
            Err(Error::Superseded) => {}
            Err(error) => return Err(error),
        }
        // Clients have stored something since the survey, or another attempt came first.
        let survey = self.attempt.survey().await?;
        Err(match (survey.retained, survey.sessions) {
            (retained, sessions) if retained + sessions > 0 && !survey.is_unfinished => {
                Error::NotEmpty { retained, sessions }
            }
            _ => Error::Superseded,
        })
    }

    /// Seals the session groups, sets the routes to them, and waits until all nodes have these routes.
    async fn route(&self, mut reader: Reader<'_>, limits: QueueLimits) -> Result<(), Error> {
        let incarnation = &self.attempt.incarnation;
        let sealed = self.attempt.step_all(RestoreStep::Seal).await?;
        let mut pending: Vec<BoxFuture<'_, Result<(u64, ()), Error>>> = Vec::new();
        let devices = Arc::clone(self.node.meta.read().device_patterns().active());
        while let Some(record) = reader.next().await? {
            let (group, filters) = routed(incarnation, &record, limits);
            let (version, reply) = sealed[group.0 as usize - 1];
            // A group that an earlier attempt has opened has its routes, and its clients may have changed them.
            if reply.state.unwrap_or_default().stage() == Stage::Idle {
                continue;
            }
            let wants = GroupWants {
                wants: if limits.qos0 {
                    Wants::All
                } else {
                    Wants::Reliable
                }
                .into(),
                version,
                lanes: self.loaded_lanes(group, &record).await?,
                added: 0,
            };
            let filters = filters.into_iter();
            let filters = filters.filter(|filter| !devices.leads_to(filter, group));
            for filter in filters.flat_map(parse_filter) {
                if group_route(self.node.meta.read().routes(), &filter, group, wants).is_none() {
                    let reply = incarnation
                        .proposers
                        .meta(set_group_route(&filter, group, wants));
                    pending.push(Box::pin(committed(GroupId::META, reply)));
                }
                if pending.len() >= WINDOW / 2 {
                    try_join_all(pending.drain(..)).await?;
                }
            }
        }
        try_join_all(pending).await?;
        let (index, _) = self.attempt.step(GroupId::META, RestoreStep::Look).await?;
        self.node.meta_applied(index).await;
        let passed = incarnation.barrier.wait(index).await;
        passed.map_err(|_| Error::NotServing)
    }

    /// Asks the home group of a share how many lanes it has. They depend on the feature level at the time of the loading.
    async fn loaded_lanes(&self, home: GroupId, record: &Record) -> Result<u32, Error> {
        let level = self.node.meta.read().feature_level();
        let share = match record {
            Record::Share(one) if one.lane.is_some() && level >= FeatureLevel::LANES => &one.share,
            _ => return Ok(0),
        };
        let ask = session_command::Command::AskLane(AskLane {
            share: share.clone(),
        });
        let reply = self.attempt.incarnation.proposers.session(home, ask);
        let (_, order) = committed::<SetLane>(home, reply).await?;
        let lane = order.share.and_then(|head| head.lane);
        Ok(lane.map_or(0, |lane| lane.count))
    }
}

/// The session group of a record, and the filters that need a route to it.
fn routed(
    incarnation: &Incarnation,
    record: &Record,
    limits: QueueLimits,
) -> (GroupId, Vec<Bytes>) {
    match record {
        Record::Share(one) => (incarnation.group_of(&one.share), vec![one.share.clone()]),
        Record::Session(session) => {
            let all = session.subscriptions.iter();
            let queued = all.filter(|one| limits.qos0 || one.options & 3 > 0);
            let own = queued.filter(|one| !one.filter.starts_with(b"$share/"));
            let filters = own.map(|one| one.filter.clone()).collect();
            (incarnation.group_of(&session.client), filters)
        }
        _ => (GroupId(1), Vec::new()),
    }
}

/// The owner of the queue that a command creates.
fn owner_of(command: &Command) -> Option<QueueOwner<'_>> {
    let text = |bytes| str::from_utf8(bytes).unwrap_or_default();
    match command {
        Command::Session(session) => Some(QueueOwner::Client {
            id: text(&session.client),
            user: session.user.as_deref(),
        }),
        Command::Share(share) => Some(QueueOwner::of_share(text(&share.share))),
        _ => None,
    }
}

/// Selects the counter for the kind of a record.
type Kind = fn(&mut Items) -> &mut u64;

/// Proposes the records of a file to the groups that keep them in this cluster.
struct Loader<'a> {
    node: &'a Node,
    attempt: &'a Attempt,
    limits: QueueLimits,
    /// The last epoch of each session group.
    epochs: Vec<u64>,
    lanes: RestoredLanes,
    /// The commands in flight, each with its size. Bounded by [`WINDOW`].
    pending: VecDeque<(Proposed, usize, Kind)>,
    pending_bytes: usize,
    left_out: LeftOut,
}

impl Loader<'_> {
    async fn run(mut self, mut reader: Reader<'_>) -> Result<LeftOut, Error> {
        let mut bans = Vec::new();
        while let Some(record) = reader.next().await? {
            if self.node.disk.is_full() || self.node.disk.has_full_groups() {
                return Err(Error::DiskFull);
            }
            if let Record::Ban(ban) = record {
                bans.push(bans::restore(self.node, &self.attempt.incarnation, ban));
                if bans.len() >= WINDOW / 2 {
                    try_join_all(bans.drain(..)).await?;
                }
                continue;
            }
            let (commands, message, kind) = self.commands(record);
            let mut assembly = 0;
            if let Some(message) = message.filter(|one| one.parts_bytes > 0 && !commands.is_empty())
            {
                let groups = commands.iter().map(|(group, _)| *group).collect();
                assembly = self.send_parts(&message, groups, &mut reader).await?;
            }
            for (group, command) in commands {
                let limits =
                    owner_of(&command).map(|owner| self.node.queue_limits(owner, self.limits));
                let restore = Restore {
                    command: Some(command),
                    limits,
                    assembly,
                    ..Restore::default()
                };
                let bytes = restore.encoded_len();
                self.pending_bytes += bytes;
                let reply = self.attempt.propose(group, restore);
                self.pending.push_back((reply, bytes, kind));
            }
            self.wait_for(WINDOW, WINDOW_BYTES).await?;
        }
        try_join_all(bans).await?;
        self.wait_for(0, 0).await?;
        Ok(self.left_out)
    }

    /// The commands for a record with their groups, its message, and its kind.
    fn commands(
        &mut self,
        record: Record,
    ) -> (Vec<(GroupId, Command)>, Option<BackupMessage>, Kind) {
        let incarnation = &self.attempt.incarnation;
        match record {
            Record::Retained(one) => {
                let meta = self.node.meta.read();
                let group = meta.device_patterns().declared().group_of(&one.topic);
                let command = (
                    group.unwrap_or(GroupId::META),
                    Command::Retained(one.clone()),
                );
                (vec![command], Some(one), |items| &mut items.retained)
            }
            Record::Session(mut one) => {
                if self.node.meta.read().feature_level() < FeatureLevel::SN_SESSIONS {
                    one.topic_ids.clear();
                }
                let command = (incarnation.group_of(&one.client), Command::Session(one));
                (vec![command], None, |items| &mut items.sessions)
            }
            Record::Share(mut one) => {
                for member in &mut one.members {
                    member.epoch =
                        self.epochs[incarnation.group_of(&member.client).0 as usize - 1] + 1;
                }
                let records = self.lanes.spread(&one).into_iter();
                let commands = records.map(|(group, one)| (group, Command::Share(one)));
                (commands.collect(), None, |items| &mut items.sessions)
            }
            Record::Queued(BackupQueued { message, copies }) => {
                let mut by_group: BTreeMap<GroupId, Vec<_>> = BTreeMap::new();
                for mut copy in copies {
                    // The record of its queue may come later, so its lane is not known.
                    if let Some(job) = &mut copy.job {
                        job.group = self.lanes.home_of(&job.share).0;
                    }
                    let group = self.lanes.group_of(&copy);
                    by_group.entry(group).or_default().push(copy);
                }
                let commands = by_group.into_iter().map(|(group, copies)| {
                    let message = message.clone();
                    (group, Command::Queued(BackupQueued { message, copies }))
                });
                (commands.collect(), message, |items| &mut items.queued)
            }
            Record::Sink(one) => (vec![(GroupId::META, Command::Sink(one))], None, |items| {
                &mut items.queued
            }),
            Record::Head(_)
            | Record::Ban(_)
            | Record::Role(_)
            | Record::User(_)
            | Record::Part(_)
            | Record::End(_)
            | Record::Failed(_) => (Vec::new(), None, |items| &mut items.queued),
        }
    }

    /// Sends the parts that follow a message in the file. Returns their number.
    async fn send_parts(
        &mut self,
        message: &BackupMessage,
        groups: Vec<GroupId>,
        reader: &mut Reader<'_>,
    ) -> Result<u64, Error> {
        let incarnation = &self.attempt.incarnation;
        let transfers = match groups.contains(&GroupId::META) {
            true => &incarnation.retaining,
            false => &incarnation.enqueuing.parting,
        };
        let (number, _turn) = transfers.turn(|| {}).await;
        let mut large = Large::new(&incarnation.proposers, groups, number, message);
        // The decoder guarantees that the parts follow.
        while !large.is_complete()
            && let Some(Record::Part(part)) = reader.next().await?
        {
            large.send(part).await?;
        }
        Ok(number)
    }

    /// Waits until at most this many commands and bytes are in flight.
    async fn wait_for(&mut self, commands: usize, bytes: usize) -> Result<(), Error> {
        while (self.pending.len() > commands || self.pending_bytes > bytes)
            && let Some((reply, size, kind)) = self.pending.pop_front()
        {
            let (_, reply) = reply.await?;
            self.pending_bytes -= size;
            *kind(&mut self.left_out.expired) += u64::from(reply.expired);
            *kind(&mut self.left_out.displaced) += u64::from(reply.displaced);
        }
        Ok(())
    }
}

/// Reads the records of a file. Reading and decoding run on a blocking thread.
pub(super) struct Reader<'a> {
    file: Arc<File>,
    offset: u64,
    decoder: Decoder,
    records: VecDeque<Record>,
    read: &'a AtomicU64,
}

impl<'a> Reader<'a> {
    fn new(file: &Arc<File>, read: &'a AtomicU64) -> Self {
        Self {
            file: Arc::clone(file),
            offset: 0,
            decoder: Decoder::default(),
            records: VecDeque::new(),
            read,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Record>, Error> {
        // Consensus shares this thread.
        tokio::task::coop::consume_budget().await;
        while self.records.is_empty() && self.decoder.finish().is_err() {
            let (file, offset) = (Arc::clone(&self.file), self.offset);
            let mut decoder = std::mem::take(&mut self.decoder);
            let read = tokio::task::spawn_blocking(move || {
                let mut piece = vec![0; PIECE_BYTES];
                let bytes = file.read_at(&mut piece, offset)?;
                if bytes == 0 {
                    decoder.finish()?;
                }
                decoder.push(&piece[..bytes]);
                let records = std::iter::from_fn(|| decoder.poll().transpose());
                let records = records.collect::<Result<_, _>>()?;
                Ok::<_, Error>((decoder, records, bytes as u64))
            });
            let bytes;
            (self.decoder, self.records, bytes) = read.await.map_err(|_| Error::NotServing)??;
            self.offset += bytes;
            self.read.fetch_add(bytes, Ordering::Relaxed);
        }
        Ok(self.records.pop_front())
    }
}

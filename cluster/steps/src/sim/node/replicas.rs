//! The replicas of a simulated node. They apply the modelled logs to the state machines of the product, and take snapshots.

use bytes::Bytes;
use flotte_cluster_state::group::{Applied, Effects as GroupEffects, GroupState, Restoring};
use flotte_cluster_state::meta::{Effects as MetaEffects, MetaState};
use flotte_cluster_state::snapshot::{read_records, write_records};
use flotte_cluster_state::state_time::StateTime;
use flotte_cluster_types::id::GroupId;

use super::process::Process;
use super::remote::Polls;
use crate::sim::oracle::committed::digest;
use crate::sim::world::ctx::Ctx;

/// A replica that lags by more entries than this may get a snapshot.
const SNAPSHOT_LAG: u64 = 30;

/// The number of entries between two snapshots.
const SNAPSHOT_EVERY: u64 = 25;

pub enum State {
    Meta(Box<MetaState>),
    Group(Box<GroupState>),
}

/// A replica of one group.
pub struct Replica {
    pub state: State,
    pub applied: u64,
    pub time: StateTime,
    pub polls: Polls,
}

impl Process {
    pub fn open_replica(&mut self, ctx: &mut Ctx, group: GroupId) {
        let state = match group {
            GroupId::META => State::Meta(Box::default()),
            _ => State::Group(Box::default()),
        };
        let mut replica = Replica {
            state,
            applied: 0,
            time: StateTime::default(),
            polls: Polls::default(),
        };
        if let Some((index, data)) = ctx.machines[self.idx].disk.snapshots.get(&group) {
            replica.restore(ctx, group, *index, data);
            replica
                .time
                .moved_at(replica.time_ms(), ctx.instant(self.idx));
        }
        if let Some(log) = ctx.logs.get_mut(&group) {
            log.applied.insert(self.idx, replica.applied);
            log.views.insert(self.idx, Default::default());
        }
        self.replicas.insert(group, replica);
    }

    pub fn meta(&self) -> &MetaState {
        self.replicas[&GroupId::META].meta()
    }

    pub fn meta_applied(&self) -> u64 {
        self.replicas[&GroupId::META].applied
    }

    pub fn group(&self, group: GroupId) -> Option<&GroupState> {
        self.replicas.get(&group)?.group()
    }

    /// Applies some or all of the committed entries.
    pub fn advance(&mut self, ctx: &mut Ctx, group: GroupId) {
        ctx.machines[self.idx].disk.logs.insert(group);
        let (committed, first) = {
            let log = &ctx.logs[&group];
            (log.committed, self.replicas[&group].applied + 1)
        };
        if first + SNAPSHOT_LAG < committed && ctx.rng.percent(50) {
            self.install(ctx, group);
        }
        let first = self.replicas[&group].applied + 1;
        let last = match ctx.rng.percent(85) {
            true => committed,
            false => committed.min(first + ctx.rng.below(3)),
        };
        for index in first..=last {
            self.apply(ctx, group, index);
        }
        if let Some(log) = ctx.logs.get_mut(&group) {
            log.applied.insert(self.idx, self.replicas[&group].applied);
        }
    }

    fn apply(&mut self, ctx: &mut Ctx, group: GroupId, index: u64) {
        let entry = ctx.logs[&group].entry(index).clone();
        let at = ctx.instant(self.idx);
        let Some(replica) = self.replicas.get_mut(&group) else {
            return;
        };
        let mut reply = Bytes::new();
        let mut applied = Applied::default();
        let (mut updates, mut ended_shares) = (Vec::new(), Vec::new());
        if let Some(data) = &entry.data {
            match &mut replica.state {
                State::Meta(meta) => {
                    let mut effects = MetaEffects::default();
                    reply = meta
                        .apply(index, entry.term, data, &mut effects)
                        .expect("the entry is valid");
                    self.membership_changed |= effects.membership;
                }
                State::Group(state) => {
                    let mut effects = GroupEffects::default();
                    reply = state
                        .apply(group, index, data, &mut effects)
                        .expect("the entry is valid");
                    state.check_invariants();
                    applied.add(&mut effects);
                    (updates, ended_shares) = (effects.updates, effects.ended_shares);
                    replica.polls.note(state, &updates);
                }
            }
            replica.time.moved_at(replica.time_ms(), at);
        }
        replica.applied = index;
        ctx.oracle
            .check_digest(group, index, self.idx, || replica.digest());
        if index.is_multiple_of(SNAPSHOT_EVERY) {
            self.save_snapshot(ctx, group);
        }
        self.answer_entry(ctx, group, index, entry.term, reply);
        self.notify(group, Some(&updates));
        self.shares_ended(group, ended_shares);
        self.step_duties(ctx, group, |duties, meta| {
            duties.handle_applied(applied, |node| meta.is_gone(node));
        });
    }

    pub fn save_snapshot(&self, ctx: &mut Ctx, group: GroupId) {
        let (replica, disk) = (&self.replicas[&group], &mut ctx.machines[self.idx].disk);
        let snapshot = (replica.applied, replica.freeze());
        disk.snapshots.insert(group, snapshot);
    }

    /// Installs the newest snapshot that any node has.
    fn install(&mut self, ctx: &mut Ctx, group: GroupId) {
        let snapshots = ctx
            .machines
            .iter()
            .filter_map(|machine| machine.disk.snapshots.get(&group));
        let newest = snapshots.max_by_key(|(index, _)| *index).cloned();
        let at = ctx.instant(self.idx);
        let Some((index, data)) = newest else { return };
        let Some(replica) = self.replicas.get_mut(&group) else {
            return;
        };
        if index <= replica.applied {
            return;
        }
        replica.restore(ctx, group, index, &data);
        replica.time.moved_at(replica.time_ms(), at);
        ctx.oracle
            .check_digest(group, index, self.idx, || replica.digest());
        self.membership_changed |= group == GroupId::META;
        self.replicas[&group].polls.core.note_all();
        self.notify(group, None);
        let node = self.idx;
        ctx.note(|| format!("node {node}: snapshot of group {group} at {index}"));
    }
}

impl Replica {
    pub fn meta(&self) -> &MetaState {
        match &self.state {
            State::Meta(meta) => meta,
            State::Group(_) => unreachable!("group 0 is meta"),
        }
    }

    pub fn group(&self) -> Option<&GroupState> {
        match &self.state {
            State::Group(state) => Some(state),
            State::Meta(_) => None,
        }
    }

    pub fn time_ms(&self) -> u64 {
        match &self.state {
            State::Meta(meta) => meta.time_ms(),
            State::Group(group) => group.time_ms(),
        }
    }

    pub fn digest(&self) -> u32 {
        match &self.state {
            State::Meta(meta) => digest(&meta.records()),
            State::Group(group) => digest(&group.records().unwrap()),
        }
    }

    fn freeze(&self) -> Bytes {
        let mut out = Vec::new();
        match &self.state {
            State::Meta(meta) => write_records(meta.records(), &mut out),
            State::Group(group) => write_records(group.records().unwrap(), &mut out),
        }
        .expect("a write to memory cannot fail");
        out.into()
    }

    fn restore(&mut self, ctx: &Ctx, id: GroupId, index: u64, data: &Bytes) {
        let mut data = data.as_ref();
        match &mut self.state {
            State::Meta(meta) => {
                **meta = MetaState::default();
                read_records(&mut data, |record| meta.restore(record))
            }
            State::Group(group) => {
                // The state of the oracle has made every chunk.
                let mut restoring =
                    Restoring::default().with_chunks(ctx.oracle.groups[&id].chunk_store());
                let read = read_records(&mut data, |record| restoring.restore(record));
                **group = restoring.done().expect("the snapshot is complete");
                read
            }
        }
        .expect("a replica wrote the snapshot");
        self.applied = index;
    }
}

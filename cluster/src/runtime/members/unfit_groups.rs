//! Keeps groups away that do not fit on this node. Before a move starts a replica here, the node asks how large the group is. It
//! reports a group that is too large: the group's leader then takes the move back, and the planner chooses another node. A replica
//! that has started is never refused, because a change of voters that has begun may need it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use flotte_cluster_state::group::Usage;
use flotte_cluster_state::meta::{Layout, ReplicaSet};
use flotte_cluster_steps::clients::fitting::{Capacity, Cause, Lack, Need, has_newcomer};
use flotte_cluster_steps::clients::outgrown::has_less_memory;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::envelope::Body;
use flotte_proto::meta_command::Command;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{GroupSize, Measure, SessionsRequest, SetUnfitGroups, SizeAsked};
use futures::future::join_all;
use parking_lot::Mutex;
use tracing::warn;

use super::outgrown_groups::{device_topics_limit, move_away, update_sizes};
use crate::runtime::devices;
use crate::runtime::node::{Node, Replica};

/// How often the verdicts are checked while there are any.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A group may try again after the first time if the node has room now, and after the second in any case.
const RETRY_AFTER: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(600)];
/// The timeout for the size of a group, and for the commit of a report.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How long a holder may take to replace its snapshot.
const COMPACT_MAX: Duration = Duration::from_secs(10);
/// How long the stored replicas of a small node wait for their verdicts at a start.
const RETURN_MAX: Duration = Duration::from_secs(10);

/// The groups that are moving to this node, and those that did not fit.
#[derive(Default)]
pub struct Verdicts {
    all: Mutex<BTreeMap<GroupId, Verdict>>,
    /// The groups that this node has given up. While it is small, they return only if they can grow here.
    outgrown: Mutex<BTreeSet<GroupId>>,
    /// When the first stored replica began to wait for its verdict.
    returned: OnceLock<Instant>,
}

impl Verdicts {
    /// Tells whether a group does not fit on this node.
    pub fn has_unfit(&self) -> bool {
        let all = self.all.lock();
        all.values().any(|one| one.unfit_since.is_some())
    }
}

#[derive(Clone, Copy)]
struct Verdict {
    size: GroupSize,
    cause: Cause,
    /// `None` if the group fits.
    unfit_since: Option<Instant>,
}

/// Tells whether the replica of a group may start. A new one waits for its verdict.
pub fn may_start(node: &Node, id: GroupId, assigned: &ReplicaSet) -> bool {
    let verdict = node.verdicts.all.lock().get(&id).copied();
    match verdict.map(|one| one.unfit_since) {
        Some(None) => true,
        Some(Some(since)) if is_outgrown(node, id) && since.elapsed() < RETRY_AFTER[0] => false,
        // While the move is taken back, this node counts as outgoing, and the leader may still be sending the snapshot.
        Some(Some(_)) => node.host.replicas().log_end(id).is_some(),
        None => !is_new(node, id, assigned) && !is_returning(node, id, assigned),
    }
}

/// Reports a local replica as unfit, so that the planner does not bring it back at once.
pub fn note_outgrown(node: &Node, id: GroupId) {
    let Some(replica) = node.replica(id) else {
        return;
    };
    let verdict = Verdict {
        size: size_of_group(node, &replica),
        cause: Cause::Repair,
        unfit_since: Some(Instant::now()),
    };
    node.verdicts.outgrown.lock().insert(id);
    node.verdicts.all.lock().insert(id, verdict);
    node.meta.touch_membership();
}

/// Answers another node's question about a local replica.
pub async fn answer_size(node: &Node, replica: &Replica, asked: SizeAsked) -> GroupSize {
    if asked.compact {
        // If this fails, the answer has the size of the old snapshot.
        let _ = tokio::time::timeout(COMPACT_MAX, replica.group.compact()).await;
    }
    size_of_group(node, replica)
}

fn size_of_group(node: &Node, replica: &Replica) -> GroupSize {
    let (held, group) = (replica.machine.backlog(), &replica.group);
    let retained_memory_bytes = replica.machine.read().retained_usage().memory;
    let of_meta = node.meta.read().retained().memory();
    GroupSize {
        memory_bytes: held.memory_bytes,
        least_memory_bytes: held.least_memory_bytes,
        backlog_bytes: held.disk_bytes,
        chunk_bytes: held.chunks.file_bytes,
        snapshot_bytes: group.live_bytes().max(group.snapshot_bytes()),
        usage: Some(replica.machine.users().all().into()),
        retained_memory_bytes,
        node_retained_bytes: of_meta + devices::usage(node).1,
        memory_limit_bytes: node.backlogs.budget().memory_bytes,
    }
}

/// Judges each move to this node, and commits the groups that do not fit. Runs until the process ends.
pub async fn judge_moves(node: Arc<Node>) {
    let (mut membership, mut measured) = (node.meta.membership(), Instant::now());
    loop {
        membership.borrow_and_update();
        let placement = node.meta.read().placement().clone();
        if measured.elapsed() >= RETRY_AFTER[0] {
            join_all(
                placement
                    .iter()
                    .map(|(id, assigned)| measure_again(&node, *id, assigned)),
            )
            .await;
            measured = Instant::now();
        }
        let mut waits = false;
        for (id, assigned) in &placement {
            let known = node.verdicts.all.lock().get(id).copied();
            let verdict = match known {
                Some(verdict) => review(&node, *id, assigned, verdict),
                None if is_returning(&node, *id, assigned) => {
                    judge_return(&node, *id, assigned).await
                }
                None if !is_new(&node, *id, assigned) => continue,
                None => judge(&node, *id, assigned).await,
            };
            let mut verdicts = node.verdicts.all.lock();
            let since = |one: Option<&Verdict>| one.and_then(|one| one.unfit_since);
            match verdict {
                // Another task has given the replica up meanwhile.
                _ if since(verdicts.get(id)) != since(known.as_ref()) => None,
                Some(verdict) => verdicts.insert(*id, verdict),
                None => verdicts.remove(id),
            };
            drop(verdicts);
            if known.is_none() && verdict.is_some() {
                // This wakes the task that starts replicas.
                node.meta.touch_membership();
            }
            waits = true;
        }
        waits |= !report(&node).await;
        tokio::select! {
            _ = membership.changed() => {}
            () = tokio::time::sleep(CHECK_EVERY), if waits => {}
        }
    }
}

/// Tells whether a move brings the group to this node, which has nothing of it yet.
fn is_new(node: &Node, id: GroupId, assigned: &ReplicaSet) -> bool {
    is_incoming(node, assigned)
        && node.replica(id).is_none()
        && node.host.replicas().log_end(id).is_none()
}

/// Tells whether a stored replica waits at a start. A larger majority may have let its group outgrow this node meanwhile.
fn is_returning(node: &Node, id: GroupId, assigned: &ReplicaSet) -> bool {
    !assigned.moving
        && assigned.names(node.id)
        && node.replica(id).is_none()
        && node.host.replicas().log_end(id).is_some()
        && may_have_less_memory(node, assigned)
        && node.verdicts.returned.get_or_init(Instant::now).elapsed() < RETURN_MAX
}

/// While the log of the meta group is replayed, the budgets may still be missing.
fn may_have_less_memory(node: &Node, assigned: &ReplicaSet) -> bool {
    let replays = node.incarnation().is_none()
        && node.meta_group.applied() < node.meta_group.last_log_at_start();
    let meta = node.meta.read();
    let is_unknown = |id: &NodeId| {
        meta.members()
            .get(id)
            .is_some_and(|one| one.retained_budget == 0)
    };
    has_less_memory(&meta, node.id, &assigned.members)
        || replays && assigned.members.iter().any(is_unknown)
}

fn is_incoming(node: &Node, assigned: &ReplicaSet) -> bool {
    assigned.incoming().any(|id| id == node.id)
}

/// Returns `None` while this node is not Up or has not measured itself, or no node that has the group answers.
async fn judge(node: &Node, id: GroupId, assigned: &ReplicaSet) -> Option<Verdict> {
    node.incarnation()
        .filter(|_| node.size().memory_bytes > 0)?;
    update_sizes(node, unfit_for(node, id)).await;
    let mut verdict = Verdict {
        size: expected_size(node, id, assigned).await?,
        cause: cause(node, id, assigned),
        unfit_since: None,
    };
    if is_outgrown(node, id) && lack(node, id, &verdict) == Lack::default() {
        verdict.size = ask_size(node, id, assigned, SizeAsked { compact: true }).await?;
    }
    Some(verdict.with(id, lack(node, id, &verdict)))
}

/// Gives up a stored replica whose group no longer fits into the memory, if the others can do without it.
async fn judge_return(node: &Node, id: GroupId, assigned: &ReplicaSet) -> Option<Verdict> {
    let incarnation = node
        .incarnation()
        .filter(|_| node.size().memory_bytes > 0 && node.lease.held())?;
    let (size, ()) = tokio::join!(
        ask_size(node, id, assigned, SizeAsked::default()),
        update_sizes(node, assigned.members.clone())
    );
    let mut verdict = Verdict {
        size: size.unwrap_or_default(),
        cause: Cause::Order,
        unfit_since: None,
    };
    let lacking_memory_bytes = lack(node, id, &verdict).memory_bytes;
    let connected = assigned
        .members
        .iter()
        .filter(|id| node.network.connected(**id))
        .count();
    if lacking_memory_bytes > 0 && connected * 2 > assigned.members.len() {
        // The others may need a moment to catch up.
        let moved = move_away(node, id)?;
        warn!(group = %id, lacking_memory_bytes, "a group has outgrown the memory of this node, so it gives up its replica");
        node.verdicts.outgrown.lock().insert(id);
        verdict.unfit_since = Some(Instant::now());
        drop(incarnation.proposers.meta(Command::Place(moved.into())));
    }
    Some(verdict)
}

fn is_outgrown(node: &Node, id: GroupId) -> bool {
    node.verdicts.outgrown.lock().contains(&id)
}

/// Updates the size of an unfit group, because it may have shrunk.
async fn measure_again(node: &Node, id: GroupId, assigned: &ReplicaSet) -> Option<()> {
    node.verdicts.all.lock().get(&id)?.unfit_since?;
    let size = expected_size(node, id, assigned).await?;
    node.verdicts.all.lock().get_mut(&id)?.size = size;
    Some(())
}

/// The size in which a group would come. One that has outgrown this node gets a new snapshot first.
async fn expected_size(node: &Node, id: GroupId, assigned: &ReplicaSet) -> Option<GroupSize> {
    let (size, ()) = tokio::join!(
        ask_size(node, id, assigned, SizeAsked::default()),
        update_sizes(node, holders(assigned).to_vec())
    );
    let mut size = size?;
    if is_outgrown(node, id) {
        size.snapshot_bytes = size.snapshot_bytes.min(Need::of(&size, 0).stored_bytes());
    }
    Some(size)
}

fn cause(node: &Node, id: GroupId, assigned: &ReplicaSet) -> Cause {
    if is_outgrown(node, id) {
        return Cause::Repair;
    }
    let is_given_up = unfit_for(node, id).into_iter().any(|other| {
        let sizes = node.backlogs.sizes.lock();
        [Measure::Resident, Measure::Whole]
            .into_iter()
            .any(|measure| sizes.outvoting(other, &[node.id], measure).is_some())
    });
    let now_ms = node.meta.time().now_ms();
    let meta = node.meta.read();
    let size = Layout::new(meta.members()).size(meta.settings().replication_factor as usize);
    match Cause::of(assigned, meta.members(), size) {
        // A smaller node that has given the group up counts like a dead holder. It leaves at least two others.
        Cause::Order if is_given_up && Cause::of(assigned, meta.members(), 2) != Cause::Order => {
            Cause::Repair
        }
        Cause::Order if has_newcomer(node.id, assigned, meta.members(), now_ms) => Cause::Repair,
        cause => cause,
    }
}

/// The members that have reported the group as unfit.
fn unfit_for(node: &Node, id: GroupId) -> Vec<NodeId> {
    let meta = node.meta.read();
    let unfit = meta
        .members()
        .iter()
        .filter(|(_, one)| one.unfit_groups.contains(&id.0));
    unfit.map(|(member, _)| *member).collect()
}

/// The nodes that have the group.
fn holders(assigned: &ReplicaSet) -> &[NodeId] {
    if assigned.moving {
        &assigned.former
    } else {
        &assigned.members
    }
}

/// Asks the nodes that have the group and are Up. One of them may lag, so the largest answer counts.
pub async fn ask_size(
    node: &Node,
    id: GroupId,
    assigned: &ReplicaSet,
    asked: SizeAsked,
) -> Option<GroupSize> {
    let is_up = |id| node.meta.read().members().get(id).is_some_and(|one| one.up);
    let limit = ANSWER_MAX + COMPACT_MAX * u32::from(asked.compact);
    let answers = holders(assigned)
        .iter()
        .filter(|id| is_up(*id))
        .map(|holder| {
            let request = SessionsRequest {
                group: id.0,
                index: 0,
                ask: Some(Ask::Size(asked)),
            };
            node.network
                .call(*holder, Body::SessionsRequest(request), limit)
        });
    let answers = join_all(answers).await;
    let sizes = answers.into_iter().filter_map(|answer| match answer {
        Ok(Body::SessionsResponse(response)) => response.size,
        _ => None,
    });
    sizes.reduce(|one, other| GroupSize {
        node_retained_bytes: one.node_retained_bytes.max(other.node_retained_bytes),
        ..std::cmp::max_by_key(one, other, |size| {
            size.snapshot_bytes.saturating_add(size.chunk_bytes)
        })
    })
}

/// Returns `None` once the verdict is no longer needed.
fn review(node: &Node, id: GroupId, assigned: &ReplicaSet, verdict: Verdict) -> Option<Verdict> {
    let replica = node.replica(id);
    if replica
        .as_ref()
        .is_some_and(|one| one.group.status().voters.contains(&node.id))
    {
        // A replica that is given up votes until its move has ended.
        let is_recent = |since: Instant| assigned.moving || since.elapsed() < RETRY_AFTER[0];
        if is_outgrown(node, id) && verdict.unfit_since.is_some_and(is_recent) {
            return Some(verdict);
        }
        node.verdicts.outgrown.lock().remove(&id);
        return None;
    }
    let Some(since) = verdict.unfit_since else {
        // The group may grow on its way.
        let usage = node.disk.usage();
        let grown = |one: Replica| one.group.live_bytes() > verdict.size.snapshot_bytes;
        let mut lack = Lack::default();
        if replica.is_some_and(grown) {
            let enough = node.config.disk.enough(&usage);
            lack.disk_bytes = enough.saturating_sub(usage.reservable());
        }
        let is_coming = is_incoming(node, assigned) || is_returning(node, id, assigned);
        return is_coming.then(|| verdict.with(id, lack));
    };
    // The next move of the group may have another cause.
    let cause = cause(node, id, assigned);
    let fits = || lack(node, id, &Verdict { cause, ..verdict }) == Lack::default();
    let [soonest, latest] = RETRY_AFTER.map(|time| since.elapsed() >= time);
    // A replica that has started waits until its move is taken back.
    (replica.is_some() || !(latest || soonest && fits())).then_some(verdict)
}

/// What this node lacks for a group, beside the other groups that are on their way.
fn lack(node: &Node, id: GroupId, verdict: &Verdict) -> Lack {
    let groups = node.meta.read().placement().len().max(1) as u64;
    let need = |size| Need::of(size, node.config.queue_memory_bytes / groups);
    let verdicts = node.verdicts.all.lock().clone();
    let coming = verdicts
        .iter()
        .filter(|(other, one)| **other != id && one.unfit_since.is_none());
    let (mut promised, mut snapshot_bytes) = (Need::default(), verdict.size.snapshot_bytes);
    let chunks_of = |id, one: &Verdict| {
        one.size
            .chunk_bytes
            .saturating_sub(node.host.snapshots.chunks().bytes_of(id))
    };
    let mut chunk_bytes = chunks_of(id, verdict);
    for (other, one) in coming {
        chunk_bytes += chunks_of(*other, one);
        // What has arrived already is no longer free.
        let arrived = |here: Replica| (here.machine.backlog(), here.group.live_bytes());
        let (held, stored) = node.replica(*other).map(arrived).unwrap_or_default();
        let mut rest = need(&one.size);
        rest.backlog = rest.backlog.beyond(held);
        rest.retained_bytes = rest.retained_bytes.saturating_sub(
            node.machine_of(*other)
                .map_or(0, |here| here.read().retained_usage().memory),
        );
        promised = promised.and(rest);
        snapshot_bytes += one.size.snapshot_bytes.saturating_sub(stored);
    }
    let (of_meta, is_smaller, mut voters) = {
        let meta = node.meta.read();
        let is_smaller = |set: &ReplicaSet| has_less_memory(&meta, node.id, &set.members);
        (
            meta.retained().memory(),
            meta.placement().get(&id).is_some_and(is_smaller),
            meta.placement()
                .get(&id)
                .map_or(Vec::new(), |set| holders(set).to_vec()),
        )
    };
    voters.retain(|voter| *voter != node.id);
    let retained_budget =
        Some(node.retained_budget.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0);
    let capacity = Capacity {
        retained_bytes: of_meta + devices::usage(node).1,
        retained_budget: retained_budget.unwrap_or(u64::MAX),
        clients_budget: clients_budget(node),
        limits: node.backlogs.budget(),
        held: node.backlog(),
        promised,
        memory: node.local.memory(),
    };
    let mut capacity = capacity.for_move(verdict.cause, &verdict.size);
    // Replicas come before backlog. What a move loads stays above a derived limit, and only a small node would give it up again.
    let takes_any = |measure| {
        verdict.cause != Cause::Evening
            && !node.backlogs.is_set(measure)
            && !node.is_small_among(&voters, measure)
    };
    if takes_any(Measure::Resident) {
        capacity.limits.memory_bytes = u64::MAX;
    }
    if takes_any(Measure::Whole) {
        capacity.limits.disk_bytes = u64::MAX;
    }
    // Whatever the cause, a smaller node would have to give the group up again.
    if is_smaller {
        capacity.retained_budget = capacity.retained_budget.min(device_topics_limit(node));
    }
    let mut lack = capacity.lack(need(&verdict.size));
    let usage = node.disk.usage();
    if usage.total > 0 {
        lack.disk_bytes = lack.disk_bytes.max(node.config.disk.lacking_for(
            snapshot_bytes,
            chunk_bytes,
            &usage,
        ));
    }
    lack
}

/// The sessions and wills that this node can still take. All of them may belong to one user.
fn clients_budget(node: &Node) -> Usage {
    let storage = node.config.storage;
    let (of_all, of_user) = (storage.node_budget, storage.node_budget_of_user);
    let budget = Usage {
        sessions: of_all.sessions.min(of_user.sessions),
        bytes: of_all.bytes.min(of_user.bytes),
    };
    let replicas = node.groups.read();
    let used = replicas.values().map(|one| one.machine.users().all());
    used.fold(budget, Usage::without)
}

impl Verdict {
    /// Marks the group as unfit if the node lacks anything for it.
    fn with(mut self, group: GroupId, lack: Lack) -> Self {
        if lack != Lack::default() {
            self.unfit_since = Some(Instant::now());
            warn!(
                %group,
                lacking_memory_bytes = lack.memory_bytes,
                lacking_disk_bytes = lack.disk_bytes,
                "a replica does not fit on this node: its move is taken back"
            );
        }
        self
    }
}

/// Commits the groups that do not fit. Returns whether the cluster knew them already.
async fn report(node: &Node) -> bool {
    let verdicts = node.verdicts.all.lock().clone();
    let unfit = verdicts.iter().filter(|(_, one)| one.unfit_since.is_some());
    // Below feature level 9 no replica counts as incoming, so there is never anything to report.
    let groups: Vec<u32> = unfit.map(|(id, _)| id.0).collect();
    let is_new = {
        let meta = node.meta.read();
        let member = meta.members().get(&node.id);
        member.is_some_and(|member| member.unfit_groups != groups)
    };
    if let Some(incarnation) = node.incarnation().filter(|_| is_new && node.lease.held()) {
        let command = Command::SetUnfitGroups(SetUnfitGroups { groups });
        // The proposer keeps retrying after the timeout.
        let _ = tokio::time::timeout(ANSWER_MAX, incarnation.proposers.meta(command)).await;
    }
    !is_new
}

//! The shared subscriptions (*shares*) that have a queue in this group because a member has a durable session. Messages are
//! assigned late, and only to a connected member with capacity. This happens in the log entry that adds the message or frees the
//! capacity. Messages wait while no member has capacity.

mod assigning;
mod backup;
mod batches;
mod enqueuing;
mod former;
mod lane;
mod lanes;
mod leader;
mod legacy;
mod limits;
mod member;
mod moves;
mod paging;
mod parking;
mod records;
mod returned;
mod rights;
mod share;
mod slots;
mod summary;
mod switch;
#[cfg(test)]
mod tests;
mod tracks;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{
    EndedShareRecord, Fate, GroupWants, JoinShare, JoinShareReply, LeaveShare, OutboxKey,
    Publication, SettledSession, SpillRule, StopRecord,
};
pub use lane::Growing;
use lane::Lane;
use lanes::is_same_lane;
pub use member::WIDE_WINDOW_MIN;
use member::{Member, watcher_key};
use moves::Moves;
pub(super) use parking::ParkingStep;
use share::{SentEnd, Share, ShareContext, needs_queue};
pub use slots::slot_of_publisher;
pub use summary::ShareQueue;

use super::counts::Counts;
use super::queue::QueuedCopy;
use super::{Backlog, Ceiling, EndedBacklog, Enqueued, GOES_BACK, PayloadFiles};
use crate::group::EndCause;
use crate::group::PageSize;
use crate::outbox_keys::OutboxKeys;

/// This bit in a key's group id distinguishes the keys of moves from the keys of the outbox.
pub const MOVES: u32 = 1 << 31;

/// All shared subscriptions of a group.
#[derive(Debug, Default)]
pub struct Shares {
    all: BTreeMap<Arc<str>, Share>,
    moves: Moves,
    /// Files for the payloads of long queues.
    files: PayloadFiles,
    /// The rule of the latest entry, and the long queues that the current entry has changed.
    pub(super) spill_rule: SpillRule,
    pub(super) noted: Vec<Arc<str>>,
}

/// The effects of a log entry on shares.
#[derive(Debug, Default)]
pub struct Updates {
    /// The watcher keys of members that have new messages.
    pub members: Vec<Arc<[u8]>>,
    /// There may be messages to move into sessions.
    pub moves: bool,
    /// Set if the share has ended.
    pub ended: Option<EndedShareRecord>,
    /// Set if the share has ended, and still had messages.
    pub ended_backlog: Option<EndedBacklog>,
}

/// An offline member of a share. The leader checks whether it is still subscribed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Absent {
    /// `$share/NAME/FILTER`.
    pub share: Bytes,
    pub client: Bytes,
    /// The epoch of the member's last connection.
    pub epoch: u64,
}

impl Absent {
    /// Returns the command that ends this membership.
    pub fn ends(self) -> LeaveShare {
        LeaveShare {
            share: self.share,
            client: self.client,
            epoch: self.epoch,
            ended: true,
            ..LeaveShare::default()
        }
    }
}

/// The surroundings of one command on the shares.
pub struct Apply<'a> {
    pub counts: &'a mut Counts,
    /// State time.
    pub now_ms: u64,
    /// The feature level of the log entry.
    pub level: FeatureLevel,
    pub ceiling: Ceiling,
    /// The stops in force. They may lower the ceiling of a lane.
    pub stops: &'a [StopRecord],
    /// Collects who must be notified.
    pub updates: Updates,
}

impl Shares {
    pub(super) fn set_payload_files(&mut self, files: PayloadFiles) {
        self.files = files;
    }

    /// Changes a share, then assigns waiting messages to members with capacity. Returns `None` if the share does not exist.
    fn change<R>(
        &mut self,
        text: &str,
        apply: &mut Apply<'_>,
        change: impl FnOnce(&mut Share, &mut ShareContext<'_>) -> R,
    ) -> Option<R> {
        let share = self.all.get_mut(text)?;
        let last_key = self.moves.last_key;
        self.files.lanes = share.lane.count();
        let mut context = ShareContext {
            files: &mut self.files,
            moves: &mut self.moves,
            counts: apply.counts,
            now_ms: apply.now_ms,
            level: apply.level,
            ceiling: apply
                .ceiling
                .for_lane(text.as_bytes(), apply.stops, apply.now_ms),
            rule: self.spill_rule,
            updates: &mut apply.updates.members,
        };
        let result = change(share, &mut context);
        share.deal(&mut context);
        share.queue.forget_early_denials(apply.level);
        share.close_gaps(&mut self.moves);
        share.note(self.spill_rule, &mut self.noted);
        apply.updates.moves |= self.moves.last_key > last_key;
        Some(result)
    }

    /// Adds a client to a share, or updates its settings.
    pub fn join(
        &mut self,
        join: &JoinShare,
        node: NodeRef,
        index: u64,
        apply: &mut Apply<'_>,
    ) -> JoinShareReply {
        let mut reply = JoinShareReply::default();
        let Ok(text) = std::str::from_utf8(&join.share) else {
            reply.absent = true;
            return reply;
        };
        let limits = join.limits.unwrap_or_default();
        if !self.all.contains_key(text) && (needs_queue(join) || join.lane.is_some()) {
            let mut share = Share::new(text, limits, index);
            share.strategy = join.strategy();
            share.lane = Lane::of_join(join, index);
            self.all.insert(Arc::clone(&share.text), share);
        }
        let found = self.all.get(text);
        let Some(share) = found.filter(|share| is_same_lane(share.lane.other(), join.lane)) else {
            reply.absent = true;
            return reply;
        };
        reply.lane = share.lane.get();
        let joined = self.change(text, apply, |share, context| {
            share.join(join, node, context)
        });
        match joined.flatten() {
            Some(wanted) => reply.wants = Some(wanted),
            None => reply.elsewhere = true,
        }
        reply
    }

    /// Handles the end of a member's connection or subscription. Returns the share's name if the share ends too.
    pub fn leave(&mut self, leave: &LeaveShare, apply: &mut Apply<'_>) -> Option<Arc<str>> {
        let text = std::str::from_utf8(&leave.share).ok()?;
        let was_offline = self.change(text, apply, |share, context| {
            if leave.unused {
                return Some(share.was_left_offline);
            }
            for sequence in share.former.release(&leave.client) {
                share.give_back(sequence, Fate::Denied, context.counts);
            }
            let at = share.place_of(&leave.client)?;
            if share.members[at].epoch != leave.epoch {
                return None;
            }
            let was_offline = share.members[at].node.is_none();
            share.former.keep_open(&mut share.members[at], leave);
            share.leave(at, SentEnd::of(leave), context);
            if leave.ended || !share.members[at].terms.is_durable {
                share.remove(at, context.counts);
            }
            Some(was_offline)
        })??;
        let share = self.all.get_mut(text)?;
        share.was_left_offline = was_offline;
        (share.is_unused() && !leave.keeps_queue).then_some(())?;
        self.end(text, apply)
    }

    /// Ends a share or a lane, and drops its messages. Returns its name.
    fn end(&mut self, text: &str, apply: &mut Apply<'_>) -> Option<Arc<str>> {
        let (text, share) = self.all.remove_entry(text)?;
        self.moves.forget(&text);
        let has_expired =
            share.was_left_offline || share.members.iter().any(|one| one.node.is_none());
        // Former members complete what they hold.
        let held = share.former.sequences().count();
        let messages = u64::from(share.queue.len()).saturating_sub(held as u64);
        apply.updates.ended_backlog = (messages > 0).then(|| EndedBacklog {
            name: text.to_string(),
            is_shared: true,
            cause: if has_expired {
                EndCause::Expired
            } else {
                EndCause::LastMemberLeft
            },
            messages,
        });
        apply.updates.ended = Some(EndedShareRecord {
            share: Bytes::copy_from_slice(text.as_bytes()),
            lane: share.progress(),
            keys: share.keys.records().collect(),
            began: share.version,
            ended: 0,
        });
        share.end(apply.counts);
        Some(text)
    }

    /// Queues a message for a share. Returns `None` if the share does not exist, or does not queue it.
    pub fn enqueue(
        &mut self,
        text: &[u8],
        message: &Publication,
        key: Option<&OutboxKey>,
        apply: &mut Apply<'_>,
    ) -> Option<Enqueued> {
        let text = std::str::from_utf8(text).ok()?;
        // The members may be on their way into a shut lane.
        let is_unread =
            |share: &Share| share.only_orders(message) && !share.is_read() && !share.lane.is_shut();
        if message.ordered && self.all.get(text).is_some_and(is_unread) {
            return None;
        }
        self.change(text, apply, |share, context| {
            // A known key means a duplicate: the message is already enqueued.
            match key.is_none_or(|key| share.keys.insert(key)) {
                true if key.is_some_and(|key| key.group & GOES_BACK != 0) => {
                    share.take_back(message, context)
                }
                true => share.enqueue(message, context),
                false => Enqueued {
                    is_matched: true,
                    ..Enqueued::default()
                },
            }
        })
    }

    /// Records what a member's node reports about assigned messages. Returns whether that connection is still a member.
    pub fn settle(&mut self, settled: &SettledSession, apply: &mut Apply<'_>) -> bool {
        let text = std::str::from_utf8(&settled.share).unwrap_or_default();
        let node = self.change(text, apply, |share, context| {
            share.settle_former(&settled.client, &settled.runs, context.counts);
            let at = share.place_of(&settled.client);
            let at = at.filter(|at| share.members[*at].epoch == settled.epoch)?;
            let node = share.members[at].node;
            share.settle(at, settled, context);
            node
        });
        node.flatten().is_some()
    }

    /// Tells whether a share has accepted a key.
    pub fn has_key(&self, text: &[u8], key: &OutboxKey) -> bool {
        let share = self.all.get(str::from_utf8(text).unwrap_or_default());
        share.is_some_and(|share| share.keys.contains(key))
    }

    /// The keys that a share has accepted.
    pub fn keys_mut(&mut self, text: &str) -> Option<&mut OutboxKeys> {
        self.all.get_mut(text).map(|share| &mut share.keys)
    }

    /// Returns a member's assigned messages, starting at number `from`.
    pub fn page(
        &self,
        text: &[u8],
        client: &[u8],
        epoch: u64,
        from: u64,
        size: PageSize,
    ) -> Vec<QueuedCopy> {
        let text = std::str::from_utf8(text).unwrap_or_default();
        let Some(share) = self.all.get(text) else {
            return Vec::new();
        };
        let member = share.place_of(client).map(|at| &share.members[at]);
        let member = member.filter(|member| member.epoch == epoch);
        member.map_or(Vec::new(), |member| share.page(member, from, size))
    }

    /// Returns a member's key among the watchers of the group.
    pub fn watcher_key(share: &[u8], client: &[u8]) -> Arc<[u8]> {
        watcher_key(share, client)
    }

    /// Returns the node of the member with this watcher key, or `None` if the member is unknown or offline.
    pub fn home_of(&self, watcher: &[u8]) -> Option<NodeRef> {
        let (share, client) = member::parts_of(watcher)?;
        let share = self.all.get(std::str::from_utf8(share).ok()?)?;
        share.members[share.place_of(client)?].node
    }

    /// Returns a command to commit for each member or former member whose node is gone.
    pub fn orphans(&self, is_gone: impl Fn(NodeRef) -> bool) -> impl Iterator<Item = LeaveShare> {
        let holders = self.all.values().flat_map(|share| {
            let members = share.members.iter();
            let members = members.map(|one| (&one.client[..], one.epoch, one.node));
            let former = share
                .former
                .nodes()
                .map(|(name, node)| (name, 0, Some(node)));
            members.chain(former).map(move |one| (&share.text, one))
        });
        let gone = holders.filter(move |(_, (_, _, node))| node.is_some_and(&is_gone));
        gone.map(|(text, (client, epoch, _))| LeaveShare {
            share: Bytes::copy_from_slice(text.as_bytes()),
            client: Bytes::copy_from_slice(client),
            epoch,
            ..LeaveShare::default()
        })
    }

    /// The shares that have no members, and wait for one that the routes have named.
    pub fn unused(&self) -> impl Iterator<Item = &str> {
        self.all
            .values()
            .filter(|one| one.is_unused())
            .map(|one| &*one.text)
    }

    /// Members that are not connected.
    pub fn absent(&self) -> impl Iterator<Item = Absent> {
        self.all.values().flat_map(|share| {
            let away = share.members.iter().filter(|member| member.node.is_none());
            away.map(|member| absent(&share.text, member))
        })
    }

    /// The client ids of the members of one share that are not connected.
    pub fn absent_from(&self, text: &str) -> impl Iterator<Item = &[u8]> {
        let share = self.all.get(text).into_iter();
        let members = share.flat_map(|share| share.members.iter());
        let away = members.filter(|member| member.node.is_none());
        away.map(|member| &*member.client)
    }

    /// The messages that the group wants for a share, or `None` if the share does not exist.
    pub fn wanted(&self, text: &str) -> Option<GroupWants> {
        self.all.get(text).map(Share::wanted)
    }

    /// Iterates over the shares whose home is this group, each with the route it needs.
    pub fn iter(&self) -> impl Iterator<Item = (&str, GroupWants)> {
        let own = self.all.values().filter(|one| one.lane.other().is_none());
        own.map(|share| (&*share.text, share.wanted()))
    }

    /// Statistics of each share's queue and members.
    pub fn queues(&self) -> impl Iterator<Item = ShareQueue> {
        self.all.values().map(Share::holds)
    }

    /// The queues of the shares, sorted by name, from the name `from` on.
    pub fn backlogs(&self, from: &str) -> impl Iterator<Item = Backlog<'_>> {
        let all = self
            .all
            .range::<str, _>((Bound::Included(from), Bound::Unbounded));
        all.map(|(text, share)| {
            let backlog = Backlog {
                is_shared: true,
                is_lane: share.lane.get().is_some(),
                is_connected: share.is_read(),
                since: share.version,
                ..Backlog::of(text.as_bytes(), &share.queue, &share.own_limits())
            };
            if share.is_evictable(self.spill_rule) {
                backlog.evictable(&share.queue)
            } else {
                backlog
            }
        })
    }

    /// Panics if an invariant is broken. Returns the number of queued messages. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self) -> u64 {
        let shares = self.all.values();
        let queues = shares.map(|share| {
            share.check_invariants(&self.moves);
            u64::from(share.queue.len())
        });
        queues.sum()
    }
}

fn absent(text: &str, member: &Member) -> Absent {
    Absent {
        share: Bytes::copy_from_slice(text.as_bytes()),
        client: Bytes::copy_from_slice(&member.client),
        epoch: member.epoch,
    }
}

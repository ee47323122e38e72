//! The shared subscriptions whose queues a group keeps, since one of their members has a session that outlives its connection. Messages are
//! bound late: each goes to a member that is connected and has room, in the entry that brought the message or made the room; what nobody
//! has room for waits.

mod member;
mod moves;
mod records;
mod share;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use flotte_proto::{
    Addressee, Enqueue, GroupWants, JoinShare, JoinShareReply, LeaveShare, MovedCopy, Publication,
    SettledRun, Wants, WillKey,
};

use super::counts::Counts;
use super::queue::KeptCopy;
use super::{Enqueued, PayloadFiles};
use crate::id::{GroupId, NodeRef};
use member::{Member, Terms, follower_of};
use moves::Moves;
pub use share::ShareQueue;
use share::{Around, SentEnd, Share};

/// Keys of moves are told from those of wills by this bit of their group.
const MOVES: u32 = 1 << 31;

/// All shared subscriptions of a group.
#[derive(Debug, Default)]
pub struct Shares {
    all: BTreeMap<Arc<str>, Share>,
    moves: Moves,
    /// Of all queues.
    bytes: u64,
    /// Where payloads go that wait for long.
    files: PayloadFiles,
}

/// What an entry changed in shares.
#[derive(Debug, Default)]
pub struct News {
    /// Members for which there is more, as followers know them.
    pub members: Vec<Arc<[u8]>>,
    /// There may be messages that are to go into sessions.
    pub moves: bool,
}

/// A member of a share, as others judge whether it still is one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Absent {
    /// `$share/NAME/FILTER`.
    pub share: Bytes,
    pub client: Bytes,
    /// Of its last connection.
    pub epoch: u64,
}

impl Absent {
    /// What there is to commit for one that is no member any more.
    pub fn ends(self) -> LeaveShare {
        LeaveShare {
            share: self.share,
            client: self.client,
            epoch: self.epoch,
            ended: true,
            sent_end: None,
            completes: false,
        }
    }
}

impl Shares {
    pub(super) fn set_payload_files(&mut self, files: PayloadFiles) {
        self.files = files;
    }

    /// Changes a share, and gives what waits to those who have room then. None = there is no such share.
    fn change<R>(
        &mut self,
        text: &str,
        (counts, now_ms, news): (&mut Counts, u64, &mut News),
        change: impl FnOnce(&mut Share, &mut Around<'_>) -> R,
    ) -> Option<R> {
        let share = self.all.get_mut(text)?;
        let (before, last_key) = (share.queue.bytes(), self.moves.last_key);
        let mut around = Around {
            files: &mut self.files,
            moves: &mut self.moves,
            counts,
            now_ms,
            news: &mut news.members,
        };
        let result = change(share, &mut around);
        share.deal(&mut around);
        news.moves |= self.moves.last_key > last_key;
        self.bytes = self.bytes - before + share.queue.bytes();
        Some(result)
    }

    /// A client takes part from now on, or on other terms.
    pub fn join(
        &mut self,
        join: &JoinShare,
        (node, index): (NodeRef, u64),
        around: (&mut Counts, u64, &mut News),
    ) -> JoinShareReply {
        let mut reply = JoinShareReply::default();
        let Ok(text) = std::str::from_utf8(&join.share) else {
            reply.absent = true;
            return reply;
        };
        let (terms, limits) = (Terms::of(join), join.limits.unwrap_or_default());
        let is_lasting = terms.is_durable && (join.options & 3 > 0 || limits.qos0);
        if !self.all.contains_key(text) {
            if !is_lasting {
                reply.absent = true;
                return reply;
            }
            let share = Share::new(text, limits, index);
            self.all.insert(Arc::clone(&share.text), share);
        }
        let joined = self.change(text, around, |share, around| {
            let at = share.place_of(&join.client).unwrap_or_else(|| {
                let member = Member::new(text, &join.client, terms);
                let member = member.restored(share.next_number, VecDeque::new());
                share.members.push(member);
                share.members.len() - 1
            });
            if share.members[at].epoch > join.epoch {
                return None;
            }
            if share.members[at].epoch < join.epoch {
                // Its former connection may still be there, and may have been sent all that it was given.
                share.leave(at, SentEnd::Unknown, around.counts);
            }
            if is_lasting {
                (share.limits, share.strategy) = (limits, join.strategy());
            }
            let member = &mut share.members[at];
            (member.epoch, member.node, member.terms) = (join.epoch, Some(node), terms);
            Some(share.wanted())
        });
        match joined.flatten() {
            Some(wanted) => reply.wants = Some(wanted),
            None => reply.elsewhere = true,
        }
        reply
    }

    /// The connection of a member is over, or its subscription. Returns the share, if it ends with that.
    pub fn leave(
        &mut self,
        leave: &LeaveShare,
        (counts, now_ms, news): (&mut Counts, u64, &mut News),
    ) -> Option<Arc<str>> {
        let text = std::str::from_utf8(&leave.share).ok()?;
        self.change(text, (&mut *counts, now_ms, news), |share, around| {
            let at = share.place_of(&leave.client)?;
            if share.members[at].epoch != leave.epoch {
                return None;
            }
            share.leave(at, SentEnd::of(leave), around.counts);
            if leave.ended || !share.members[at].terms.is_durable {
                share.remove(at);
            }
            Some(())
        })??;
        self.all.get(text)?.members.is_empty().then_some(())?;
        let (text, share) = self.all.remove_entry(text)?;
        self.bytes -= share.queue.bytes();
        self.moves.forget(&text);
        share.end(counts);
        Some(text)
    }

    /// Takes a message for a share. None = there is no such share.
    pub fn enqueue(
        &mut self,
        text: &[u8],
        (message, key): (&Publication, Option<&WillKey>),
        around: (&mut Counts, u64, &mut News),
    ) -> Option<Enqueued> {
        let text = std::str::from_utf8(text).ok()?;
        self.change(text, around, |share, around| {
            // One that came before is where it is to be.
            match key.is_none_or(|key| share.keys.insert(key)) {
                true => share.enqueue(message, around),
                false => Enqueued {
                    is_matched: true,
                    ..Enqueued::default()
                },
            }
        })
    }

    /// The node of a member says what became of what that was given.
    pub fn settle(
        &mut self,
        text: &[u8],
        (client, epoch): (&[u8], u64),
        runs: &[SettledRun],
        around: (&mut Counts, u64, &mut News),
    ) {
        let text = std::str::from_utf8(text).unwrap_or_default();
        self.change(text, around, |share, around| {
            let at = share.place_of(client);
            if let Some(at) = at.filter(|at| share.members[*at].epoch == epoch) {
                share.settle(at, runs, around);
            }
        });
    }

    /// The leader says what became of messages that were to go into sessions.
    pub fn moved(
        &mut self,
        copies: &[MovedCopy],
        (counts, now_ms, news): (&mut Counts, u64, &mut News),
    ) {
        for copy in copies {
            let Some(one) = self.moves.remove(copy.key) else {
                continue;
            };
            let around = (&mut *counts, now_ms, &mut *news);
            self.change(&one.share, around, |share, around| {
                if share.version == one.version {
                    share.moved(&one, copy.taken, around);
                }
            });
        }
    }

    /// Those whose queues may hold expired messages.
    pub fn with_expired(&self, now_ms: u64) -> impl Iterator<Item = Bytes> {
        let all = self.all.values();
        all.filter(move |share| share.queue.may_hold_expired(now_ms))
            .map(|share| Bytes::copy_from_slice(share.text.as_bytes()))
    }

    /// Removes what has expired and was never given to a member.
    pub fn drop_expired(&mut self, text: &[u8], now_ms: u64, counts: &mut Counts) {
        let text = std::str::from_utf8(text).unwrap_or_default();
        if let Some(Share { queue, .. }) = self.all.get_mut(text) {
            self.bytes -= queue.bytes();
            counts.expired += queue.drop_expired(now_ms, queue.sent_end());
            self.bytes += queue.bytes();
        }
    }

    /// What the leader has to take into sessions: key and command, from a key on.
    pub fn moving(
        &self,
        group: GroupId,
        from: u64,
        now_ms: u64,
    ) -> impl Iterator<Item = (u64, Enqueue)> {
        let floor = self.moves.floor();
        let moves = self.moves.iter().skip_while(move |(key, _)| *key < from);
        moves.filter_map(move |(key, one)| {
            let copy = self.all.get(&one.share)?.queue.copy(one.sequence)?;
            let stored = copy.message.as_ref()?;
            let left_ms = match stored.expires_at_ms() {
                0 => None,
                at => Some(at.saturating_sub(now_ms).max(1)),
            };
            // The node ends where that cannot be read.
            let publication = stored.publication().ok()?;
            let message = Publication {
                qos: 2,
                retain: one.retain,
                expiry_ms: left_ms,
                retain_index: 0,
                ..publication
            };
            let command = Enqueue {
                message: Some(message),
                publisher: Bytes::new(),
                key: Some(WillKey {
                    group: group.0 | MOVES,
                    key,
                    floor,
                }),
                to: Some(Addressee {
                    client: Bytes::copy_from_slice(&one.client),
                    epoch: one.epoch,
                    subscription_ids: (one.id != 0).then_some(one.id).into_iter().collect(),
                    connected: true,
                    replay: None,
                }),
                share: Bytes::new(),
                origin: None,
                assembled: None,
            };
            Some((key, command))
        })
    }

    /// What a member was given from a number on, as far as it fits.
    pub fn page(
        &self,
        text: &[u8],
        (client, epoch): (&[u8], u64),
        from: u64,
        room: (usize, u64),
    ) -> Vec<KeptCopy> {
        let text = std::str::from_utf8(text).unwrap_or_default();
        let Some(share) = self.all.get(text) else {
            return Vec::new();
        };
        let member = share.place_of(client).map(|at| &share.members[at]);
        let member = member.filter(|member| member.epoch == epoch);
        member.map_or(Vec::new(), |member| share.page(member, from, room))
    }

    /// A member as followers of the group know it.
    pub fn follower_of(share: &[u8], client: &[u8]) -> Arc<[u8]> {
        follower_of(share, client)
    }

    /// Where the member is that followers know by this; none where that is no member, or not connected.
    pub fn home_of(&self, follower: &[u8]) -> Option<NodeRef> {
        let (share, client) = member::parts_of(follower)?;
        let share = self.all.get(std::str::from_utf8(share).ok()?)?;
        share.members[share.place_of(client)?].node
    }

    /// Members whose node is gone, and what there is to commit for each.
    pub fn orphans(&self, is_gone: impl Fn(NodeRef) -> bool) -> impl Iterator<Item = LeaveShare> {
        let members = self.all.values().flat_map(|share| {
            let members = share.members.iter();
            members.map(|member| (&share.text, member))
        });
        let gone = members.filter(move |(_, member)| member.node.is_some_and(&is_gone));
        gone.map(|(text, member)| LeaveShare {
            ended: false,
            ..absent(text, member).ends()
        })
    }

    /// Members that are not connected.
    pub fn absent(&self) -> impl Iterator<Item = Absent> {
        self.all.values().flat_map(|share| {
            let away = share.members.iter().filter(|member| member.node.is_none());
            away.map(|member| absent(&share.text, member))
        })
    }

    /// What is wanted for a share; none where there is none.
    pub fn wanted(&self, text: &str) -> Option<GroupWants> {
        self.all.get(text).map(Share::wanted)
    }

    /// All, each with what its route has to say.
    pub fn iter(&self) -> impl Iterator<Item = (&str, GroupWants)> {
        self.all
            .iter()
            .map(|(text, share)| (&**text, share.wanted()))
    }

    /// What waits in each, and for whom.
    pub fn queues(&self) -> impl Iterator<Item = ShareQueue> {
        self.all.values().map(Share::holds)
    }

    /// Of all queues.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Panics where its parts contradict each other. For tests. Returns how many messages wait.
    pub(super) fn check_invariants(&self) -> u64 {
        let shares = self.all.values();
        let queues = shares.map(|share| {
            assert!(!share.members.is_empty(), "a share without members");
            share.check_invariants(&self.moves);
            (share.queue.bytes(), u64::from(share.queue.len()))
        });
        let (bytes, queued) = queues.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        assert_eq!(bytes, self.bytes);
        queued
    }
}

impl Share {
    fn wanted(&self) -> GroupWants {
        let wants = match self.limits.qos0 {
            true => Wants::All,
            false => Wants::Reliable,
        };
        GroupWants {
            wants: wants.into(),
            version: self.version,
        }
    }
}

fn absent(text: &str, member: &Member) -> Absent {
    Absent {
        share: Bytes::copy_from_slice(text.as_bytes()),
        client: Bytes::copy_from_slice(&member.client),
        epoch: member.epoch,
    }
}

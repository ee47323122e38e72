//! Copies shared subscriptions for a backup, and builds them from one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotte_proto::{BackupShare, JoinShare, QueueLimits};

use super::Shares;
use super::lane::Lane;
use super::member::{Member, Terms};
use super::share::Share;
use crate::group::sessions::queue::{Queue, QueueEntry};
use crate::group::sessions::watch::{Notes, SeenMove, Watch};
use crate::group::sessions::{Captured, Counts, PayloadFiles};

/// The shares that have a durable member, at one moment. It shares their queues with the state.
#[derive(Debug)]
pub struct FrozenShares {
    /// Each with its name and its version.
    all: Vec<(BackupShare, Arc<str>, u64, Queue)>,
    /// What the watch had noted: see [`Notes::moves`].
    moves: BTreeMap<(Arc<str>, u64, usize), SeenMove>,
    /// The keys of the moves that were not finished.
    pending: BTreeSet<u64>,
}

impl Shares {
    /// Adds the moves that began since the last call to the notes of a watch.
    pub(in crate::group::sessions) fn note_moves(&self, notes: &mut Notes) {
        let new = self.moves.iter();
        for (key, one) in new.skip_while(|(key, _)| *key <= notes.last_move_key) {
            let share = self.all.get(&one.share);
            if let Some(copy) = share.and_then(|share| share.queue.copy(one.sequence)) {
                let (client, copy) = (Arc::clone(&one.client), copy.clone());
                let place = (Arc::clone(&one.share), one.version, identity(&copy));
                let seen = SeenMove { key, client, copy };
                notes.moves.insert(place, seen);
            }
        }
        notes.last_move_key = self.moves.last_key;
    }

    /// Returns a point-in-time copy of the shares, and takes the notes of the watch.
    pub fn capture(&self, watch: &Watch) -> FrozenShares {
        let all = self.all.values().filter_map(|share| {
            let (head, text) = (share.backup_head()?, Arc::clone(&share.text));
            Some((head, text, share.version, share.queue.clone()))
        });
        FrozenShares {
            all: all.collect(),
            moves: std::mem::take(&mut watch.notes().moves),
            pending: self.moves.iter().map(|(key, _)| key).collect(),
        }
    }

    /// Creates a share if needed, and adds offline members.
    pub(in crate::group) fn load(&mut self, record: &BackupShare, limits: QueueLimits, index: u64) {
        let text = str::from_utf8(&record.share).unwrap_or_default();
        if record.merged_lanes > 0 {
            if let Some(share) = self.all.get_mut(text) {
                share.merged_lanes = record.merged_lanes;
            }
            return;
        }
        let entry = self.all.entry(text.into());
        let share = entry.or_insert_with(|| Share {
            lane: Lane::of_backup(record),
            ..Share::new(text, limits, index)
        });
        share.strategy = record.strategy.try_into().unwrap_or_default();
        for one in &record.members {
            let terms = Terms::of(&JoinShare {
                options: one.options,
                id: one.id,
                durable: true,
                ..JoinShare::default()
            });
            if share.place_of(&one.client).is_none() {
                let mut member = Member::new(text, &one.client, terms, share.next_number);
                member.epoch = one.epoch;
                share.members.push(member);
            }
        }
        share.handle_members_changed();
    }

    /// Changes the queue of a share that has no connected member. Returns `false` if there is no such share.
    pub(in crate::group::sessions) fn change_queue(
        &mut self,
        text: &[u8],
        change: impl FnOnce(&mut Queue),
    ) -> bool {
        let Some(share) = self.all.get_mut(str::from_utf8(text).unwrap_or_default()) else {
            return false;
        };
        change(&mut share.queue);
        share.note(self.spill_rule, &mut self.noted);
        true
    }

    /// Ends all shares. None may have a connected member.
    pub(in crate::group) fn clear(&mut self, counts: &mut Counts) {
        let all = std::mem::take(&mut self.all);
        all.into_values().for_each(|share| share.end(counts));
    }

    pub(in crate::group::sessions) fn len(&self) -> usize {
        self.all.len()
    }

    pub(in crate::group::sessions) fn files_mut(&mut self) -> &mut PayloadFiles {
        &mut self.files
    }
}

impl FrozenShares {
    /// Copies the shares with all messages that no member has settled. The sessions were copied earlier, and `has_arrived` tells by
    /// client and key which moves they hold. So a message that moves is in one place. Takes time linear in the copies.
    pub fn capture(self, has_arrived: impl Fn(&[u8], u64) -> bool) -> Vec<Captured> {
        let captured = self.all.into_iter().map(|(head, text, version, queue)| {
            let numbered = (queue.first()..).zip(queue.copies().iter());
            let waiting = numbered.filter(|(_, copy)| copy.message.is_some());
            let place = |identity| (Arc::clone(&text), version, identity);
            let is_unmoved = |(_, copy): &(u64, &QueueEntry)| {
                // Only a pending move removes a message. If a finished move left its message here, the session refused it.
                self.moves.get(&place(identity(copy))).is_none_or(|seen| {
                    has_arrived(&seen.client, seen.key) && !self.pending.contains(&seen.key)
                })
            };
            let moved = self.moves.range(place(0)..=place(usize::MAX));
            let late = moved.filter(|(_, seen)| !has_arrived(&seen.client, seen.key));
            // They go first, in the order of their moves. Their sequences may have been used again.
            let late = BTreeMap::from_iter(late.map(|(_, seen)| (seen.key, (0, &seen.copy))));
            let copies = late
                .into_values()
                .chain(waiting.filter(is_unmoved))
                .collect();
            Captured::of_share(head, copies, &queue)
        });
        captured.collect()
    }
}

/// Identifies the message of a copy for as long as the copy is held. Its sequence can change: see `Share::close_gaps`.
fn identity(copy: &QueueEntry) -> usize {
    let message = copy.message.as_ref();
    message.map_or(0, |message| Arc::as_ptr(message).addr())
}

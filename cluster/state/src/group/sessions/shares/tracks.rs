//! An index that tells which waiting message is next for a member. Messages that always go to the same member form a *track*. So
//! a join or leave takes time in proportion to the tracks. Only new rights visit the waiting messages. Snapshots omit the index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::returned::renumber_set;
use super::rights::KnownRights;
use crate::group::sessions::queue::Queue;

/// What decides the member of a message.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TrackKey {
    /// The hash slot of the topic.
    pub slot: u32,
    /// The members that have refused the message.
    pub refusers: Vec<Arc<[u8]>>,
    /// The sorted hashes of the rights that exclude it. Some may be of former members.
    pub excluding: Vec<u64>,
}

/// Messages are named by their sequences, and members by their places.
#[derive(Debug, Default)]
pub(super) struct Tracks {
    /// The messages whose track is not known yet.
    unsorted: BTreeSet<u64>,
    keys: BTreeMap<u64, Arc<TrackKey>>,
    /// No track is empty.
    tracks: BTreeMap<Arc<TrackKey>, Track>,
    /// The member and the first message of each track that has a member.
    heads: BTreeSet<(usize, u64)>,
    /// The members have changed since the tracks were assigned.
    is_stale: bool,
}

#[derive(Debug, Default)]
struct Track {
    member: Option<usize>,
    messages: BTreeSet<u64>,
}

impl Tracks {
    pub fn of(waiting: &BTreeSet<u64>) -> Self {
        Self {
            unsorted: waiting.clone(),
            ..Self::default()
        }
    }

    /// Adds a message, or notes that its key has changed.
    pub fn insert(&mut self, sequence: u64) {
        self.remove(sequence);
        self.unsorted.insert(sequence);
    }

    pub fn remove(&mut self, sequence: u64) {
        self.unsorted.remove(&sequence);
        let Some(key) = self.keys.remove(&sequence) else {
            return;
        };
        let track = self.tracks.get_mut(&key).expect("a key has a track");
        track.change(&mut self.heads, |messages| messages.remove(&sequence));
        if track.messages.is_empty() {
            self.tracks.remove(&key);
        }
    }

    /// Replaces the sequences below `end`. `new` must know them all.
    pub fn renumber(&mut self, end: u64, new: impl Fn(u64) -> Option<u64>) {
        let later = self.keys.split_off(&end);
        let earlier = std::mem::replace(&mut self.keys, later).into_iter();
        self.keys
            .extend(earlier.filter_map(|(sequence, key)| Some((new(sequence)?, key))));
        let sets = self.tracks.values_mut().map(|track| &mut track.messages);
        sets.chain([&mut self.unsorted])
            .for_each(|all| renumber_set(all, end, &new));
        self.heads = self.tracks.values().filter_map(Track::head).collect();
    }

    /// Notes that members have joined, left or changed places.
    pub fn handle_members_changed(&mut self) {
        self.is_stale = true;
    }

    /// Adds new rights to the keys of the messages that they exclude, and removes those that are no longer known.
    pub fn handle_new_rights(&mut self, hash: u64, rights: &KnownRights, queue: &Queue) {
        for (old, track) in std::mem::take(&mut self.tracks) {
            let (excluded, admitted): (Vec<u64>, Vec<u64>) = track
                .messages
                .iter()
                .partition(|one| rights.excludes(hash, queue, **one));
            for (messages, added) in [(excluded, Some(hash)), (admitted, None)]
                .into_iter()
                .filter(|(all, _)| !all.is_empty())
            {
                let kept = old
                    .excluding
                    .iter()
                    .copied()
                    .filter(|one| *one != hash && rights.contains(*one));
                let mut key = TrackKey {
                    slot: old.slot,
                    refusers: old.refusers.clone(),
                    excluding: kept.chain(added).collect(),
                };
                key.excluding.sort_unstable();
                let entry = self.tracks.entry(Arc::new(key));
                self.keys
                    .extend(messages.iter().map(|one| (*one, Arc::clone(entry.key()))));
                entry.or_default().messages.extend(messages);
            }
        }
        self.is_stale = true;
    }

    /// `None` if the message has no track yet.
    pub fn key_of(&self, sequence: u64) -> Option<&TrackKey> {
        self.keys.get(&sequence).map(Arc::as_ref)
    }

    /// Brings the index up to date. Call it before `first_for`.
    pub fn update(
        &mut self,
        key_of: impl Fn(u64) -> TrackKey,
        member_of: impl Fn(&TrackKey) -> Option<usize>,
    ) {
        if std::mem::take(&mut self.is_stale) {
            self.heads.clear();
            for (key, track) in &mut self.tracks {
                track.member = member_of(key);
                self.heads.extend(track.head());
            }
        }
        for sequence in std::mem::take(&mut self.unsorted) {
            let entry = self.tracks.entry(Arc::new(key_of(sequence)));
            self.keys.insert(sequence, Arc::clone(entry.key()));
            let track = entry.or_insert_with_key(|key| Track {
                member: member_of(key),
                messages: BTreeSet::new(),
            });
            track.change(&mut self.heads, |messages| messages.insert(sequence));
        }
    }

    /// The oldest message that waits for this member.
    pub fn first_for(&self, member: usize) -> Option<u64> {
        let mut heads = self.heads.range((member, 0)..=(member, u64::MAX));
        heads.next().map(|(_, sequence)| *sequence)
    }
}

impl Track {
    fn head(&self) -> Option<(usize, u64)> {
        self.member.zip(self.messages.first().copied())
    }

    fn change(
        &mut self,
        heads: &mut BTreeSet<(usize, u64)>,
        change: impl FnOnce(&mut BTreeSet<u64>) -> bool,
    ) {
        if let Some(head) = self.head() {
            heads.remove(&head);
        }
        change(&mut self.messages);
        heads.extend(self.head());
    }
}

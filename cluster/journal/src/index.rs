//! The in-memory state of the journal. For each group it holds the locations of the entries on disk, the purge boundary, the vote and
//! the most recent entries. The index never touches a file and has no lock of its own.
//!
//! A request changes the index when it is admitted, before it is durable, so reads see appended entries at once. Later the writer
//! reports the locations of the entries (`place`), or that it could not write them (`refuse`).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;

use super::lookup::{Found, OnDisk};
use super::{GroupId, JournalError, LogPosition, Record};

/// Bytes that a cached entry uses in addition to its data.
const CACHED_OVERHEAD: usize = 64;
/// Logs shorter than this are not worth shrinking.
const SHRINK_MIN: usize = 1024;

/// Where an entry is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// Only in the cache. The ticket identifies the request that carries the entry.
    Queued { ticket: u64 },
    /// The record starts at `offset` of the segment.
    Written { segment: u64, offset: u32 },
}

/// One entry of a group's log.
#[derive(Debug, Clone, Copy)]
struct Slot {
    term: u64,
    len: u32,
    place: Place,
}

#[derive(Debug, Default)]
struct Group {
    /// Index of the first slot; meaningless while there are none.
    first: u64,
    /// The log, without gaps. Entries that are still queued are at the end.
    slots: VecDeque<Slot>,
    /// Data of the most recent entries. Always includes all queued entries.
    cached: VecDeque<Bytes>,
    cached_bytes: usize,
    purged: Option<LogPosition>,
    vote: Option<Bytes>,
    /// Truncations and purges that took effect here and are not durable yet.
    removals: usize,
    /// The segment of the first entry before these removals began. It is kept until the removals are durable.
    held: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Index {
    groups: BTreeMap<GroupId, Group>,
    cached_bytes: usize,
    cache_max: usize,
}

fn cost(data: &Bytes) -> usize {
    data.len() + CACHED_OVERHEAD
}

impl Group {
    fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    fn last(&self) -> Option<LogPosition> {
        let slot = self.slots.back()?;
        Some(LogPosition {
            index: self.end() - 1,
            term: slot.term,
        })
    }

    /// The index that the next append must start with, or `None` if any index is allowed.
    fn expected(&self) -> Option<u64> {
        if self.slots.is_empty() {
            self.purged.map(|boundary| boundary.index + 1)
        } else {
            Some(self.end())
        }
    }

    fn push(&mut self, index: u64, slot: Slot) {
        if self.slots.is_empty() {
            self.first = index;
        }
        debug_assert_eq!(index, self.end());
        self.slots.push_back(slot);
    }

    /// Removes all entries from `from` on.
    fn cut_back(&mut self, from: u64) {
        let keep = usize::try_from(from.saturating_sub(self.first)).unwrap_or(usize::MAX);
        while self.slots.len() > keep {
            self.slots.pop_back();
            if let Some(data) = self.cached.pop_back() {
                self.cached_bytes -= cost(&data);
            }
        }
        self.shrink();
    }

    /// Removes all entries up to `upto`.
    fn cut_front(&mut self, upto: u64) {
        while !self.slots.is_empty() && self.first <= upto {
            self.slots.pop_front();
            self.first += 1;
            if self.cached.len() > self.slots.len()
                && let Some(data) = self.cached.pop_front()
            {
                self.cached_bytes -= cost(&data);
            }
        }
        self.shrink();
    }

    /// Gives memory back after the log became much shorter.
    fn shrink(&mut self) {
        if self.slots.capacity() > SHRINK_MIN && self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to(self.slots.len() * 2);
        }
        if self.cached.capacity() > SHRINK_MIN && self.cached.len() < self.cached.capacity() / 4 {
            self.cached.shrink_to(self.cached.len() * 2);
        }
    }

    /// Drops the oldest cached data that is on disk, while `is_too_much` says so.
    fn evict(&mut self, is_too_much: impl Fn(&Group) -> bool) {
        while !self.cached.is_empty() && is_too_much(self) {
            let oldest = self.slots.len() - self.cached.len();
            if matches!(self.slots[oldest].place, Place::Queued { .. }) {
                break;
            }
            match self.cached.pop_front() {
                Some(data) => self.cached_bytes -= cost(&data),
                None => break,
            }
        }
        self.shrink();
    }

    fn front_segment(&self) -> Option<u64> {
        match self.slots.front()?.place {
            Place::Written { segment, .. } => Some(segment),
            Place::Queued { .. } => None,
        }
    }

    /// The oldest segment that this group's log still needs.
    fn floor(&self) -> Option<u64> {
        match (self.held, self.front_segment()) {
            (Some(held), Some(front)) => Some(held.min(front)),
            (held, front) => held.or(front),
        }
    }

    fn hold(&mut self) {
        if self.held.is_none() && !self.slots.is_empty() {
            // If the first entry is not written yet, its segment is unknown, so keep all segments.
            self.held = Some(self.front_segment().unwrap_or(0));
        }
        self.removals += 1;
    }
}

impl Index {
    pub(super) fn new(cache_max: usize) -> Self {
        Self {
            groups: BTreeMap::new(),
            cached_bytes: 0,
            cache_max,
        }
    }

    // Admission: a valid request takes effect. An invalid request is a bug in the caller and changes nothing.

    pub(super) fn append(
        &mut self,
        id: GroupId,
        records: &[Record],
        ticket: u64,
    ) -> Result<(), JournalError> {
        let Some(head) = records.first() else {
            return Ok(());
        };
        let first = head.index;
        let known = self.groups.get(&id).and_then(Group::expected);
        for (expected, record) in (known.unwrap_or(first)..).zip(records) {
            if record.index != expected || record.index == u64::MAX {
                return Err(JournalError::Gap {
                    group: id,
                    expected,
                    index: record.index,
                });
            }
        }
        let group = self.groups.entry(id).or_default();
        for record in records {
            group.push(
                record.index,
                Slot {
                    term: record.term,
                    len: record.data.len() as u32,
                    place: Place::Queued { ticket },
                },
            );
            group.cached.push_back(record.data.clone());
            group.cached_bytes += cost(&record.data);
            self.cached_bytes += cost(&record.data);
        }
        Ok(())
    }

    pub(super) fn truncate(&mut self, id: GroupId, from: u64) -> Result<(), JournalError> {
        let group = self.groups.entry(id).or_default();
        if let Some(boundary) = group.purged.filter(|boundary| from <= boundary.index) {
            return Err(JournalError::Gap {
                group: id,
                expected: boundary.index + 1,
                index: from,
            });
        }
        group.hold();
        let before = group.cached_bytes;
        group.cut_back(from);
        self.cached_bytes -= before - group.cached_bytes;
        Ok(())
    }

    pub(super) fn reset(&mut self, id: GroupId) -> Result<(), JournalError> {
        self.groups.entry(id).or_default().purged = None;
        self.truncate(id, 0)
    }

    /// Returns the resulting purge boundary. A boundary at or below the current boundary changes nothing.
    pub(super) fn purge(
        &mut self,
        id: GroupId,
        upto: LogPosition,
    ) -> Result<LogPosition, JournalError> {
        let group = self.groups.entry(id).or_default();
        let hole = !group.slots.is_empty() && upto.index.saturating_add(1) < group.first;
        if (hole && group.purged.is_none()) || upto.index == u64::MAX {
            return Err(JournalError::Gap {
                group: id,
                expected: group.first.saturating_sub(1),
                index: upto.index,
            });
        }
        group.hold();
        let before = group.cached_bytes;
        group.cut_front(upto.index);
        self.cached_bytes -= before - group.cached_bytes;
        let boundary = group
            .purged
            .filter(|boundary| boundary.index >= upto.index)
            .unwrap_or(upto);
        group.purged = Some(boundary);
        Ok(boundary)
    }

    pub(super) fn save_vote(&mut self, id: GroupId, vote: Bytes) {
        self.groups.entry(id).or_default().vote = Some(vote);
    }

    // Reports from the writer.

    /// Stores the locations of the entries of request `ticket`, starting at index `first`. Skips entries removed in the meantime.
    pub(super) fn place(&mut self, id: GroupId, first: u64, ticket: u64, places: &[(u64, u32)]) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        for (index, &(segment, offset)) in (first..).zip(places) {
            let at = index
                .checked_sub(group.first)
                .and_then(|at| usize::try_from(at).ok());
            if let Some(slot) = at.and_then(|at| group.slots.get_mut(at))
                && slot.place == (Place::Queued { ticket })
            {
                slot.place = Place::Written { segment, offset };
            }
        }
    }

    /// Removes all entries of the group that are still queued.
    pub(super) fn refuse(&mut self, id: GroupId) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        let queued = |slot: &&Slot| matches!(slot.place, Place::Queued { .. });
        let count = group.slots.iter().rev().take_while(queued).count() as u64;
        let before = group.cached_bytes;
        group.cut_back(group.end() - count);
        self.cached_bytes -= before - group.cached_bytes;
    }

    /// Notes that a truncation or purge of the group has become durable.
    pub(super) fn settle(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.removals = group.removals.saturating_sub(1);
            if group.removals == 0 {
                group.held = None;
            }
        }
    }

    /// Drops the cached data of the written entries before `end`.
    pub(super) fn evict_before(&mut self, id: GroupId, end: u64) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        let before = group.cached_bytes;
        group.evict(|group| group.first + ((group.slots.len() - group.cached.len()) as u64) < end);
        self.cached_bytes -= before - group.cached_bytes;
    }

    /// Shrinks the cache to below its limit. Evicts from the group with the most cached bytes first.
    pub(super) fn evict(&mut self) {
        if self.cached_bytes <= self.cache_max {
            return;
        }
        // Go a little below the limit, so that the search does not run for every entry.
        let target = self.cache_max - self.cache_max / 8;
        for _ in 0..self.groups.len() {
            let Some(group) = self
                .groups
                .values_mut()
                .max_by_key(|group| group.cached_bytes)
            else {
                return;
            };
            let before = group.cached_bytes;
            let keep = before.saturating_sub(self.cached_bytes - target);
            group.evict(|group| group.cached_bytes > keep);
            self.cached_bytes -= before - group.cached_bytes;
            if self.cached_bytes <= target || before == group.cached_bytes {
                return;
            }
        }
    }

    // Replay at open. Records arrive in journal order, but the oldest ones may have been dropped.

    /// Adds an entry read from disk. Returns false if it does not follow the previous entry.
    pub(super) fn replay_entry(&mut self, id: GroupId, found: OnDisk) -> bool {
        let group = self.groups.entry(id).or_default();
        if found.index == u64::MAX || (!group.slots.is_empty() && found.index != group.end()) {
            return false;
        }
        group.push(
            found.index,
            Slot {
                term: found.term,
                len: found.len,
                place: Place::Written {
                    segment: found.segment,
                    offset: found.offset,
                },
            },
        );
        true
    }

    pub(super) fn replay_truncate(&mut self, id: GroupId, from: u64) {
        self.groups.entry(id).or_default().cut_back(from);
    }

    pub(super) fn replay_reset(&mut self, id: GroupId) {
        self.groups.entry(id).or_default().purged = None;
        self.replay_truncate(id, 0);
    }

    pub(super) fn replay_purge(&mut self, id: GroupId, upto: LogPosition) {
        let group = self.groups.entry(id).or_default();
        group.cut_front(upto.index);
        if group
            .purged
            .is_none_or(|boundary| boundary.index < upto.index)
        {
            group.purged = Some(upto);
        }
    }

    /// After replay, finds the first group whose log does not start right after its purge boundary. Returns the group, the missing
    /// index and the location of the group's first entry.
    pub(super) fn hole(&self) -> Option<(GroupId, u64, Place)> {
        self.groups.iter().find_map(|(id, group)| {
            let (boundary, slot) = (group.purged?, group.slots.front()?);
            (group.first != boundary.index + 1).then_some((*id, boundary.index + 1, slot.place))
        })
    }

    // Getters.

    pub(super) fn groups(&self) -> Vec<GroupId> {
        let holds = |group: &Group| {
            !group.slots.is_empty() || group.purged.is_some() || group.vote.is_some()
        };
        let held = self.groups.iter().filter(|(_, group)| holds(group));
        held.map(|(id, _)| *id).collect()
    }

    pub(super) fn first(&self, id: GroupId) -> Option<u64> {
        let group = self.groups.get(&id)?;
        (!group.slots.is_empty()).then_some(group.first)
    }

    pub(super) fn last(&self, id: GroupId) -> Option<LogPosition> {
        self.groups.get(&id)?.last()
    }

    /// The sizes of a log's entries in bytes, newest first.
    pub(super) fn sizes(&self, id: GroupId) -> impl Iterator<Item = u64> {
        let slots = self.groups.get(&id).into_iter();
        let slots = slots.flat_map(|group| group.slots.iter().rev());
        slots.map(|slot| u64::from(slot.len))
    }

    pub(super) fn term(&self, id: GroupId, index: u64) -> Option<u64> {
        let group = self.groups.get(&id)?;
        let at = usize::try_from(index.checked_sub(group.first)?).ok()?;
        Some(group.slots.get(at)?.term)
    }

    pub(super) fn purged(&self, id: GroupId) -> Option<LogPosition> {
        self.groups.get(&id)?.purged
    }

    pub(super) fn vote(&self, id: GroupId) -> Option<Bytes> {
        self.groups.get(&id)?.vote.clone()
    }

    pub(super) fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    pub(super) fn entries(&self) -> u64 {
        self.groups
            .values()
            .map(|group| group.slots.len() as u64)
            .sum()
    }

    /// The oldest segment that any log still needs.
    pub(super) fn floor(&self) -> Option<u64> {
        self.groups.values().filter_map(Group::floor).min()
    }

    /// The groups with entries in segments before `keep`, each with the index of its last such entry.
    pub(super) fn pinning(&self, keep: u64) -> Vec<(GroupId, u64)> {
        let is_old =
            |slot: &Slot| matches!(slot.place, Place::Written { segment, .. } if segment < keep);
        let last = |(id, group): (&GroupId, &Group)| {
            let old = group.slots.partition_point(is_old) as u64;
            (old > 0).then(|| (*id, group.first + old - 1))
        };
        self.groups.iter().filter_map(last).collect()
    }

    /// The entries of the group in `range` that exist, up to `max_bytes` of data but at least one.
    pub(super) fn find(&self, id: GroupId, range: &Range<u64>, max_bytes: usize) -> Vec<Found> {
        let mut found = Vec::new();
        let Some(group) = self.groups.get(&id) else {
            return found;
        };
        let start = range.start.max(group.first);
        let uncached = group.slots.len() - group.cached.len();
        let mut bytes = 0;
        for index in start..range.end.min(group.end()) {
            let at = (index - group.first) as usize;
            let slot = &group.slots[at];
            bytes += slot.len as usize;
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            let cached = at.checked_sub(uncached).and_then(|at| group.cached.get(at));
            found.push(match (cached, slot.place) {
                (Some(data), _) => Found::Cached(Record {
                    index,
                    term: slot.term,
                    data: data.clone(),
                }),
                (None, Place::Written { segment, offset }) => Found::OnDisk(OnDisk {
                    index,
                    term: slot.term,
                    len: slot.len,
                    segment,
                    offset,
                }),
                (None, Place::Queued { .. }) => unreachable!("queued entries are always cached"),
            });
        }
        found
    }
}

#[cfg(test)]
impl Index {
    pub(super) fn check_invariants(&self) {
        let mut total = 0;
        for group in self.groups.values() {
            assert!(group.cached.len() <= group.slots.len());
            let bytes: usize = group.cached.iter().map(cost).sum();
            assert_eq!(bytes, group.cached_bytes);
            total += bytes;
            let queued = |slot: &Slot| matches!(slot.place, Place::Queued { .. });
            let first_queued = group
                .slots
                .iter()
                .position(queued)
                .unwrap_or(group.slots.len());
            assert!(group.slots.iter().skip(first_queued).all(queued));
            assert!(group.slots.len() - group.cached.len() <= first_queued);
            if let (Some(boundary), false) = (group.purged, group.slots.is_empty()) {
                assert_eq!(group.first, boundary.index + 1);
            }
        }
        assert_eq!(total, self.cached_bytes);
    }
}

//! What publishers, readers and the meta leader do with *leftovers*: the retained messages of the meta group that fit a new pattern.
//! A leftover is valid until the group of its owner has taken it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotte_cluster_state::assemblies::PART_BYTES;
use flotte_cluster_state::meta::{MetaState, Retained};
use flotte_cluster_types::id::GroupId;
use flotte_proto::{Adopt, RetainedRecord, TakenAsked};

use super::{Found, Page};

/// A step of the leader ends with the message that takes it above this memory. Until its drop, the cluster holds it twice.
const STEP_BYTES: u64 = 2 << 20;
/// A reader's page ends with the topic that takes its questions above this size. They share the stream with consensus.
const ASKED_BYTES: usize = 128 << 10;

/// Tells whether a leftover must go to its group in parts.
pub fn is_large(retained: &Retained) -> bool {
    retained.properties().len() + retained.payload().len() > PART_BYTES
}

/// The command with which a publisher brings a leftover. `now_ms` is the state time of the meta group.
pub fn adopt_one(retained: &Retained, number: u64, now_ms: u64) -> Adopt {
    Adopt {
        number,
        leftovers: vec![record_of(retained)],
        time_ms: now_ms,
        ..Adopt::default()
    }
}

fn record_of(retained: &Retained) -> RetainedRecord {
    RetainedRecord {
        message: Some(retained.message()),
        index: retained.index(),
        time_ms: retained.time_ms(),
        payload_bytes: 0,
    }
}

/// The next leftovers that the meta leader moves. All earlier ones must be in their groups.
#[derive(Debug, Default)]
pub struct MoveStep {
    number: u64,
    groups: BTreeMap<GroupId, Vec<Retained>>,
    /// The topic after which the next step begins. `None` for the last step.
    pub next: Option<String>,
}

impl MoveStep {
    /// Reads up to `limit` leftovers that follow the topic `after`. Returns `None` unless the move with this number runs.
    pub fn read(meta: &MetaState, number: u64, after: Option<&str>, limit: usize) -> Option<Self> {
        let patterns = meta.device_patterns();
        let (pattern, _) = patterns
            .moving()
            .filter(|(_, running)| *running == number)?;
        let mut all = Vec::new();
        let mut next = (meta.retained().tree())
            .page(pattern.filter(), after, limit, |one| all.push(one.clone()));
        let (mut groups, mut bytes) = (BTreeMap::<_, Vec<_>>::new(), 0);
        for one in all {
            bytes += one.memory();
            if let Some(group) = patterns.declared().group_of(one.topic()) {
                groups.entry(group).or_default().push(one.clone());
            }
            if bytes >= STEP_BYTES {
                next = Some(String::from_utf8_lossy(one.topic()).into_owned());
                break;
            }
        }
        Some(Self {
            number,
            groups,
            next,
        })
    }

    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.groups.keys().copied()
    }

    /// The commands for a group. Each must be committed before the next. A large leftover has one of its own.
    pub fn commands(&self, group: GroupId, now_ms: u64) -> Vec<Adopt> {
        let (mut commands, mut bytes) = (Vec::<Adopt>::new(), 0);
        for one in self.groups.get(&group).into_iter().flatten() {
            bytes += one.memory();
            match commands.last_mut().filter(|_| bytes <= PART_BYTES as u64) {
                Some(last) => last.leftovers.push(record_of(one)),
                None => {
                    bytes = one.memory();
                    commands.push(Adopt {
                        in_order: true,
                        ..adopt_one(one, self.number, now_ms)
                    });
                }
            }
        }
        commands
    }

    /// What the meta group drops once all commands are committed.
    pub fn topics(&self) -> Vec<Bytes> {
        let all = self.groups.values().flatten();
        all.map(|one| Bytes::copy_from_slice(one.topic())).collect()
    }
}

/// The leftovers in a page of the meta group, by the groups of their owners. A reader asks each group which of them it has taken,
/// and then reads the group from a replica that is at least as far.
#[derive(Debug, Default)]
pub struct Leftovers {
    number: u64,
    groups: BTreeMap<GroupId, Vec<Found>>,
}

impl Leftovers {
    /// Removes them from the page, which was read from this state.
    pub fn split_off(page: &mut Page, meta: &MetaState) -> Self {
        let patterns = meta.device_patterns();
        let Some((_, number)) = patterns.moving() else {
            return Self::default();
        };
        let mut bytes = 0;
        let is_asked = |one: &&Found| {
            let fits = bytes < ASKED_BYTES;
            bytes += one.retained.topic().len();
            fits
        };
        page.truncate(page.found.iter().take_while(is_asked).count());
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for one in std::mem::take(&mut page.found) {
            match patterns.declared().group_of(one.retained.topic()) {
                Some(group) => groups.entry(group).or_default().push(one),
                None => page.found.push(one),
            }
        }
        Self { number, groups }
    }

    /// Returns `None` if the page has no leftover of this group.
    pub fn question(&self, group: GroupId) -> Option<TakenAsked> {
        let all = self.groups.get(&group)?.iter();
        Some(TakenAsked {
            number: self.number,
            topics: all
                .map(|one| Bytes::copy_from_slice(one.retained.topic()))
                .collect(),
        })
    }

    /// Adds the leftovers that are not `taken` to a page of their group. [`Page::merge`] puts them in order.
    pub fn add_valid(&self, group: GroupId, taken: &[bool], page: &mut Page) {
        let all = self.groups.get(&group).into_iter().flatten().zip(taken);
        let valid = Vec::from_iter(all.filter(|(_, is_taken)| !**is_taken).map(|(one, _)| one));
        // The group may have taken one since its answer. A newer message arrives live.
        let topics = BTreeSet::from_iter(valid.iter().map(|one| one.retained.topic()));
        page.found
            .retain(|one| !topics.contains(one.retained.topic()));
        page.found.extend(valid.into_iter().cloned());
    }
}

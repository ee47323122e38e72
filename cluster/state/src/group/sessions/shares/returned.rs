//! The messages that members of a shared subscription gave back, and which members have refused them. A member refuses a message
//! that it may not read. It is not asked again before its rights change, so no message circles for ever. Messages that wait for
//! the member of their topic are here too: see `assigning`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::tracks::{TrackKey, Tracks};

type Client = Arc<[u8]>;

/// Messages are named by their sequence numbers. Bounded by the length of the queue and the number of members.
#[derive(Debug, Default)]
pub(super) struct Returned {
    /// The messages that wait for another member.
    waiting: BTreeSet<u64>,
    /// What each member has refused. Such a message waits, or is assigned to another member. No set is empty.
    refused: BTreeMap<Client, BTreeSet<u64>>,
    /// For each member, a sequence below which it has refused all waiting messages. It only shortens the search, so snapshots
    /// omit it.
    refused_below: BTreeMap<Client, u64>,
    /// Set while messages wait for particular members.
    pub tracks: Option<Tracks>,
}

impl Returned {
    pub fn waiting(&self) -> &BTreeSet<u64> {
        &self.waiting
    }

    /// Lets a message wait. Returns `false` if it waits already.
    pub fn insert(&mut self, sequence: u64) -> bool {
        for (client, below) in &mut self.refused_below {
            if !is_refused_by(&self.refused, sequence, client) {
                *below = sequence.min(*below);
            }
        }
        if let Some(tracks) = &mut self.tracks {
            tracks.insert(sequence);
        }
        self.waiting.insert(sequence)
    }

    /// Takes this message. Returns `false` if it does not wait.
    pub fn remove(&mut self, sequence: u64) -> bool {
        if let Some(tracks) = &mut self.tracks {
            tracks.remove(sequence);
        }
        self.waiting.remove(&sequence)
    }

    /// Returns the waiting messages by member. `key_of` gets a message and its refusers.
    pub fn tracks(
        &mut self,
        key_of: impl Fn(u64, Vec<Client>) -> TrackKey,
        member_of: impl Fn(&TrackKey) -> Option<usize>,
    ) -> &Tracks {
        let tracks = self.tracks.get_or_insert_with(|| Tracks::of(&self.waiting));
        tracks.update(
            |sequence| key_of(sequence, refusers(&self.refused, sequence)),
            member_of,
        );
        tracks
    }

    /// Notes that members have joined, left or changed places.
    pub fn handle_members_changed(&mut self) {
        if let Some(tracks) = &mut self.tracks {
            tracks.handle_members_changed();
        }
    }

    /// Takes the oldest waiting message that one of these members has not refused. Each member comes with a sequence number, and
    /// takes only messages below it.
    pub fn take<'a>(
        &mut self,
        mut clients: impl Iterator<Item = (&'a Client, u64)>,
    ) -> Option<u64> {
        self.tracks = None;
        if self.refused.is_empty() {
            let first = *self.waiting.first()?;
            return clients
                .any(|(_, end)| first < end)
                .then(|| self.waiting.pop_first())?;
        }
        let sequence = clients
            .filter_map(|(client, end)| self.first_for(client).filter(|first| *first < end))
            .min()?;
        self.waiting.take(&sequence)
    }

    fn first_for(&mut self, client: &Client) -> Option<u64> {
        let from = self.refused_below.get(client).copied().unwrap_or(0);
        let mut later = self.waiting.range(from..).copied();
        let first = later.find(|sequence| !self.is_refused_by(*sequence, client));
        let below = first.unwrap_or(u64::MAX);
        self.refused_below.insert(Arc::clone(client), below);
        first
    }

    /// Records a refusal. Call it before the message waits again.
    pub fn refuse(&mut self, sequence: u64, client: &Client) {
        let refused = self.refused.entry(Arc::clone(client)).or_default();
        refused.insert(sequence);
    }

    pub fn is_refused_by(&self, sequence: u64, client: &[u8]) -> bool {
        is_refused_by(&self.refused, sequence, client)
    }

    pub fn refusers(&self, sequence: u64) -> Vec<Client> {
        refusers(&self.refused, sequence)
    }

    /// The waiting messages that all of the share's `members` have refused.
    pub fn refused_by_all(&self, members: usize) -> Vec<u64> {
        let all = || self.refused.values();
        let fewest = all().min_by_key(|refused| refused.len());
        let found = fewest.filter(|_| self.refused.len() == members);
        let found = found.into_iter().flatten().copied();
        let found = found.filter(|one| all().all(|refused| refused.contains(one)));
        found.filter(|one| self.waiting.contains(one)).collect()
    }

    /// The oldest waiting message that a member has refused.
    pub fn first_refused(&self) -> Option<u64> {
        let all = self.refused.values();
        let firsts =
            all.filter_map(|refused| refused.iter().find(|one| self.waiting.contains(*one)));
        firsts.min().copied()
    }

    /// The messages that a member has refused.
    pub fn refusals(&self, client: &[u8]) -> Vec<u64> {
        let refused = self.refused.get(client).into_iter();
        refused.flatten().copied().collect()
    }

    pub fn has_refusals(&self) -> bool {
        !self.refused.is_empty()
    }

    pub fn refusal_count(&self, client: &[u8]) -> usize {
        self.refused.get(client).map_or(0, BTreeSet::len)
    }

    pub fn forget_message(&mut self, sequence: u64) {
        self.remove(sequence);
        self.refused.retain(|_, refused| {
            refused.remove(&sequence);
            !refused.is_empty()
        });
    }

    pub fn forget_member(&mut self, client: &[u8]) {
        self.refused_below.remove(client);
        let refused = self.refused.remove(client).unwrap_or_default();
        if let Some(tracks) = &mut self.tracks {
            let waiting = refused.iter().filter(|one| self.waiting.contains(*one));
            waiting.for_each(|sequence| tracks.insert(*sequence));
        }
    }

    /// Replaces the sequences below `end`. It takes time linear in their number.
    pub fn renumber(&mut self, end: u64, new: impl Fn(u64) -> Option<u64>) {
        if let Some(tracks) = &mut self.tracks {
            tracks.renumber(end, &new);
        }
        for all in self.refused.values_mut().chain([&mut self.waiting]) {
            renumber_set(all, end, &new);
        }
        self.refused_below.retain(|_, below| *below >= end);
    }
}

fn is_refused_by(refused: &BTreeMap<Client, BTreeSet<u64>>, sequence: u64, client: &[u8]) -> bool {
    let refused = refused.get(client);
    refused.is_some_and(|refused| refused.contains(&sequence))
}

fn refusers(refused: &BTreeMap<Client, BTreeSet<u64>>, sequence: u64) -> Vec<Client> {
    let found = refused.iter().filter(|(_, all)| all.contains(&sequence));
    found.map(|(client, _)| Arc::clone(client)).collect()
}

/// Replaces the sequences below `end`, in a time that grows only with their number.
pub(super) fn renumber_set(all: &mut BTreeSet<u64>, end: u64, new: impl Fn(u64) -> Option<u64>) {
    if all.first().is_none_or(|first| *first >= end) {
        return;
    }
    let later = all.split_off(&end);
    let earlier = std::mem::replace(all, later);
    if earlier.len() >= all.len() {
        *all = earlier
            .into_iter()
            .filter_map(new)
            .chain(std::mem::take(all))
            .collect();
    } else {
        all.extend(earlier.into_iter().filter_map(new));
    }
}

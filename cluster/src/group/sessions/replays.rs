//! Retained messages that a client has yet to get by its subscriptions. What there is to get stands elsewhere; here is how far it came, so that
//! a connection that ends in the middle loses none.

use std::collections::BTreeMap;

use flotte_proto::{Replay, ReplayStep, Replayed};

/// The replays of one session that are not finished, by the text of their filters. Most sessions have none.
#[derive(Debug, Clone, Default)]
pub(super) struct Replays(BTreeMap<Box<str>, Standing>);

/// Where a replay stands.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Standing {
    /// Index of the Subscribe that asked for it.
    since: u64,
    /// The client has all up to this topic.
    after: Box<str>,
}

impl Replays {
    /// A subscription asks for one, in the place of a former one.
    pub fn begin(&mut self, filter: &str, since: u64, after: &[u8]) {
        let after = std::str::from_utf8(after).unwrap_or_default().into();
        self.0.insert(filter.into(), Standing { since, after });
    }

    /// The subscription is no more, or its replay is finished.
    pub fn end(&mut self, filter: &str) {
        self.0.remove(filter);
        if self.0.is_empty() {
            // A tree keeps its last node: 500 bytes for each session.
            self.0 = BTreeMap::new();
        }
    }

    /// That of a filter, for whoever goes on with it.
    pub fn of(&self, filter: &str) -> Option<Replay> {
        let standing = self.0.get(filter)?;
        Some(Replay {
            since: standing.since,
            after: standing.after.as_bytes().to_vec().into(),
        })
    }

    /// Whether a step may be taken: those before it were.
    pub fn stands_at(&self, step: &ReplayStep) -> bool {
        let standing = self.of(std::str::from_utf8(&step.filter).unwrap_or_default());
        standing
            .is_some_and(|standing| standing.since == step.since && standing.after == step.after)
    }

    /// The client has more, by one that was asked for at this index. What it has by a former one does not count.
    pub fn handle(&mut self, replayed: &Replayed) {
        let filter = std::str::from_utf8(&replayed.filter).unwrap_or_default();
        if self
            .of(filter)
            .is_none_or(|standing| standing.since != replayed.since)
        {
            return;
        }
        match &replayed.upto {
            Some(topic) => self.begin(filter, replayed.since, topic),
            None => self.end(filter),
        }
    }
}

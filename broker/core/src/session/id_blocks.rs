//! The packet ids of the shared subscriptions of one durable session.

use std::collections::BTreeMap;

use flotte_mqtt::session::IdBlock;
use flotte_mqtt::topic::SubscriptionFilter;

use crate::router::key_of;

/// No ids are free after this many subscriptions have chosen.
const CHOOSERS_MAX: usize = 12;

#[derive(Debug, Default)]
pub struct IdBlocks {
    /// The blocks that are stored with the subscriptions.
    own: BTreeMap<SubscriptionFilter, IdBlock>,
    /// The ids that added lanes use on this connection. The home group of such a queue keeps the own block.
    added: BTreeMap<SubscriptionFilter, IdBlock>,
}

impl IdBlocks {
    /// Returns the block of a subscription, and chooses one if it has none. Lanes that divide it want a wide one.
    pub fn own(&mut self, filter: &SubscriptionFilter, is_divided: bool) -> IdBlock {
        self.own.get(filter).copied().unwrap_or_else(|| {
            let block = match is_divided {
                false => IdBlock::choose(hash_of(filter), self.taken()),
                true => IdBlock::choose_wide(hash_of(filter), self.taken()),
            };
            self.own.insert(filter.clone().compact(), block);
            block
        })
    }

    /// The ids that added lanes would get. All subscriptions choose in turn, whether they need ids or not. So the result is the same
    /// on each connection, in whichever order the queues get lanes.
    pub fn for_added_lanes(&self, filter: &SubscriptionFilter) -> IdBlock {
        self.added.get(filter).copied().unwrap_or_else(|| {
            let mut taken = Vec::from_iter(self.taken());
            let earlier = self.own.range(..filter).map(|(other, _)| other);
            for other in earlier
                .filter(|other| !self.added.contains_key(other))
                .take(CHOOSERS_MAX)
            {
                taken.push(IdBlock::choose_added(hash_of(other), &taken));
            }
            IdBlock::choose_added(hash_of(filter), &taken)
        })
    }

    /// Like `for_added_lanes`, and keeps later subscriptions away from these ids.
    pub fn take_for_added_lanes(&mut self, filter: &SubscriptionFilter) -> IdBlock {
        let block = self.for_added_lanes(filter);
        if self.own.contains_key(filter) {
            self.added.insert(filter.clone().compact(), block);
        }
        block
    }

    /// Takes over the block that was stored with a subscription, if any.
    pub fn restore(&mut self, filter: &SubscriptionFilter, number: u32) {
        if let Some(block) = IdBlock::stored(hash_of(filter), number) {
            self.own.insert(filter.clone(), block);
        }
    }

    /// Frees the ids of a subscription that has ended.
    pub fn free(&mut self, filter: &SubscriptionFilter) {
        self.own.remove(filter);
        self.added.remove(filter);
    }

    fn taken(&self) -> impl Iterator<Item = IdBlock> + Clone {
        self.own.values().chain(self.added.values()).copied()
    }
}

fn hash_of(filter: &SubscriptionFilter) -> u64 {
    key_of(&filter.to_string())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn added_lanes_get_wide_ids_of_their_own_in_any_order() {
        for session in 0..100 {
            let filters = ["a", "b", "c"].map(|name| {
                SubscriptionFilter::try_from(format!("$share/{name}/{session}").as_str()).unwrap()
            });
            let [first, second] = [[0, 1, 2], [2, 0, 1]].map(|order| {
                let mut blocks = IdBlocks::default();
                filters.iter().for_each(|one| _ = blocks.own(one, false));
                for at in order {
                    assert_eq!(blocks.take_for_added_lanes(&filters[at]).ids(), 4_096);
                }
                blocks.own(
                    &SubscriptionFilter::try_from("$share/later/t").unwrap(),
                    true,
                );
                Vec::from_iter(blocks.taken())
            });
            assert_eq!(first, second);
            let ids = first
                .iter()
                .flat_map(|one| (0..one.ids()).map(|at| one.packet_id(at.into())));
            assert_eq!(BTreeSet::from_iter(ids.clone()).len(), ids.count());
        }
    }
}

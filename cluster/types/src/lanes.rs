//! Where the queue of a shared subscription lies. A queue with *lanes* has a part in several session groups, and all messages of
//! one publisher go to the same part. These rules must be the same in all versions.

use crate::id::GroupId;

/// The session groups that keep the queue of one shared subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lanes {
    /// The group that decides whether the queue exists. A hash of `$share/NAME/FILTER` selects it.
    pub home: GroupId,
    /// The groups from 1 to this number take messages. With 0, the queue has no lanes, and `home` takes all messages.
    pub count: u32,
}

impl Lanes {
    /// The group that takes the messages of a publisher.
    pub fn group_of(self, publisher: &[u8]) -> GroupId {
        match self.count {
            0 => self.home,
            count => GroupId::of(publisher, count),
        }
    }

    /// The groups with a lane, except the home group.
    pub fn others(self) -> impl Iterator<Item = GroupId> {
        let all = (1..=self.count).map(GroupId);
        all.filter(move |group| *group != self.home)
    }

    /// The lanes of a queue that had `count` lanes, in a cluster of `groups` session groups. The new count divides the old one, so
    /// all publishers of an old lane use the same new lane.
    pub fn restored(home: GroupId, count: u32, groups: u32) -> Lanes {
        let mut fitting = (2..=count.min(groups)).rev();
        let count = fitting.find(|new| count.is_multiple_of(*new)).unwrap_or(0);
        Lanes { home, count }
    }

    /// The group that takes the messages which group `old` held before a restore.
    pub fn heir_of(self, old: GroupId) -> GroupId {
        let place = old.0.saturating_sub(1).checked_rem(self.count);
        place.map_or(self.home, |place| GroupId(1 + place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_publisher_finds_its_messages_after_a_restore_into_any_number_of_groups() {
        let home = GroupId(1);
        for (count, groups) in (0..=64).flat_map(|count| (1..=64).map(move |new| (count, new))) {
            let (old, new) = (Lanes { home, count }, Lanes::restored(home, count, groups));
            assert!(new.count <= groups);
            for publisher in (0..20u8).map(|number| [number]) {
                let heir = new.heir_of(old.group_of(&publisher));
                assert_eq!(heir, new.group_of(&publisher), "{count} into {groups}");
            }
        }
        let counts = [64, 8, 6, 1].map(|groups| Lanes::restored(home, 8, groups).count);
        assert_eq!(counts, [8, 8, 4, 0]);
    }
}

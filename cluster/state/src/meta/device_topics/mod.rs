//! The patterns of device topics, and the steps that add one. After PROPOSE, no retained message of the meta group fits the
//! declared pattern. After PROPOSE_MOVE, such messages are [`leftovers`], and the pattern becomes active once they have moved.
//!
//! ```text
//!          PROPOSE                 DECLARE               ACTIVATE
//!  (none) ---------> proposed -----------------> declared -----------> active
//!     ^                 |    no message was found         barrier passed  ^
//!     +-- WITHDRAW, or a Retain that fits                                 |
//!                                                                         |
//!        PROPOSE_MOVE              DECLARE               ACTIVATE         |
//!  (none) ---------> proposed -----------------> moving ------------------+
//!                            barrier passed      |    ^   no leftover remains
//!                                                +DROP+
//! ```

mod leftovers;

use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::{DevicePattern, DeviceTopics, TopicFilter};
use flotte_proto::change_device_topics::Step;
use flotte_proto::{
    ChangeDeviceTopics, DeviceOwner, DeviceTopicsRecord, PatternMove, RefusedReply,
};
use prost::Message;

use super::state::{Effects, MetaState};

/// Patterns, and the session groups to which they lead.
#[derive(Debug, Clone, Default)]
pub struct DeviceGroups {
    topics: DeviceTopics,
    groups: u32,
}

/// The owner of a device topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopicOwner {
    pub group: GroupId,
    pub place: DeviceOwner,
}

impl DeviceGroups {
    pub fn topics(&self) -> &DeviceTopics {
        &self.topics
    }

    pub fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// The owner of a topic, or of all topics that a filter matches.
    pub fn owner_of(&self, text: &str) -> Option<TopicOwner> {
        let (pattern, level, client) = self.topics.place_of(text)?;
        Some(TopicOwner {
            group: GroupId::of(client.as_bytes(), self.groups),
            place: DeviceOwner {
                pattern: pattern as u32,
                level: level as u32,
            },
        })
    }

    /// The group of that owner.
    pub fn group_of(&self, text: &[u8]) -> Option<GroupId> {
        let text = str::from_utf8(text).ok()?;
        self.owner_of(text).map(|owner| owner.group)
    }

    /// Tells whether all messages that a filter matches go to this group anyway, so that the filter needs no route to it.
    pub fn leads_to(&self, filter: &[u8], group: GroupId) -> bool {
        self.group_of(filter) == Some(group)
    }

    /// The groups that may hold retained messages for a filter, in order.
    pub fn groups_in(&self, filter: &TopicFilter) -> Vec<GroupId> {
        let mut groups = Vec::new();
        for owner in self.topics.owners_in(filter) {
            match owner {
                Some(client) => groups.push(GroupId::of(client.as_bytes(), self.groups)),
                None => return (1..=self.groups).map(GroupId).collect(),
            }
        }
        groups.sort_unstable();
        groups.dedup();
        groups
    }
}

/// The patterns of a cluster.
#[derive(Debug, Default)]
pub struct DevicePatterns {
    declared: Arc<DeviceGroups>,
    /// The first of the declared patterns.
    active: Arc<DeviceGroups>,
    /// With the index of its PROPOSE.
    proposed: Option<(DevicePattern, u64)>,
    /// The proposal came from PROPOSE_MOVE.
    proposes_move: bool,
    last_move: Option<PatternMove>,
}

impl DevicePatterns {
    /// The patterns whose messages go to the groups of their owners.
    pub fn declared(&self) -> &Arc<DeviceGroups> {
        &self.declared
    }

    /// The patterns that every serving node knows. Only these allow leaving out a route.
    pub fn active(&self) -> &Arc<DeviceGroups> {
        &self.active
    }

    /// The last declared pattern, unless it is active.
    pub fn inactive(&self) -> Option<&DevicePattern> {
        let active = self.active.topics.patterns().len();
        self.declared.topics.patterns()[active..].last()
    }

    /// The pattern whose move has yet to begin, with the index of its proposal.
    pub fn proposed_move(&self) -> Option<&(DevicePattern, u64)> {
        self.proposed.as_ref().filter(|_| self.proposes_move)
    }

    /// The pattern whose retained messages are moving, with the number of the move.
    pub fn moving(&self) -> Option<(&DevicePattern, u64)> {
        let (last, pattern) = (self.last_move.as_ref()?, self.inactive()?);
        (pattern.as_str() == last.pattern).then_some((pattern, last.number))
    }

    /// The pattern of [`DevicePatterns::proposed_move`] or [`DevicePatterns::moving`].
    pub fn adding(&self) -> Option<&DevicePattern> {
        let proposed = self.proposed_move().map(|(pattern, _)| pattern);
        proposed.or(self.moving().map(|(pattern, _)| pattern))
    }

    /// Rises whenever a move begins or drops leftovers. An earlier index of a session group may lack these messages.
    pub fn changed_index(&self) -> u64 {
        self.last_move.as_ref().map_or(0, |last| last.changed_index)
    }

    /// Tells whether a topic may be about to become a device topic.
    pub fn is_proposed(&self, topic: &str) -> bool {
        let proposed = self.proposed.as_ref();
        proposed.is_some_and(|(pattern, _)| pattern.owner_of(topic).is_some())
    }

    /// Tells whether the meta group may retain a message on this topic. If so, no pattern that would hide it stays proposed.
    pub(super) fn admit(&mut self, topic: &str) -> bool {
        if self.is_proposed(topic) && !self.proposes_move {
            self.proposed = None;
        }
        self.declared.owner_of(topic).is_none()
    }

    fn set(&mut self, declared: DeviceTopics, active: usize, groups: u32) {
        let mut topics = DeviceTopics::default();
        for pattern in declared.patterns().iter().take(active) {
            // These patterns are part of a valid set.
            let _ = topics.add(pattern.clone());
        }
        let share = |topics| Arc::new(DeviceGroups { topics, groups });
        (self.declared, self.active) = (share(declared), share(topics));
    }

    /// Returns `None` if there is nothing to record.
    pub(super) fn record(&self) -> Option<DeviceTopicsRecord> {
        let (declared, proposed) = (self.declared.topics.patterns(), self.proposed.as_ref());
        (!declared.is_empty() || proposed.is_some()).then(|| DeviceTopicsRecord {
            declared: declared.iter().map(ToString::to_string).collect(),
            active: self.active.topics.patterns().len() as u32,
            proposed: proposed.map_or(String::new(), |(pattern, _)| pattern.to_string()),
            proposed_index: proposed.map_or(0, |(_, index)| *index),
            proposes_move: self.proposed_move().is_some(),
            last_move: self.last_move.clone(),
        })
    }

    pub(super) fn restore(
        &mut self,
        record: &DeviceTopicsRecord,
        groups: u32,
    ) -> Result<(), String> {
        let declared = DeviceTopics::parse(&record.declared)?;
        self.set(declared, record.active as usize, groups);
        let proposed = DevicePattern::parse(&record.proposed).ok();
        self.proposed = proposed.map(|pattern| (pattern, record.proposed_index));
        (self.proposes_move, self.last_move) = (record.proposes_move, record.last_move.clone());
        Ok(())
    }
}

impl MetaState {
    pub fn device_patterns(&self) -> &DevicePatterns {
        &self.devices
    }

    /// The patterns of a new cluster are active at once, because every node applies them before it serves.
    pub(super) fn found_device_topics(&mut self, patterns: &[String]) {
        if self.level >= FeatureLevel::DEVICE_TOPICS
            && let Ok(topics) = DeviceTopics::parse(patterns)
        {
            let groups = self.settings.session_groups;
            self.devices.set(topics, patterns.len(), groups);
        }
    }

    /// Returns the encoded [`RefusedReply`].
    pub(super) fn change_device_topics(
        &mut self,
        change: &ChangeDeviceTopics,
        effects: &mut Effects,
    ) -> Bytes {
        let reason = self.take_device_step(change, effects).err();
        let reason = reason.unwrap_or_default();
        RefusedReply { reason }.encode_to_vec().into()
    }

    fn take_device_step(
        &mut self,
        change: &ChangeDeviceTopics,
        effects: &mut Effects,
    ) -> Result<(), String> {
        let (is_restoring, groups) = (self.is_restoring(), self.settings.session_groups);
        let busy = |other: &DevicePattern| {
            format!(
                "the pattern `{other}` is still being added: wait until `flotte ctl device-topics` shows it as active"
            )
        };
        let devices = &mut self.devices;
        let mut declared = devices.declared.topics.clone();
        let active = devices.active.topics.patterns().len();
        let is_meant = |(pattern, index): &mut (DevicePattern, u64)| {
            pattern.as_str() == change.pattern && *index == change.proposed_index
        };
        match change.step() {
            Step::None => {}
            Step::Withdraw => drop(devices.proposed.take_if(is_meant)),
            Step::Drop => self.drop_leftovers(&change.topics),
            // A restore chooses the group of each message by the patterns at its beginning.
            Step::Propose | Step::ProposeMove | Step::Declare if is_restoring => {
                return Err("a restore is unfinished".into());
            }
            step @ (Step::Propose | Step::ProposeMove) => {
                let moves = step == Step::ProposeMove;
                let pattern =
                    DevicePattern::parse(&change.pattern).map_err(|why| why.to_string())?;
                let is_known =
                    declared.patterns().contains(&pattern) || devices.adding() == Some(&pattern);
                if moves && is_known {
                    return Ok(());
                }
                declared.check(&pattern).map_err(|why| why.to_string())?;
                if let Some(other) = devices.adding().or(devices.inactive().filter(|_| moves)) {
                    return Err(busy(other));
                }
                (devices.proposed, devices.proposes_move) = (Some((pattern, self.index)), moves);
                // This wakes the task that makes the move.
                effects.membership |= moves;
            }
            Step::Declare => {
                let (pattern, _) = devices.proposed.take_if(is_meant).ok_or(
                    "a message that fits the pattern was retained meanwhile, or another pattern was proposed",
                )?;
                declared.add(pattern).map_err(|why| why.to_string())?;
                devices.set(declared, active, groups);
                if std::mem::take(&mut devices.proposes_move) {
                    devices.last_move = Some(PatternMove {
                        pattern: change.pattern.clone(),
                        number: self.index,
                        began_ms: self.time_ms,
                        changed_index: self.index,
                    });
                }
                // Cached matches lack the groups of the owners.
                effects.all_routes = true;
                // This wakes the tasks that rest while a cluster has no patterns.
                effects.membership = true;
            }
            Step::Activate => {
                let mut all = declared.patterns().iter();
                let at = all.position(|pattern| pattern.as_str() == change.pattern);
                let at = at.ok_or("the pattern is not declared")?;
                // Only the node that has dropped the last leftover names the move.
                if let Some((moving, number)) = devices.moving()
                    && moving.as_str() == change.pattern
                    && number != change.proposed_index
                {
                    return Err(busy(moving));
                }
                devices.set(declared, active.max(at + 1), groups);
            }
        }
        Ok(())
    }
}

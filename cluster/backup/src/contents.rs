//! Verifies a backup file and counts what it holds.

use std::collections::{BTreeMap, HashMap};

use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::lanes::Lanes;
use flotte_mqtt::topic::DeviceTopics;
use flotte_proto::backup_record::Record;
use flotte_proto::{BackupQueueSize, BackupShare};

use super::file::{Decoder, FileError};

/// What a backup holds.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Contents {
    /// The random id of the backup.
    pub id: u64,
    /// The format version of the file.
    pub format: u32,
    /// The cluster that it was taken from.
    pub cluster_id: u64,
    /// When it began, in ms since the Unix epoch.
    pub time_ms: u64,
    /// The patterns of device topics that its cluster had.
    pub device_topics: Vec<String>,
    /// The size of the file.
    pub bytes: u64,
    /// Its messages and sessions.
    pub items: Items,
    pub subscriptions: u64,
    /// The shared subscriptions that have a queue.
    pub shares: u64,
    pub bans: u64,
    pub users: u64,
    pub roles: u64,
    pub sinks: u64,
    /// The topics, properties and payloads of all retained messages.
    pub retained_bytes: u64,
    /// The number and the bytes of the retained messages that each group would store: see [`Verifier::for_groups`].
    pub retained_by_group: BTreeMap<GroupId, (u64, u64)>,
    pub retained_payload_max: u64,
    pub user_sessions_max: u64,
    pub queue_messages_max: u64,
    /// The size of the largest queue with several messages. A single message may exceed the limit of a queue.
    pub queue_bytes_max: u64,
}

/// Numbers of the things in a backup.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Items {
    pub retained: u64,
    pub sessions: u64,
    /// Queued messages. A message counts once for each queue that holds it.
    pub queued: u64,
}

/// Verifies a file that arrives in pieces.
#[derive(Debug, Default)]
pub struct Verifier {
    decoder: Decoder,
    contents: Contents,
    /// Sessions by user. Bounded by the users in the file.
    users: HashMap<Option<String>, u64>,
    /// The session groups of the cluster that will restore the file. With 0, all retained messages count for the meta group.
    groups: u32,
    /// The patterns in the head of the file.
    patterns: DeviceTopics,
    /// The most lanes that a queue can have in the cluster that will restore the file.
    lanes_max: u32,
    /// That cluster adds up the limits of the lanes that it joins.
    joins_limits: bool,
    /// The sizes of the lanes of each share. Bounded by the shares in the file.
    lanes: HashMap<Vec<u8>, Vec<BackupQueueSize>>,
    /// The sizes of the shares that are restored without lanes. Added lanes may follow, and are appended.
    plain: HashMap<Vec<u8>, BackupQueueSize>,
}

impl Verifier {
    /// A verifier that counts the retained messages of device topics for the session groups of their owners.
    pub fn for_groups(groups: u32, lanes_max: u32) -> Self {
        Self {
            groups,
            lanes_max,
            ..Self::default()
        }
    }

    /// Counts each lane by itself, if the cluster gives joined lanes the room of all of them.
    pub fn joining_limits(self, joins_limits: bool) -> Self {
        Self {
            joins_limits,
            ..self
        }
    }

    /// Counts all retained messages for the meta group.
    pub fn ignore_patterns(&mut self) {
        self.groups = 0;
    }

    /// Takes the next bytes of the file. After an error the verifier must not be used.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        self.push_with(bytes, |_| ())
    }

    /// Like [`Self::push`], and shows each record to `inspect`.
    pub fn push_with(
        &mut self,
        bytes: &[u8],
        mut inspect: impl FnMut(&Record),
    ) -> Result<(), FileError> {
        self.decoder.push(bytes);
        while let Some(record) = self.decoder.poll()? {
            inspect(&record);
            self.count(record);
        }
        Ok(())
    }

    /// The id of the backup, once its first record has arrived.
    pub fn id(&self) -> Option<u64> {
        Some(self.contents.id).filter(|id| *id != 0)
    }

    /// Checks that the file is complete, and returns what it holds.
    pub fn finish(&self) -> Result<Contents, FileError> {
        let bytes = self.decoder.finish()?;
        Ok(Contents {
            bytes,
            format: self.decoder.format,
            ..self.contents.clone()
        })
    }

    fn count(&mut self, record: Record) {
        let all = &mut self.contents;
        match record {
            Record::Head(head) => {
                (all.id, all.cluster_id, all.time_ms) = (head.id, head.cluster_id, head.time_ms);
                // The decoder has checked the patterns.
                self.patterns = DeviceTopics::parse(&head.device_topics).unwrap_or_default();
                all.device_topics = head.device_topics;
            }
            Record::Retained(one) => {
                let inside = one.topic.len() + one.properties.len() + one.payload.len();
                let payload = one.payload.len() as u64 + one.parts_bytes - one.properties_bytes;
                all.items.retained += 1;
                let bytes = inside as u64 + one.parts_bytes;
                all.retained_bytes += bytes;
                let topic = str::from_utf8(&one.topic).unwrap_or_default();
                let group = match self.patterns.place_of(topic) {
                    Some((_, _, owner)) if self.groups > 0 => {
                        GroupId::of(owner.as_bytes(), self.groups)
                    }
                    _ => GroupId::META,
                };
                let sum = all.retained_by_group.entry(group).or_default();
                *sum = (sum.0 + 1, sum.1 + bytes);
                all.retained_payload_max = all.retained_payload_max.max(payload);
            }
            // The limits of sessions do not apply to it.
            Record::Session(one) if LaneId::fits(&one.client) => {}
            Record::Session(one) => {
                all.subscriptions += one.subscriptions.len() as u64;
                if !one.continued {
                    let of_user = self.users.entry(one.user).or_default();
                    *of_user += 1;
                    all.user_sessions_max = all.user_sessions_max.max(*of_user);
                    all.items.sessions += 1;
                    all.count_queue(one.size.unwrap_or_default());
                }
            }
            Record::Share(one) => {
                all.shares += u64::from(!one.continued);
                let size = self.size_when_restored(&one);
                self.contents.count_queue(size);
            }
            Record::Queued(one) => {
                all.items.queued += one.copies.iter().filter(|copy| !copy.done).count() as u64;
            }
            Record::Ban(_) => all.bans += 1,
            Record::Sink(_) => all.sinks += 1,
            Record::Role(_) => all.roles += 1,
            Record::User(_) => all.users += 1,
            Record::Part(_) | Record::End(_) | Record::Failed(_) => {}
        }
    }

    /// The most that a restored lane of this share holds, by its records so far. A cluster with other groups joins several lanes.
    fn size_when_restored(&mut self, share: &BackupShare) -> BackupQueueSize {
        let size = share.size.unwrap_or_default();
        if self.joins_limits {
            return size;
        }
        let Some(lane) = share.lane else {
            self.plain.insert(share.share.to_vec(), size);
            return size;
        };
        if let Some(sum) = self.plain.get_mut(&share.share[..]) {
            sum.messages = sum.messages.saturating_add(size.messages);
            sum.bytes = sum.bytes.saturating_add(size.bytes);
            return *sum;
        }
        let kept = Lanes::restored(GroupId::META, lane.count, self.lanes_max).count;
        let sizes = self.lanes.entry(share.share.to_vec()).or_default();
        sizes.push(size);
        let largest = |figure: fn(&BackupQueueSize) -> u64| {
            let mut all = Vec::from_iter(sizes.iter().map(figure));
            all.sort_unstable();
            let joined = all.iter().rev().take((lane.count / kept.max(1)) as usize);
            joined.fold(0, |sum: u64, one| sum.saturating_add(*one))
        };
        BackupQueueSize {
            messages: largest(|size| size.messages),
            bytes: largest(|size| size.bytes),
        }
    }
}

impl Contents {
    /// The number and the bytes of the retained messages on a node that `holds` some of the groups.
    pub fn retained_in(&self, holds: impl Fn(GroupId) -> bool) -> (u64, u64) {
        let held = self
            .retained_by_group
            .iter()
            .filter(|(group, _)| holds(**group));
        held.fold((0, 0), |sum, (_, one)| (sum.0 + one.0, sum.1 + one.1))
    }

    fn count_queue(&mut self, size: BackupQueueSize) {
        self.queue_messages_max = self.queue_messages_max.max(size.messages);
        if size.messages > 1 {
            self.queue_bytes_max = self.queue_bytes_max.max(size.bytes);
        }
    }
}

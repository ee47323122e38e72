//! Converts the state of group 0 to and from snapshot records. Large payloads are split into parts, so that neither the writer
//! nor the reader holds a payload twice in memory.

use std::convert::Infallible;
use std::io::{self, Write};
use std::iter;

use bytes::Bytes;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::machine::FrozenState;
use flotte_cluster_users::Users;
use flotte_mqtt::topic::NameTree;
use flotte_proto::{AssemblyRecord, DigestPart, MetaHead, MetaRecord, RetainedRecord, meta_record};

use super::commands::parse_topic;
use super::retained::{Retained, RetainedSet};
use super::routes::FrozenRoutes;
use super::state::MetaState;
use crate::assemblies::{self, Held, cut};
use crate::digest::Digest;
use crate::fences::FrozenFences;
use crate::snapshot;

/// A partly restored payload, and the record that it belongs to.
#[derive(Debug)]
pub(super) struct Restoring {
    of: Of,
    payload: assemblies::Restoring,
}

#[derive(Debug)]
enum Of {
    Retained(RetainedRecord),
    Assembly(AssemblyRecord),
}

/// A point-in-time copy of the state. It shares the fences, the routes, the users, the retained messages and the buffers of partial messages with the
/// state. They become records only when the snapshot is written.
pub(super) struct Frozen {
    records: Vec<MetaRecord>,
    fences: FrozenFences,
    routes: FrozenRoutes,
    users: Users,
    assemblies: Vec<(AssemblyRecord, Held)>,
    retained: NameTree<Retained>,
}

impl Frozen {
    fn emit<E>(self, mut put: impl FnMut(MetaRecord) -> Result<(), E>) -> Result<(), E> {
        self.records.into_iter().try_for_each(&mut put)?;
        for fence in self.fences.records() {
            put(whole(meta_record::Record::Fence(fence)))?;
        }
        self.routes
            .emit(|route| put(whole(meta_record::Record::Route(route))))?;
        for role in self.users.roles("") {
            put(whole(meta_record::Record::Role(role)))?;
        }
        for user in self.users.into_records() {
            put(whole(meta_record::Record::User(user)))?;
        }
        for (record, held) in self.assemblies {
            assembly_records(record, held).try_for_each(&mut put)?;
        }
        self.retained
            .iter()
            .flat_map(retained_records)
            .try_for_each(put)
    }

    /// The digest of the state. It leaves out what replicas of earlier releases may have stored differently.
    pub fn digest(mut self) -> Vec<DigestPart> {
        use meta_record::Record as R;
        let mut digest = Digest::default();
        self.assemblies.clear();
        let Ok(()) = self.emit(|mut one| {
            let part = match &mut one.record {
                Some(R::Member(_) | R::Placement(_)) => "members",
                Some(R::Route(_)) => "routes",
                Some(R::Retained(_) | R::PayloadPart(_)) => "retained messages",
                Some(R::Ban(_)) => "bans",
                Some(R::Sink(_)) => "sinks",
                Some(R::Role(_) | R::User(_)) => "users",
                Some(R::Proposer(proposer)) => {
                    proposer.replies.clear();
                    "bookkeeping"
                }
                _ => "bookkeeping",
            };
            digest.add(part, &one);
            Ok::<(), Infallible>(())
        });
        digest.finish()
    }
}

impl FrozenState for Frozen {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let mut writer = snapshot::Writer::new(out);
        self.emit(|record| writer.put(&record))?;
        writer.finish()
    }
}

impl MetaState {
    /// The whole state as records.
    pub fn records(&self) -> Vec<MetaRecord> {
        let mut records = Vec::new();
        let Ok(()) = self.freeze().emit(|record| {
            records.push(record);
            Ok::<(), Infallible>(())
        });
        records
    }

    pub(super) fn freeze(&self) -> Frozen {
        Frozen {
            records: self.small_records(),
            fences: self.fences.freeze(),
            routes: self.routes.freeze(),
            users: self.users.clone(),
            assemblies: self.assemblies.records().collect(),
            retained: self.retained.tree().clone(),
        }
    }

    /// The records of the small parts of the state. They are made while nothing is applied.
    fn small_records(&self) -> Vec<MetaRecord> {
        use meta_record::Record as R;
        let head = MetaHead {
            cluster_id: self.cluster_id,
            index: self.index,
            time_ms: self.time_ms,
            settings: Some(self.settings),
            refused_ids: self.refused.iter().map(|id| id.0).collect(),
            feature_level: self.level.number(),
            restore: self.gate.record(),
        };
        let mut records = vec![R::Head(head)];
        records.extend(self.members.values().cloned().map(R::Member));
        let placement = self.placement.iter();
        records.extend(placement.map(|(group, assigned)| R::Placement(assigned.record(*group))));
        records.extend(self.ledger.records().map(R::Proposer));
        records.extend(self.outbox_keys.records().map(R::OutboxKeys));
        records.extend(self.mixed_topics.record().map(R::MixedTopics));
        records.extend(self.bans.records().map(R::Ban));
        records.extend(self.sinks.iter().map(|sink| R::Sink(sink.record.clone())));
        records.extend(self.devices.record().map(R::DeviceTopics));
        records.extend(self.ended_queues.records().map(R::EndedQueue));
        records.into_iter().map(whole).collect()
    }

    /// Restores one snapshot record. Restoring must start from the default state.
    pub fn restore(&mut self, record: MetaRecord) -> Result<(), String> {
        self.restore_beside(record, &MetaState::default())
    }

    /// Like `restore`, while another state is in memory. Both share the retained messages and users that are equal.
    pub(super) fn restore_beside(
        &mut self,
        record: MetaRecord,
        other: &MetaState,
    ) -> Result<(), String> {
        use meta_record::Record as R;
        let record = record
            .record
            .ok_or("snapshot record from a newer version")?;
        if let R::PayloadPart(part) = record {
            return self.restore_part(&part, &other.retained);
        }
        self.restored()?;
        match record {
            R::Head(head) => {
                (self.cluster_id, self.index, self.time_ms) =
                    (head.cluster_id, head.index, head.time_ms);
                self.settings = head.settings.ok_or("snapshot head without settings")?;
                self.level = FeatureLevel::from_wire(head.feature_level);
                self.gate = head.restore.into();
                self.refused = head.refused_ids.into_iter().map(NodeId).collect();
            }
            R::Member(member) => {
                self.members.insert(NodeId(member.node_id), member);
            }
            R::Placement(placement) => {
                self.placement
                    .insert(GroupId(placement.group), placement.into());
            }
            R::Proposer(record) => self.ledger.restore(record),
            R::MixedTopics(record) => self.mixed_topics = record.into(),
            R::OutboxKeys(record) => self.outbox_keys.restore(record),
            R::Fence(record) => self.fences.restore(&record),
            R::DeviceTopics(record) => {
                let groups = self.settings.session_groups;
                self.devices.restore(&record, groups)?;
            }
            R::EndedQueue(record) => self.ended_queues.restore(record),
            R::Ban(record) => self.bans.restore(record)?,
            R::Sink(record) => self.sinks.restore(record)?,
            R::Role(record) => self.users.restore_role(&record)?,
            R::User(record) => self.users.restore_user(&record, &other.users)?,
            R::Route(record) => self.routes.restore(record)?,
            R::Retained(record) if record.payload_bytes > 0 => {
                let bytes = record.payload_bytes;
                self.expect_parts(Of::Retained(record), bytes)?;
            }
            R::Retained(record) => self.restore_retained(record, None, &other.retained)?,
            R::Assembly(record) if record.held_bytes > 0 => {
                let bytes = record.held_bytes;
                self.expect_parts(Of::Assembly(record), bytes)?;
            }
            R::Assembly(record) => self.assemblies.restore(&record, &[])?,
            R::PayloadPart(_) => {}
        }
        Ok(())
    }

    /// Fails if the last restored payload is incomplete.
    pub fn restored(&self) -> Result<(), String> {
        match self.restoring {
            Some(_) => Err("truncated payload".into()),
            None => Ok(()),
        }
    }

    fn expect_parts(&mut self, of: Of, bytes: u64) -> Result<(), String> {
        let payload = assemblies::Restoring::begin(bytes)?;
        self.restoring = Some(Box::new(Restoring { of, payload }));
        Ok(())
    }

    fn restore_part(&mut self, part: &[u8], other: &RetainedSet) -> Result<(), String> {
        let mut restoring = self.restoring.take().ok_or("stray payload part")?;
        let Some(payload) = restoring.payload.append(part)? else {
            self.restoring = Some(restoring);
            return Ok(());
        };
        match restoring.of {
            Of::Retained(record) => self.restore_retained(record, Some(payload), other),
            Of::Assembly(record) => self.assemblies.restore(&record, &payload),
        }
    }

    fn restore_retained(
        &mut self,
        record: RetainedRecord,
        payload: Option<Bytes>,
        other: &RetainedSet,
    ) -> Result<(), String> {
        let mut message = record.message.ok_or("retained record without message")?;
        if let Some(payload) = payload {
            message.payload = payload;
        }
        parse_topic(message.topic.clone())?;
        let retained = Retained::new(&message, record.index, record.time_ms);
        let retained = retained.ok_or("invalid retained message record")?;
        self.retained.insert(other.share(retained));
        Ok(())
    }
}

fn whole(record: meta_record::Record) -> MetaRecord {
    MetaRecord {
        record: Some(record),
    }
}

/// The record of a retained message, followed by the parts of its payload if the payload is large.
pub(crate) fn retained_records(retained: &Retained) -> impl Iterator<Item = MetaRecord> + use<> {
    let mut message = retained.message();
    let mut apart = Bytes::new();
    if retained.is_large() {
        apart = std::mem::take(&mut message.payload);
    }
    let record = RetainedRecord {
        message: Some(message),
        index: retained.index(),
        time_ms: retained.time_ms(),
        payload_bytes: apart.len() as u64,
    };
    let parts = cut(apart).map(meta_record::Record::PayloadPart);
    iter::once(whole(meta_record::Record::Retained(record))).chain(parts.map(whole))
}

/// The records of a partial message: its header, then the parts received so far.
fn assembly_records(record: AssemblyRecord, held: Held) -> impl Iterator<Item = MetaRecord> {
    let parts = held.into_parts().map(meta_record::Record::PayloadPart);
    iter::once(whole(meta_record::Record::Assembly(record))).chain(parts.map(whole))
}

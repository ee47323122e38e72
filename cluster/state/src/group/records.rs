//! Converts the state of a session group to and from snapshot records. A large payload follows its record, in parts.

use std::iter;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkStore;
use flotte_cluster_types::id::NodeId;
use flotte_proto::{
    AssemblyRecord, ClientRecord, GroupHead, GroupRecord, OutboxRecord, PendingKickRecord,
    SinkLaneRecord, group_record, meta_record,
};

use super::clients::Client;
use super::outbox::{Held, OutboxEntry};
use super::pending_kicks::Ended;
use super::sessions::{PayloadDir, Reading, take_large};
use super::sn::SnState;
use super::state::{GroupState, node_ref, owner};
use crate::assemblies::{self, Held as HeldParts, cut};
use crate::meta::Retained;

/// A state that is being restored from a snapshot.
#[derive(Debug, Default)]
pub struct Restoring {
    state: GroupState,
    read: Reading,
    /// A record whose payload is still incomplete.
    partial: Option<(group_record::Record, assemblies::Restoring)>,
}

impl Restoring {
    /// Payloads of long queues go into files in `payloads`. With `None` they stay in memory.
    pub fn new(payloads: Option<&PayloadDir>) -> Self {
        Self {
            state: GroupState::new(payloads),
            ..Self::default()
        }
    }

    /// Names the store that has the chunks of the snapshot.
    pub fn with_chunks(mut self, store: ChunkStore) -> Self {
        self.state.sessions.paging.store = store;
        self
    }

    pub fn restore(&mut self, record: GroupRecord) -> Result<(), String> {
        use group_record::Record as R;
        let record = record.record.ok_or("unknown kind of snapshot record")?;
        let Some((of, mut payload)) = self.partial.take() else {
            let bytes = match &record {
                R::PayloadPart(_) => return Err("unexpected payload part".into()),
                R::Message(message) => message.payload_bytes,
                R::Outbox(outbox) => outbox.payload_bytes,
                R::Retained(retained) => retained.payload_bytes,
                R::Assembly(assembly) => assembly.held_bytes,
                _ => 0,
            };
            if bytes > 0 {
                self.partial = Some((record, assemblies::Restoring::begin(bytes)?));
                return Ok(());
            }
            return self.state.restore(record, None, &mut self.read);
        };
        let R::PayloadPart(part) = record else {
            return Err("truncated payload".into());
        };
        match payload.append(&part)? {
            Some(whole) => self.state.restore(of, Some(whole), &mut self.read),
            None => {
                self.partial = Some((of, payload));
                Ok(())
            }
        }
    }

    /// Returns the restored state. Call it after the last record.
    pub fn done(self) -> Result<GroupState, String> {
        match self.partial {
            Some(_) => Err("truncated payload".into()),
            None => Ok(self.state),
        }
    }
}

impl GroupState {
    /// Returns the whole state as snapshot records. Fails on a disk error.
    #[cfg(any(test, feature = "testing"))]
    pub fn records(&self) -> std::io::Result<Vec<GroupRecord>> {
        let mut records = Vec::new();
        super::frozen::Frozen::of(self, None).emit(|record| {
            records.push(record);
            Ok(())
        })?;
        Ok(records)
    }

    /// The records of the small parts of the state. They are made while nothing is applied.
    pub(super) fn small_records(&self) -> Vec<GroupRecord> {
        use group_record::Record as R;
        let head = GroupHead {
            index: self.index,
            time_ms: self.time_ms,
            last_epoch: self.last_epoch,
            last_outbox_key: self.outbox.last_key,
            stops: self.sessions.stops.clone(),
            restore: self.gate.record(),
        };
        let mut records = vec![R::Head(head)];
        records.extend(self.ledger.records().map(R::Proposer));
        records.extend(self.pending_kicks.iter().map(|(ended, since_ms)| {
            R::PendingKick(PendingKickRecord {
                home: Some(owner(ended.home, ended.epoch)),
                client: ended.client,
                since_ms,
            })
        }));
        records.extend(self.presence.head_record().map(R::PresenceHead));
        records.extend(self.keys.records().map(R::Keys));
        let lanes = self.sink_delivered.clone().into_iter();
        records
            .extend(lanes.map(|(lane, delivered)| R::SinkLane(SinkLaneRecord { lane, delivered })));
        records.extend(self.ended_shares.records().map(R::EndedShare));
        records.extend(self.retained_keys.records().map(R::RetainedKeys));
        records.extend(self.adoption.records().map(R::Adoption));
        records.extend(self.mixed_topics.record().map(R::MixedTopics));
        records.extend(self.ordered_topics.record().map(R::OrderedTopics));
        records.extend(self.sessions.counts_record().map(R::Counts));
        records.extend(self.sessions.shares().moves_record().map(R::Moves));
        records.into_iter().map(whole).collect()
    }

    /// `apart` is the payload that followed the record in parts.
    fn restore(
        &mut self,
        record: group_record::Record,
        apart: Option<Bytes>,
        read: &mut Reading,
    ) -> Result<(), String> {
        use group_record::Record as R;
        match record {
            R::Head(head) => {
                (self.index, self.time_ms) = (head.index, head.time_ms);
                (self.last_epoch, self.outbox.last_key) = (head.last_epoch, head.last_outbox_key);
                (self.gate, self.sessions.stops) = (head.restore.into(), head.stops);
            }
            R::Proposer(record) => self.ledger.restore(record),
            R::Client(c) => self.restore_client(c),
            R::Outbox(record) => self.restore_outbox(record, apart)?,
            R::PresenceHead(head) => self.presence.head = head,
            R::PresenceEvent(event) => self.presence.restore(event),
            R::SinkLane(one) => {
                _ = self
                    .sink_delivered
                    .insert(Bytes::copy_from_slice(&one.lane), one.delivered)
            }
            R::PendingKick(kick) => {
                let home = kick.home.ok_or("pending kick record without home")?;
                let ended = Ended {
                    epoch: home.epoch,
                    home: node_ref(home),
                    client: kick.client,
                };
                self.pending_kicks.insert(ended, kick.since_ms);
            }
            R::Retained(record) => self.restore_retained(record, apart)?,
            R::Adoption(record) => self.adoption.restore(&record),
            R::MixedTopics(record) => self.mixed_topics = record.into(),
            R::OrderedTopics(record) => self.ordered_topics = record.into(),
            R::RetainedKeys(record) => self.retained_keys.restore(record),
            R::Keys(record) => self.keys.restore(record),
            R::EndedShare(record) => self.ended_shares.push(record),
            R::Fence(record) => self.fences.restore(&record),
            R::Counts(record) => self.sessions.restore_counts(&record),
            R::Message(mut record) => {
                if let (Some(message), Some(payload)) = (&mut record.message, apart) {
                    message.payload = payload;
                }
                self.sessions.restore_message(&record, read)?;
            }
            R::Assembly(record) => {
                let held = apart.unwrap_or_default();
                self.assemblies.restore(&record, &held)?;
            }
            R::PayloadPart(_) => return Err("unexpected payload part".into()),
            R::Session(record) => {
                let id = record.client.clone();
                let mut client = self.remove(&id).ok_or("a session without client")?;
                let is_connected = client.is_connected();
                let number = self.sessions.restore_session(record, is_connected, read)?;
                // The client's timer depends on its session, so arm the timer again.
                client.session = Some(number);
                self.arm(&id, &client);
                self.clients.insert(&id, client);
            }
            R::Copies(record) => self.sessions.restore_copies(record, read)?,
            R::Chunk(record) => self.sessions.restore_chunk(record, read)?,
            R::Queue(record) => self.sessions.restore_share(record, read)?,
            R::UnsentJobs(_) => read.begin_unsent_jobs(),
            R::Moves(record) => self.sessions.shares_mut().0.restore_moves(record)?,
        }
        Ok(())
    }

    fn restore_outbox(&mut self, record: OutboxRecord, apart: Option<Bytes>) -> Result<(), String> {
        let mut message = record.message.ok_or("outbox record without message")?;
        if let Some(payload) = apart {
            message.payload = payload;
        }
        let held = record.held_until_ms.map(|until_ms| Held {
            unheard: (record.epoch > 0).then_some(record.epoch),
            until_ms,
            returned: record.returned,
        });
        let entry = OutboxEntry {
            client: record.client,
            message,
            held,
        };
        self.outbox.restore(record.key, entry);
        Ok(())
    }

    fn restore_client(&mut self, c: ClientRecord) {
        let client = Client {
            epoch: c.epoch,
            home: c.home.map(node_ref),
            expiry_s: c.expiry_s,
            will: c.will.map(Box::new),
            offline_since_ms: c.offline_since_ms,
            will_after_s: c.will_after_s,
            user: c.user.map(Into::into),
            session: None,
            opened_by: NodeId(c.opened_by),
            opened_ms: c.opened_ms,
            presence_node: c.presence_node.map(Into::into),
            unsettled_until_ms: c.unsettled_until_ms,
            sn: c.sn.map(|record| Arc::new(record.into())),
        };
        self.arm(&c.client, &client);
        self.clients.insert(&c.client, client);
    }
}

pub(super) fn client_record(id: &[u8], c: &Client) -> ClientRecord {
    ClientRecord {
        client: Bytes::copy_from_slice(id),
        epoch: c.epoch,
        owner: c.owner().map(|node| owner(node, c.epoch)),
        home: c.home.map(|node| owner(node, c.epoch)),
        expiry_s: c.expiry_s,
        will: c.will.as_deref().cloned(),
        offline_since_ms: c.offline_since_ms,
        will_after_s: c.will_after_s,
        user: c.user.as_deref().map(Into::into),
        opened_by: c.opened_by.0,
        opened_ms: c.opened_ms,
        presence_node: c.presence_node.as_deref().map(Into::into),
        unsettled_until_ms: c.unsettled_until_ms,
        sn: c.sn.as_deref().map(SnState::record),
    }
}

/// The record of a message in the outbox, followed by the parts of its payload if the payload is large.
pub(super) fn outbox_records(key: u64, entry: &OutboxEntry) -> impl Iterator<Item = GroupRecord> {
    use group_record::Record as R;
    let mut message = entry.message.clone();
    let apart = take_large(&mut message.payload);
    let record = R::Outbox(OutboxRecord {
        key,
        client: entry.client.clone(),
        message: Some(message),
        epoch: entry.held.and_then(|held| held.unheard).unwrap_or(0),
        held_until_ms: entry.held.map(|held| held.until_ms),
        returned: entry.held.is_some_and(|held| held.returned),
        payload_bytes: apart.len() as u64,
    });
    iter::once(record)
        .chain(cut(apart).map(R::PayloadPart))
        .map(whole)
}

pub(super) fn whole(record: group_record::Record) -> GroupRecord {
    GroupRecord {
        record: Some(record),
    }
}

/// The records of a retained message, as in the meta group.
pub(super) fn retained_records(retained: &Retained) -> impl Iterator<Item = GroupRecord> + use<> {
    crate::meta::retained_records(retained).filter_map(|one| match one.record? {
        meta_record::Record::Retained(head) => Some(whole(group_record::Record::Retained(head))),
        meta_record::Record::PayloadPart(part) => {
            Some(whole(group_record::Record::PayloadPart(part)))
        }
        _ => None,
    })
}

/// The records of a partial message: its header, then the parts received so far.
pub(super) fn assembly_records(
    record: AssemblyRecord,
    held: HeldParts,
) -> impl Iterator<Item = GroupRecord> {
    let parts = held.into_parts().map(group_record::Record::PayloadPart);
    iter::once(whole(group_record::Record::Assembly(record))).chain(parts.map(whole))
}

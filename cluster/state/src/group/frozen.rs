//! A point-in-time copy of the state of a session group, and the order of its snapshot records. Whatever grows with the number of
//! clients is shared with the state, and becomes records only when the snapshot is written.

use std::collections::BTreeSet;
use std::io::{self, Write};

use flotte_cluster_chunks::ChunkId;
use flotte_cluster_types::machine::FrozenState;
use flotte_mqtt::topic::NameTree;
use flotte_proto::{AssemblyRecord, ClientRecord, DigestPart, GroupRecord, group_record};

use super::clients::ClientMap;
use super::outbox::OutboxMap;
use super::presence::PresenceEvents;
use super::records::{assembly_records, client_record, outbox_records, retained_records, whole};
use super::sessions::{FrozenSession, PayloadDir, Slots, Written};
use super::state::GroupState;
use crate::assemblies::Held;
use crate::digest::Digest;
use crate::fences::FrozenFences;
use crate::meta::Retained;
use crate::snapshot;

pub(super) struct Frozen {
    records: Vec<GroupRecord>,
    fences: FrozenFences,
    clients: ClientMap,
    outbox: OutboxMap,
    presence: PresenceEvents,
    assemblies: Vec<(AssemblyRecord, Held)>,
    retained: NameTree<Retained>,
    sessions: Slots,
    shares: Vec<FrozenSession>,
    written: Written,
}

impl Frozen {
    /// Payloads that leave nearly empty files go to `payloads`.
    pub fn of(state: &GroupState, payloads: Option<PayloadDir>) -> Self {
        Self {
            records: state.small_records(),
            fences: state.fences.freeze(),
            clients: state.clients.freeze(),
            outbox: state.outbox.freeze(),
            presence: state.presence.clone(),
            assemblies: state.assemblies.records().collect(),
            retained: state.retained().tree().clone(),
            sessions: state.sessions.freeze(),
            shares: state.sessions.freeze_shares().collect(),
            written: Written::new(payloads),
        }
    }

    /// Passes all records to `put`. Fails on a disk error.
    pub fn emit(mut self, mut put: impl FnMut(GroupRecord) -> io::Result<()>) -> io::Result<()> {
        self.records.into_iter().try_for_each(&mut put)?;
        for fence in self.fences.records() {
            put(whole(group_record::Record::Fence(fence)))?;
        }
        for (id, client) in self.clients.iter() {
            put(whole(group_record::Record::Client(client_record(
                id, client,
            ))))?;
        }
        for (key, entry) in self.outbox.iter() {
            outbox_records(*key, entry).try_for_each(&mut put)?;
        }
        for event in self.presence.starting_at(0) {
            put(whole(group_record::Record::PresenceEvent(event.clone())))?;
        }
        for (record, held) in self.assemblies {
            assembly_records(record, held).try_for_each(&mut put)?;
        }
        self.retained
            .iter()
            .flat_map(retained_records)
            .try_for_each(&mut put)?;
        // A session that is written is let go, so that the state can change it without a copy.
        let numbers = self.clients.iter().filter_map(|(_, client)| client.session);
        let sessions = numbers.filter_map(|number| self.sessions.take_frozen(number));
        for session in sessions.chain(self.shares) {
            session.write(&mut self.written, &mut |record| put(whole(record)))?;
        }
        Ok(())
    }

    /// The digest of the state. It leaves out what replicas of earlier releases may have stored differently.
    pub fn digest(mut self) -> Vec<DigestPart> {
        use group_record::Record as R;
        let mut digest = Digest::default();
        for mut one in self.records {
            match &mut one.record {
                Some(R::Counts(_)) => continue,
                Some(R::Proposer(proposer)) => proposer.replies.clear(),
                _ => {}
            }
            digest.add("bookkeeping", &one);
        }
        for fence in self.fences.records() {
            digest.add("bookkeeping", &fence);
        }
        for (id, client) in self.clients.iter().filter(|(_, one)| !one.is_trace()) {
            let record = ClientRecord {
                opened_by: client.session.map_or(0, |_| client.opened_by.0),
                unsettled_until_ms: 0,
                ..client_record(id, client)
            };
            digest.add("clients", &record);
            if let Some(session) = client
                .session
                .and_then(|one| self.sessions.take_frozen(one))
            {
                session.add_to(&mut digest, "sessions");
            }
        }
        for share in self.shares {
            share.add_to(&mut digest, "shared queues");
        }
        let outbox = self.outbox.iter();
        for record in outbox.flat_map(|(key, entry)| outbox_records(*key, entry)) {
            digest.add("outbox", &record);
        }
        for event in self.presence.starting_at(0) {
            digest.add("presence events", event);
        }
        for record in self.retained.iter().flat_map(retained_records) {
            digest.add("retained messages", &record);
        }
        digest.finish()
    }
}

impl FrozenState for Frozen {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let mut writer = snapshot::Writer::new(out);
        self.emit(|record| writer.put(&record))?;
        writer.finish()
    }

    fn chunks(&self) -> Vec<ChunkId> {
        let of_shares = self.shares.iter().flat_map(FrozenSession::chunks);
        // Many chunks share the file of a pack.
        let mut seen = BTreeSet::new();
        let all = self.sessions.chunk_ids().chain(of_shares);
        all.filter(|id| seen.insert(*id)).collect()
    }
}

#[cfg(test)]
impl Frozen {
    /// The items that freezing has visited. All others lie in shared chunks.
    pub fn visited(&self) -> usize {
        let copied = self
            .clients
            .iter()
            .filter(|(_, one)| std::sync::Arc::strong_count(one) > 1);
        copied.count() + self.records.len() + self.assemblies.len() + self.shares.len()
    }
}

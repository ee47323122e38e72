//! Converts shared subscriptions to and from the records of snapshots, and to those of backups.

use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_proto::given_record::State;
use flotte_proto::{
    BackupShare, GivenRecord, IntakeReport, JoinShare, LeftOpenRecord, MemberRecord, MoveRecord,
    MovesRecord, Owner, QueueRecord, ShareStrategy,
};

use super::Shares;
use super::former::FormerMembers;
use super::lane::Lane;
use super::member::{Credit, Given, Member, Terms};
use super::moves::Move;
use super::share::Share;
use super::switch::Switch;
use crate::group::sessions::queue::Queue;
use crate::group::state::node_ref;

impl Shares {
    /// Returns the record and the queue of each share. In a snapshot, the queue's copies follow the record.
    pub(in crate::group::sessions) fn frozen(&self) -> impl Iterator<Item = (QueueRecord, Queue)> {
        let shares = self.all.values();
        shares.map(|share| (share.record(), share.queue.clone()))
    }

    /// Returns `None` if there has never been a move.
    pub(in crate::group) fn moves_record(&self) -> Option<MovesRecord> {
        let moves = self.moves.iter().map(|(key, one)| MoveRecord {
            key,
            share: bytes(one.share.as_bytes()),
            version: one.version,
            sequence: one.sequence,
            client: bytes(&one.client),
            epoch: one.epoch,
            number: one.number,
            id: one.id,
            retain: one.retain,
        });
        (self.moves.last_key > 0).then(|| MovesRecord {
            last_key: self.moves.last_key,
            moves: moves.collect(),
        })
    }

    pub(in crate::group) fn restore_moves(&mut self, record: MovesRecord) -> Result<(), String> {
        self.moves.last_key = record.last_key;
        for one in record.moves {
            let restored = Move {
                share: text(&one.share)?.into(),
                version: one.version,
                sequence: one.sequence,
                client: (*one.client).into(),
                epoch: one.epoch,
                number: one.number,
                id: one.id,
                retain: one.retain,
            };
            self.moves.restore(one.key, restored);
        }
        Ok(())
    }

    /// Restores a share without its copies. Returns its name.
    pub(in crate::group::sessions) fn restore(
        &mut self,
        record: QueueRecord,
    ) -> Result<Arc<str>, String> {
        let text = text(&record.share)?;
        let mut share = Share::new(text, record.limits.unwrap_or_default(), record.version);
        share.queue = Queue::restored(record.first, record.sent_end, record.expires_from_ms)
            .with_counts(record.overflowed, record.behind_kept);
        (share.cursor, share.next_number) = (record.turn as usize, record.next_number);
        (share.strategy, share.assigned_ms) = (record.strategy(), record.assigned_ms);
        (share.new_waiting, share.queue.denied) = (record.new_waiting, record.denied);
        (share.lane, share.switch) = (Lane::restored(&record), Switch::restored(record.switch));
        share.former = FormerMembers::restored(&record.former);
        for one in record.rights {
            share.rights.insert(one.hash, &one.read_rights);
        }
        share.merged_lanes = record.merged_lanes;
        for sequence in record.returned {
            share.returned.insert(sequence);
        }
        for keys in record.keys {
            share.keys.restore(keys);
        }
        for member in record.members {
            let terms = member.terms.unwrap_or_default();
            let mut restored = Member::new(text, &terms.client, Terms::of(&terms), member.first);
            for one in &member.given {
                let given = match one.state() {
                    State::Given => Given::Here(one.number, one.qos as u8),
                    State::Offered => Given::Offered(one.number),
                    State::Moving => Given::Moving(one.number),
                    State::Moved => Given::Moved,
                    State::Done => {
                        restored.skip(one.number + 1);
                        continue;
                    }
                };
                restored.restore(given, one.bytes);
            }
            (restored.epoch, restored.node) = (terms.epoch, member.owner.map(node_ref));
            let open = member.left_open.iter();
            restored.left_open = open.map(|one| (one.number, one.sequence)).collect();
            restored.credit = member.intake.map(|one| Credit {
                taken_end: one.taken_end,
                left: one.credit,
            });
            restored.repeated_end = member.repeated_end;
            restored.old_rights_end = member.old_rights_end;
            restored.passed_chunks = member.passed_chunks as usize;
            (restored.full_since_ms, restored.is_stalled) = (member.full_since_ms, member.stalled);
            (restored.is_shut, restored.through_ms) = (member.shut, member.through_ms);
            restored.stray_moves.extend(member.stray_moves);
            for sequence in member.refused {
                share.returned.refuse(sequence, &restored.client);
            }
            share.members.push(restored);
        }
        let name = Arc::clone(&share.text);
        self.all.insert(Arc::clone(&name), share);
        Ok(name)
    }

    pub(in crate::group::sessions) fn queue_mut(&mut self, text: &str) -> Option<&mut Queue> {
        self.all.get_mut(text).map(|share| &mut share.queue)
    }
}

impl Share {
    fn record(&self) -> QueueRecord {
        let members = self.members.iter();
        let members = members.map(|one| member_record(one, self.returned.refusals(&one.client)));
        QueueRecord {
            share: bytes(self.text.as_bytes()),
            limits: Some(self.limits),
            first: self.queue.first(),
            sent_end: self.queue.sent_end(),
            expires_from_ms: self.queue.expires_from_ms(),
            overflowed: self.queue.overflowed(),
            denied: self.queue.denied,
            behind_kept: self.queue.behind_kept,
            version: self.version,
            turn: self.cursor as u32,
            members: members.collect(),
            former: self.former.records(),
            keys: self.keys.records().collect(),
            returned: self.returned.waiting().iter().copied().collect(),
            next_number: self.next_number,
            strategy: self.strategy.into(),
            assigned_ms: self.assigned_ms,
            new_waiting: self.new_waiting,
            rights: self.rights.records(),
            merged_lanes: self.merged_lanes,
            switch: self.switch.record(),
            ..self.lane.record()
        }
    }

    /// Returns `None` if no member has a durable session.
    pub fn backup_head(&self) -> Option<BackupShare> {
        let durable = self.members.iter().filter(|one| one.terms.is_durable);
        let members = durable.map(Member::backup);
        // A cluster below feature level 8 may restore the backup. The first durable member that joins sets the strategy again.
        let strategy = match self.strategy {
            ShareStrategy::WaitByTopic => ShareStrategy::ByTopic,
            ShareStrategy::WaitSticky => ShareStrategy::Sticky,
            other => other,
        };
        let head = BackupShare {
            share: Bytes::copy_from_slice(self.text.as_bytes()),
            members: members.collect(),
            strategy: strategy.into(),
            continued: self.lane.other().is_some(),
            // A restore then appends the lanes to the old jobs.
            lane: self
                .lane
                .get()
                .filter(|_| !self.lane.has_old_jobs(&self.queue)),
            ..BackupShare::default()
        };
        (!head.members.is_empty()).then_some(head)
    }
}

fn member_record(member: &Member, refused: Vec<u64>) -> MemberRecord {
    let open = member.left_open.iter();
    let open = open.map(|(&number, &sequence)| LeftOpenRecord { number, sequence });
    let owner = |node: NodeRef| Owner {
        node_id: node.node.0,
        incarnation: node.incarnation,
        epoch: member.epoch,
    };
    MemberRecord {
        terms: Some(JoinShare {
            share: Bytes::new(),
            client: bytes(&member.client),
            epoch: member.epoch,
            options: u32::from(member.terms.options.to_byte()),
            id: member.terms.id,
            window: member.terms.window,
            durable: member.terms.is_durable,
            limits: None,
            strategy: 0,
            restricted: member.terms.is_restricted,
            remembers: member.terms.remembers,
            resumes: false,
            counts_open: member.terms.counts_open,
            lanes: 0,
            lane: None,
            ids: member.terms.lane_ids,
            credit: None,
            turn: 0,
            rights: member.terms.rights,
            read_rights: Bytes::new(),
            lane_wish: member.terms.lane_wish.into(),
        }),
        owner: member.node.map(owner),
        first: member.first(),
        given: given_records(member),
        refused,
        left_open: open.collect(),
        repeated_end: member.repeated_end,
        full_since_ms: member.full_since_ms,
        intake: member.credit.map(|one| IntakeReport {
            taken_end: one.taken_end,
            credit: one.left,
            ..IntakeReport::default()
        }),
        stalled: member.is_stalled,
        shut: member.is_shut,
        through_ms: member.through_ms,
        old_rights_end: member.old_rights_end,
        passed_chunks: member.passed_chunks as u32,
        stray_moves: member.stray_moves.iter().copied().collect(),
    }
}

/// Describes each number from the member's first unsettled message on.
fn given_records(member: &Member) -> Vec<GivenRecord> {
    let (mut records, mut next) = (Vec::new(), member.first());
    let add_settled = |records: &mut Vec<GivenRecord>, count: u64| {
        let done = |number| GivenRecord {
            number,
            ..GivenRecord::default()
        };
        if member.terms.counts_open {
            records.extend(count.checked_sub(1).map(done));
        } else {
            // Nodes below feature level 8 read one record for each number.
            records.extend((0..count).map(|_| done(0)));
        }
    };
    for (at, given, bytes) in member.given(0) {
        add_settled(&mut records, at - next);
        next = at + 1;
        let (state, number, qos) = match given {
            Given::Here(sequence, qos) => (State::Given, sequence, qos),
            Given::Offered(sequence) => (State::Offered, sequence, 0),
            Given::Moving(key) => (State::Moving, key, 0),
            Given::Moved => (State::Moved, 0, 0),
        };
        records.push(GivenRecord {
            state: state.into(),
            number,
            qos: qos.into(),
            bytes,
        });
    }
    add_settled(&mut records, member.end() - next);
    records
}

fn bytes(of: &[u8]) -> Bytes {
    Bytes::copy_from_slice(of)
}

fn text(of: &Bytes) -> Result<&str, String> {
    std::str::from_utf8(of).map_err(|e| format!("invalid shared subscription name: {e}"))
}

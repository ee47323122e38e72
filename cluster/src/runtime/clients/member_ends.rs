//! When the sessions of offline members expire. Their shared queue ends with the last of them, but they are in other groups. The
//! leader of the queue's group learns it while it checks those members. Only warnings use it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotte_cluster_state::group::{Absent, Expiry, GroupMachine, Shares};
use flotte_proto::SessionEnd;

/// The offline members of one group's queues.
#[derive(Debug, Default)]
pub struct MemberEnds {
    /// The epoch of each client's last connection, and the times in this group's state time.
    all: BTreeMap<Bytes, (u64, Expiry)>,
    /// Rises with each change.
    pub version: u64,
}

impl MemberEnds {
    pub fn insert(&mut self, member: &Absent, end: SessionEnd, now_ms: u64) {
        if self
            .all
            .get(&member.client)
            .is_none_or(|(epoch, _)| *epoch < member.epoch)
        {
            let (since_ms, due_ms) = (
                now_ms.saturating_sub(end.offline_ms),
                now_ms.saturating_add(end.left_ms),
            );
            self.all.insert(
                member.client.clone(),
                (member.epoch, Expiry { since_ms, due_ms }),
            );
            self.version += 1;
        }
    }

    /// Forgets all other members.
    pub fn keep(&mut self, absent: &[Absent]) {
        let absent = BTreeSet::from_iter(absent.iter().map(|one| (&one.client, one.epoch)));
        let before = self.all.len();
        self.all
            .retain(|client, (epoch, _)| absent.contains(&(client, *epoch)));
        self.version += u64::from(self.all.len() < before);
    }

    /// The expiry of the last offline member, if all of them will expire.
    pub fn of_share(&self, shares: &Shares, name: &[u8]) -> Option<Expiry> {
        let members = shares.absent_from(str::from_utf8(name).ok()?);
        let ends: Option<Vec<Expiry>> = members
            .map(|client| Some(self.all.get(client)?.1))
            .collect();
        ends?.into_iter().max_by_key(|end| end.due_ms)
    }
}

/// The end of an offline session in a replica of its group.
pub fn end_of(machine: &GroupMachine, client: &[u8], place: u32) -> Option<SessionEnd> {
    let (now_ms, expiry) = (machine.time().now_ms(), machine.read().expiry_of(client)?);
    Some(SessionEnd {
        place,
        offline_ms: now_ms.saturating_sub(expiry.since_ms),
        left_ms: expiry.due_ms.saturating_sub(now_ms),
    })
}

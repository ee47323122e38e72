//! The QoS 1 messages that a client has still to acknowledge after its UNSUBSCRIBE [MQTT-3.10.4-3]. They stay in the queue, so
//! another member gets them if the connection or its node ends first.
//!
//! A *former member* holds them. It is not among the members, so it gets no message and does not keep the queue alive. It has a
//! name of its own, so its acknowledgements never apply to a later membership of the same connection.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_proto::{Fate, FormerMemberRecord, LeaveShare, LeftOpenRecord, Owner, SettledRun};

use super::member::{Given, Member};
use crate::group::state::node_ref;

/// The former members of a share, by name.
#[derive(Debug, Default)]
pub(super) struct FormerMembers(BTreeMap<Bytes, Former>);

#[derive(Debug)]
struct Former {
    /// The node of the client's connection.
    node: NodeRef,
    /// The sequences of the open messages, by number. Never empty, and bounded by the window.
    open: BTreeMap<u64, u64>,
}

impl FormerMembers {
    pub fn restored(records: &[FormerMemberRecord]) -> Self {
        let restored = records.iter().map(|record| {
            let node = node_ref(record.owner.unwrap_or_default());
            let open = record
                .open
                .iter()
                .map(|one| (one.number, one.sequence))
                .collect();
            (Bytes::copy_from_slice(&record.name), Former { node, open })
        });
        Self(restored.collect())
    }

    pub fn records(&self) -> Vec<FormerMemberRecord> {
        let records = self.0.iter().map(|(name, former)| {
            let open = former.open.iter();
            let open = open.map(|(&number, &sequence)| LeftOpenRecord { number, sequence });
            FormerMemberRecord {
                name: name.clone(),
                owner: Some(Owner {
                    node_id: former.node.node.0,
                    incarnation: former.node.incarnation,
                    epoch: 0,
                }),
                open: open.collect(),
            }
        });
        records.collect()
    }

    /// Passes the QoS 1 messages that a member was sent to the former member that `leave` names, if any.
    pub fn keep_open(&mut self, member: &mut Member, leave: &LeaveShare) {
        let Some(node) = member.node.filter(|_| !leave.former.is_empty()) else {
            return;
        };
        let end = leave.sent_end.unwrap_or(u64::MAX);
        let sent = member
            .given(0)
            .filter_map(|(number, given, _)| match given {
                Given::Here(sequence, 1) if number < end => Some((number, sequence)),
                _ => None,
            });
        let open: BTreeMap<u64, u64> = sent.collect();
        for number in open.keys() {
            member.settle(*number);
        }
        if !open.is_empty() {
            // Copy the bytes, because a slice would keep the whole log entry in memory.
            let name = Bytes::copy_from_slice(&leave.former);
            self.0.insert(name, Former { node, open });
        }
    }

    /// Records outcomes for the former member with this name, if there is one. Returns the sequences that it no longer holds.
    pub fn settle(&mut self, name: &[u8], runs: &[SettledRun]) -> Vec<(u64, Fate)> {
        let (mut settled, Some(former)) = (Vec::new(), self.0.get_mut(name)) else {
            return Vec::new();
        };
        for run in runs {
            let end = run.first.saturating_add(run.count.into());
            while let Some((&number, &sequence)) = former.open.range(run.first..end).next() {
                former.open.remove(&number);
                settled.push((sequence, run.fate()));
            }
        }
        if former.open.is_empty() {
            self.0.remove(name);
        }
        settled
    }

    /// Removes the former member with this name, if there is one. Returns the sequences of its open messages.
    pub fn release(&mut self, name: &[u8]) -> impl Iterator<Item = u64> + use<> {
        let former = self.0.remove(name).into_iter();
        former.flat_map(|one| one.open.into_values())
    }

    /// The sequences of all open messages.
    pub fn sequences(&self) -> impl Iterator<Item = u64> {
        self.0.values().flat_map(|one| {
            debug_assert!(!one.open.is_empty());
            one.open.values().copied()
        })
    }

    /// Each name with the node of its connection.
    pub fn nodes(&self) -> impl Iterator<Item = (&[u8], NodeRef)> {
        self.0.iter().map(|(name, one)| (&name[..], one.node))
    }

    pub fn renumber(&mut self, new: impl Fn(u64) -> Option<u64>) {
        for sequence in self.0.values_mut().flat_map(|one| one.open.values_mut()) {
            *sequence = new(*sequence).unwrap_or(*sequence);
        }
    }
}

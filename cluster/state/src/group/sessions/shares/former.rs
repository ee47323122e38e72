//! The QoS 1 messages that a client has still to acknowledge after its UNSUBSCRIBE [MQTT-3.10.4-3]. They stay in the queue, so
//! another member gets them if the connection or its node ends first.
//!
//! A *former member* holds them. It is not among the members, so it gets no message and does not keep the queue alive. It has a
//! name of its own, so its acknowledgements never apply to a later membership of the same connection.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_proto::{Fate, LeaveShare, SettledRun};

use super::super::counts::Counts;
use super::member::Given;
use super::share::Share;

#[derive(Debug)]
pub(super) struct Former {
    /// The node of the client's connection.
    pub node: NodeRef,
    /// The sequences of the open messages, by number. Never empty, and bounded by the window.
    pub open: BTreeMap<u64, u64>,
}

impl Share {
    /// Passes the QoS 1 messages that a member was sent to the former member that `leave` names, if any.
    pub fn keep_open(&mut self, at: usize, leave: &LeaveShare) {
        let member = &mut self.members[at];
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
            // A copy does not keep the log entry in memory.
            let name = Bytes::copy_from_slice(&leave.former);
            self.former.insert(name, Former { node, open });
        }
    }

    /// Records outcomes for the former member with this name, if there is one.
    pub fn settle_former(&mut self, name: &[u8], runs: &[SettledRun], counts: &mut Counts) {
        let Some((name, mut former)) = self.former.remove_entry(name) else {
            return;
        };
        for run in runs {
            let end = run.first.saturating_add(run.count.into());
            while let Some((&number, &sequence)) = former.open.range(run.first..end).next() {
                former.open.remove(&number);
                match run.fate() {
                    Fate::Returned | Fate::Deferred => {
                        self.give_back(sequence, Fate::Denied, counts)
                    }
                    fate => self.done(sequence, fate, counts),
                }
            }
        }
        if !former.open.is_empty() {
            self.former.insert(name, former);
        }
    }

    /// Removes the former member with this name, if there is one. Its open messages wait for the members.
    pub fn release_former(&mut self, name: &[u8], counts: &mut Counts) {
        let Some(former) = self.former.remove(name) else {
            return;
        };
        for sequence in former.open.into_values() {
            self.give_back(sequence, Fate::Denied, counts);
        }
    }
}

//! A founded meta group for tests, also those of other crates.

use bytes::Bytes;
use flotte_cluster_types::machine::Machine;
use flotte_proto::meta_command::Command;
use flotte_proto::{Batch, ClusterSettings, Found, GroupEntry, Member, MetaCommand};
use prost::Message;

use super::MetaMachine;

/// The term of every entry.
pub(super) const TERM: u64 = 4;

/// A machine with members 1 to `count`, none of which has come Up.
pub fn a_founded_machine(count: u64) -> MetaMachine {
    let machine = MetaMachine::default();
    machine
        .apply(1, TERM, a_founding_entry(count))
        .expect("the entry is valid");
    machine
}

/// The first entry of a cluster of `count` members.
pub fn a_founding_entry(count: u64) -> Bytes {
    let member = |id: u64| Member {
        node_id: id,
        name: format!("n{id}"),
        ..Member::default()
    };
    let found = Found {
        cluster_id: 77,
        members: (1..=count).map(member).collect(),
        settings: Some(ClusterSettings::default()),
        placement: vec![],
        device_topics: Vec::new(),
    };
    let command = MetaCommand {
        command: Some(Command::Found(found)),
    };
    let batch = Batch {
        node_id: 1,
        incarnation: 0,
        sequence: 1,
        commands: vec![command.encode_to_vec().into()],
        ..Batch::default()
    };
    let entry = GroupEntry {
        time_ms: 1,
        batches: vec![batch],
        ..GroupEntry::default()
    };
    entry.encode_to_vec().into()
}

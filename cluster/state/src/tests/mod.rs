//! Property tests with random commands: replicas must survive any committed entry, agree on the result, and snapshot it.

mod churn;
mod old_logs;

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::machine::Machine;
use flotte_proto::{Batch, EntryReply, GroupEntry, MetaRecord};
use prost::Message;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::group::GroupMachine;
use crate::leader::*;
use crate::meta::a_founded_machine;

const TERM: u64 = 4;
/// Protobuf tags of existing and of unknown commands.
const TAGS: [u32; 21] = [
    1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 20, 21, 30, 31, 40, 50, 60, 61, 99,
];
const NUMBERS: [u64; 12] = [
    0,
    1,
    2,
    3,
    7,
    1 << 20,
    1 << 28,
    u32::MAX as u64,
    1 << 32,
    1 << 63,
    u64::MAX - 1,
    u64::MAX,
];
const TEXTS: [&[u8]; 8] = [
    b"",
    b"c",
    b"t",
    b"a/+",
    b"#",
    b"a/b/c",
    b"\xff\xfe",
    b"\x08\x01",
];

fn field(rng: &mut StdRng, tag: u32, depth: u32, out: &mut Vec<u8>) {
    use prost::encoding::{WireType, encode_key, encode_varint};
    let number = |rng: &mut StdRng| *NUMBERS.choose(rng).expect("some");
    match rng.random_range(0..5) {
        0 | 1 if depth > 0 => {
            encode_key(tag, WireType::Varint, out);
            encode_varint(number(rng), out);
        }
        2 | 3 if depth > 0 => {
            let text = TEXTS.choose(rng).expect("some");
            encode_key(tag, WireType::LengthDelimited, out);
            encode_varint(text.len() as u64, out);
            out.extend_from_slice(text);
        }
        _ => {
            let nested = message(rng, depth + 1);
            encode_key(tag, WireType::LengthDelimited, out);
            encode_varint(nested.len() as u64, out);
            out.extend_from_slice(&nested);
        }
    }
}

fn message(rng: &mut StdRng, depth: u32) -> Vec<u8> {
    let mut out = Vec::new();
    if depth < 4 {
        let mut tags: Vec<u32> = (1..=8).filter(|_| rng.random_bool(0.4)).collect();
        tags.extend([20, 30, 40].into_iter().filter(|_| rng.random_bool(0.1)));
        tags.into_iter()
            .for_each(|tag| field(rng, tag, depth, &mut out));
    }
    out
}

fn command(rng: &mut StdRng) -> Bytes {
    let mut out = Vec::new();
    let tag = *TAGS.choose(rng).expect("some");
    field(rng, tag, 0, &mut out);
    if rng.random_bool(0.05) {
        out.truncate(out.len() / 2);
    }
    out.into()
}

/// Applies an entry to all replicas and asserts that their replies match. Returns whether the batch was accepted.
fn apply(replicas: &[Box<dyn Machine>], index: u64, batch: &Batch) -> bool {
    let entry = GroupEntry {
        // Epochs begin at the time, and random commands have small ones.
        time_ms: index.saturating_sub(10),
        batches: vec![batch.clone()],
        feature_level: FeatureLevel::KNOWN.number(),
        ..GroupEntry::default()
    };
    let entry = Bytes::from(entry.encode_to_vec());
    let replies = replicas.iter().map(|replica| {
        let reply = replica.apply(index, TERM, entry.clone());
        reply.expect("no entry of a known level stops a replica")
    });
    let replies: Vec<Bytes> = replies.collect();
    assert!(replies.windows(2).all(|two| two[0] == two[1]));
    let reply = EntryReply::decode(replies[0].clone()).expect("a reply");
    let result = &reply.batches[0].result;
    matches!(result, Some(flotte_proto::batch_reply::Result::Replies(_)))
}

fn written(replica: &dyn Machine) -> Vec<u8> {
    let mut out = Vec::new();
    replica.freeze().write(&mut out).expect("to memory");
    out
}

/// The records of a snapshot of the meta group. The order of its routes depends on the history of the tree.
fn sorted(mut snapshot: &[u8]) -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    let read = crate::snapshot::read_records(&mut snapshot, |record: MetaRecord| {
        records.push(record.encode_to_vec());
        Ok(())
    });
    read.expect("a whole snapshot");
    records.sort();
    records
}

fn batch(incarnation: u64, sequence: u64, commands: Vec<Bytes>) -> Batch {
    Batch {
        node_id: 1,
        incarnation,
        sequence,
        commands,
        ..Batch::default()
    }
}

/// The command that begins an incarnation of node 1.
fn up() -> Bytes {
    let up = flotte_proto::MetaCommand {
        command: Some(flotte_proto::meta_command::Command::Up(Default::default())),
    };
    up.encode_to_vec().into()
}

/// Applies random batches and returns how many were accepted.
fn survive(seed: u64, id: GroupId, machine: impl Fn() -> Box<dyn Machine>) -> u32 {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut replicas = vec![machine(), machine()];
    let (mut incarnation, mut sequence, mut taken) = (0, 0, 0);
    for index in 10..110 {
        if sequence == 0 {
            (incarnation, sequence) = (incarnation + 1, 2);
            let is_up = apply(&replicas, index, &batch(incarnation, 1, vec![up()]));
            if !is_up {
                // One of the node's own random commands has removed it.
                break;
            }
            continue;
        }
        let count = rng.random_range(1..4);
        let commands = (0..count).map(|_| command(&mut rng)).collect();
        let batch = batch(incarnation, sequence, commands);
        let is_fit = check(id, &batch, FeatureLevel::KNOWN).is_ok();
        let is_taken = apply(&replicas, index, &batch);
        assert!(is_fit || !is_taken, "leaders refuse what replicas skip");
        taken += u32::from(is_taken);
        sequence = match (is_fit, is_taken) {
            (true, false) => 0,
            (_, is_taken) => sequence + u64::from(is_taken),
        };
        if index % 20 == 0 {
            let restored = machine();
            let state = written(&*replicas[0]);
            let restoring = restored.restore(index, &mut &state[..]);
            restoring.expect("the snapshot can be restored");
            replicas[1] = restored;
        }
    }
    let [first, second] = [0, 1].map(|at| written(&*replicas[at]));
    assert!(first == second || id == GroupId::META && sorted(&first) == sorted(&second));
    taken
}

proptest::proptest! {
    #[test]
    fn session_groups_survive_whatever_is_committed(seed in proptest::prelude::any::<u64>()) {
        let id = GroupId(1);
        survive(seed, id, || Box::new(GroupMachine::new(id)));
    }

    #[test]
    fn the_meta_group_survives_whatever_is_committed(seed in proptest::prelude::any::<u64>()) {
        survive(seed, GroupId::META, || Box::new(a_founded_machine(3)));
    }
}

#[test]
fn many_random_batches_are_accepted() {
    let meta = || Box::new(a_founded_machine(3)) as Box<dyn Machine>;
    let sessions = || Box::new(GroupMachine::new(GroupId(1))) as Box<dyn Machine>;
    let taken: u32 = (0..20).map(|seed| survive(seed, GroupId::META, meta)).sum();
    assert!(taken > 100, "{taken}");
    let taken: u32 = (0..20)
        .map(|seed| survive(seed, GroupId(1), sessions))
        .sum();
    assert!(taken > 100, "{taken}");
}

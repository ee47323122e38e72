//! Tests of the file format.

use flotte_cluster_types::id::GroupId;
use flotte_proto::backup_record::Record;
use flotte_proto::{BackupHead, BackupMessage, BackupSession, BackupSubscription};

use super::*;

fn head() -> Record {
    Record::Head(BackupHead {
        id: 7,
        ..BackupHead::default()
    })
}

fn retained(topic: &'static str, parts_bytes: u64) -> Record {
    Record::Retained(BackupMessage {
        topic: topic.into(),
        payload: if parts_bytes == 0 { "x" } else { "" }.into(),
        parts_bytes,
        ..BackupMessage::default()
    })
}

fn session(filter: &'static str) -> Record {
    Record::Session(BackupSession {
        client: "c".into(),
        expiry_s: 1,
        subscriptions: vec![BackupSubscription {
            filter: filter.into(),
            ..BackupSubscription::default()
        }],
        ..BackupSession::default()
    })
}

fn frames(records: Vec<Record>) -> Vec<Vec<u8>> {
    let mut encoder = Encoder::new(0);
    let frames = records.into_iter().map(|record| {
        encoder.push(&record.into_bytes());
        encoder.take().to_vec()
    });
    frames.collect()
}

fn good() -> Vec<Vec<u8>> {
    let (part, end) = (Record::Part("abc".into()), Record::End(true));
    frames(vec![head(), retained("t", 3), part, session("a/#"), end])
}

fn verify(file: &[u8], piece: usize) -> Result<Contents, FileError> {
    let mut verifier = Verifier::default();
    file.chunks(piece).try_for_each(|one| verifier.push(one))?;
    verifier.finish()
}

#[test]
fn a_file_is_read_in_pieces_of_any_size() {
    let file = good().concat();
    for piece in 1..=file.len() {
        let found = verify(&file, piece).expect("a complete file");
        assert_eq!((found.id, found.bytes), (7, file.len() as u64));
        assert_eq!((found.items.retained, found.retained_bytes), (1, 4));
        assert_eq!((found.items.sessions, found.subscriptions), (1, 1));
    }
}

#[test]
fn every_truncation_and_every_flipped_bit_is_found() {
    let file = good().concat();
    for end in 1..file.len() {
        let truncated = Err(FileError::Truncated(end as u64));
        assert_eq!(verify(&file[..end], 9), truncated);
    }
    for bit in 0..8 * file.len() {
        let mut damaged = file.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(verify(&damaged, 9).is_err(), "bit {bit}");
    }
}

#[test]
fn a_missing_frame_and_wrong_records_are_damage() {
    let mut without_session = good();
    without_session.remove(3);
    let with = |records: &[Record]| frames([&[head()], records, &[Record::End(true)]].concat());
    for (file, reason) in [
        (without_session, "checksum"),
        ([good(), good()].concat(), "follows its end"),
        (with(&[retained("t/#", 0)]), "topic"),
        (with(&[session("#/a")]), "topic filter"),
        (with(&[retained("t", 3)]), "out of place"),
        (with(&[Record::Part("x".into())]), "out of place"),
        (with(&[head()]), "out of place"),
        (with(&[retained("t", 1 << 40)]), "size"),
    ] {
        let error = verify(&file.concat(), 9).expect_err(reason).to_string();
        assert!(
            error.contains("damaged") && error.contains(reason),
            "{error}"
        );
    }
}

#[test]
fn a_backup_that_its_node_gave_up_says_why() {
    let file = frames(vec![head(), Record::Failed("no leader".into())]).concat();
    assert_eq!(verify(&file, 9), Err(FileError::Failed("no leader".into())));
}

#[test]
fn messages_of_device_topics_count_only_for_the_group_of_their_owner() {
    let head = Record::Head(BackupHead {
        id: 7,
        device_topics: vec!["f/{client}".to_owned()],
        ..BackupHead::default()
    });
    let records = vec![
        head,
        retained("f/a", 0),
        retained("t", 0),
        Record::End(true),
    ];
    let file = frames(records).concat();
    let held = |groups, group: GroupId| {
        let mut verifier = Verifier::for_groups(groups, groups);
        verifier.push(&file).expect("a good file");
        let found = verifier.finish().expect("a complete file");
        found.retained_in(|one| one == group)
    };
    assert_eq!(held(8, GroupId::META), (1, 2));
    assert_eq!(held(8, GroupId::of(b"a", 8)), (1, 4));
    assert_eq!(held(0, GroupId::META), (2, 6));
}

#[test]
fn lanes_that_a_restore_joins_count_as_one_queue() {
    let lane = |messages: u64| {
        Record::Share(flotte_proto::BackupShare {
            share: "$share/g/t".into(),
            members: vec![flotte_proto::BackupMember {
                client: "c".into(),
                ..Default::default()
            }],
            continued: messages > 1,
            lane: Some(flotte_proto::ShareLane {
                count: 4,
                generation: 1,
                home: messages == 1,
                added: false,
            }),
            size: Some(flotte_proto::BackupQueueSize { messages, bytes: 9 }),
            ..Default::default()
        })
    };
    let head = Record::Head(BackupHead {
        id: 1,
        ..BackupHead::default()
    });
    let needed = |lanes: &[Record], lanes_max| {
        let file =
            frames([std::slice::from_ref(&head), lanes, &[Record::End(true)]].concat()).concat();
        let mut verifier = Verifier::for_groups(8, lanes_max);
        verifier.push(&file).expect("a good file");
        verifier.finish().expect("a whole file").queue_messages_max
    };
    let mut lanes = [1, 20, 300, 4_000].map(lane);
    assert_eq!(
        [8, 3, 0].map(|max| needed(&lanes, max)),
        [4_000, 4_300, 4_321]
    );
    // A home with old jobs names no lanes.
    if let Record::Share(home) = &mut lanes[0] {
        home.lane = None;
    }
    assert_eq!(needed(&lanes, 8), 4_321);
}

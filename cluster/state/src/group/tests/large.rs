//! Tests of messages that arrive in parts, including the cleanup when their node is gone.

use flotte_proto::message_part_reply::Result as Answer;
use flotte_proto::{
    Assembled, Enqueue, EnqueueReply, MessagePart, MessagePartReply, Overflow, Publication,
    QueueLimits, StorePublish, StorePublishReply, Subscribe, Subscription,
};

use super::*;
use crate::assemblies::{PART_BYTES, cut};
use crate::group::PageSize;

const NEXT_A: NodeRef = NodeRef {
    node: A.node,
    incarnation: 2,
};

fn part(number: u64, offset: u64, data: Bytes, total: u64) -> Command {
    Command::Part(MessagePart {
        number,
        offset,
        data,
        total,
    })
}

/// The content of a message: 3 bytes of properties, and a payload of more than two parts.
fn held() -> Bytes {
    let held: Vec<u8> = (0..5 * PART_BYTES / 2).map(|n| (n % 251) as u8).collect();
    held.into()
}

fn last(number: u64) -> Enqueue {
    Enqueue {
        message: Some(Publication {
            topic: "t".into(),
            qos: 1,
            ..Publication::default()
        }),
        assembled: Some(Assembled {
            number,
            properties_bytes: 3,
        }),
        ..Enqueue::default()
    }
}

impl Rig {
    /// Opens a session that subscribes to topic `t`. Returns the epoch of its connection.
    fn listener(&mut self) -> u64 {
        let limits = QueueLimits {
            messages: 10,
            bytes: 1 << 20,
            overflow: Overflow::DropOld.into(),
            qos0: false,
            window: 5,
            unreceived_max: 0,
            skips_settled: false,
            device_patterns: 0,
        };
        let opened = self.open(
            B,
            Open {
                queue: Some(limits),
                ..open(false, 60)
            },
        );
        let subscription = Subscription {
            filter: "t".into(),
            options: 1,
            ..Subscription::default()
        };
        let subscribe = Subscribe {
            client: "c".into(),
            epoch: opened.epoch,
            set: vec![subscription],
            removed: Vec::new(),
        };
        self.run(B, Command::Subscribe(subscribe));
        opened.epoch
    }

    fn part(&mut self, from: NodeRef, part: Command) -> Answer {
        let (reply, _) = self.run(from, part);
        MessagePartReply::decode(reply).unwrap().result()
    }

    fn send_parts(&mut self, from: NodeRef, number: u64) {
        let (held, mut offset) = (held(), 0);
        let mut total = held.len() as u64;
        for data in cut(held) {
            let bytes = data.len() as u64;
            let part = part(number, offset, data, std::mem::take(&mut total));
            assert_eq!(self.part(from, part), Answer::Taken);
            offset += bytes;
        }
    }

    fn end(&mut self, from: NodeRef, number: u64) -> EnqueueReply {
        let (reply, _) = self.run(from, Command::Enqueue(last(number)));
        EnqueueReply::decode(reply).unwrap()
    }

    /// The properties and payloads of the client's queued messages.
    fn waiting(&self) -> Vec<(Bytes, Bytes)> {
        let session = self.state.client(b"c").unwrap().session.unwrap();
        let page = self
            .state
            .sessions()
            .page(session, 0, PageSize::new(10, u64::MAX));
        let messages = page
            .into_iter()
            .map(|copy| copy.message.unwrap().publication().unwrap());
        messages
            .map(|message| (message.properties, message.payload))
            .collect()
    }
}

#[test]
fn a_message_in_parts_is_whole_in_the_queue_and_in_snapshots() {
    let mut rig = Rig::default();
    rig.listener();
    rig.send_parts(A, 1);
    assert!(rig.waiting().is_empty());
    assert_eq!(rig.end(A, 1), EnqueueReply::default());
    let whole = held();
    assert_eq!(rig.waiting(), [(whole.slice(..3), whole.slice(3..))]);
    let sizes = rig.state.records().unwrap();
    let sizes = sizes.iter().map(GroupRecord::encoded_len);
    assert!(sizes.max().unwrap() < PART_BYTES + 1_000, "it is in parts");
}

/// The reply must not suggest that the message was accepted.
#[test]
fn a_message_without_its_parts_is_reported_as_lost() {
    let mut rig = Rig::default();
    let epoch = rig.listener();
    assert!(rig.end(A, 1).overtaken);
    assert_eq!(rig.part(A, part(1, 0, "abc".into(), 9)), Answer::Taken);
    assert_eq!(rig.part(A, part(1, 4, "hole".into(), 0)), Answer::Lost);
    let store_publish = StorePublish {
        client: "c".into(),
        epoch,
        packet_id: 1,
        repeated: false,
        message: Some(OutboxMessage::default()),
        assembled: last(1).assembled,
    };
    let (reply, _) = rig.run(A, Command::StorePublish(store_publish));
    assert!(StorePublishReply::decode(reply).unwrap().elsewhere);
    assert!(rig.waiting().is_empty());
}

#[test]
fn partial_messages_are_dropped_with_their_incarnation() {
    let mut rig = Rig::default();
    rig.listener();
    rig.send_parts(A, 1);
    rig.send_parts(B, 1);
    assert!(rig.state.homes().contains(&A));
    // Any command from the next incarnation drops the parts.
    rig.run(NEXT_A, Command::OutboxDone(OutboxDone { key: 99 }));
    assert!(rig.end(NEXT_A, 1).overtaken);
    assert_eq!(rig.end(B, 1), EnqueueReply::default());

    rig.send_parts(NEXT_A, 2);
    let gone = |home: NodeRef| {
        Command::HomeGone(HomeGone {
            node_id: home.node.0,
            incarnation: home.incarnation,
        })
    };
    rig.run(B, gone(A));
    assert!(rig.state.homes().contains(&NEXT_A), "a new incarnation");
    rig.run(B, gone(NEXT_A));
    assert!(rig.state.homes().is_empty());
    assert!(rig.end(NEXT_A, 2).overtaken);
}

#[test]
fn partial_messages_are_bounded_but_a_single_one_may_have_any_size() {
    let mut rig = Rig::default();
    let begin = |number, mib: u64| part(number, 0, "x".into(), mib << 20);
    assert_eq!(rig.part(A, begin(1, 256)), Answer::Taken);
    assert_eq!(rig.part(B, begin(1, 255)), Answer::Taken);
    assert_eq!(rig.part(A, begin(2, 2)), Answer::Full);
    assert_eq!(rig.part(A, begin(2, 1)), Answer::Taken);
    rig.end(A, 1);
    assert_eq!(rig.part(A, begin(3, 200)), Answer::Taken);
}

/// The message does not fit into a reply, so the reconnected client's node waits until the leader has published it.
#[test]
fn a_large_qos_2_publish_is_left_to_the_leader_when_its_client_is_back() {
    let mut rig = Rig::default();
    let epoch = rig.listener();
    rig.send_parts(B, 1);
    let store_publish = StorePublish {
        client: "c".into(),
        epoch,
        packet_id: 1,
        repeated: false,
        message: Some(OutboxMessage {
            topic: "t".into(),
            ..OutboxMessage::default()
        }),
        assembled: last(1).assembled,
    };
    let (reply, _) = rig.run(B, Command::StorePublish(store_publish));
    let key = StorePublishReply::decode(reply).unwrap().key;
    assert!(!rig.state.outbox().is_left_to_leader(key, rig.now_ms));
    let limits = rig
        .state
        .client(b"c")
        .unwrap()
        .session
        .map(|_| QueueLimits::default());
    let back = Open {
        queue: limits,
        outbox_first: true,
        ..open(false, 60)
    };
    let wills = rig.open(A, back).outbox.unwrap().messages;
    assert!(wills[0].waits && wills[0].message.is_none());
    assert!(rig.state.outbox().is_left_to_leader(key, rig.now_ms));
    let (_, fired) = rig.state.outbox().iter().next().unwrap();
    assert_eq!(fired.message.payload, held().slice(3..));
}

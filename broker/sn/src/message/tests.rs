//! Every type of message with its literal bytes, and datagrams that are not messages.

use flotte_mqtt::QoS::{AtLeastOnce, AtMostOnce, ExactlyOnce};

use super::Message as M;
use super::*;

#[rustfmt::skip]
fn examples() -> Vec<(&'static [u8], Message<'static>)> {
    let connect = Connect { has_will: true, is_clean: false, protocol: 1, keep_alive_s: 60, client: "c1" };
    let publish = Publish { dup: false, qos: Some(AtMostOnce), retain: false, topic: Topic::Registered(0x0102), id: 0x0304, payload: b"hi" };
    let will = Some(WillTopic { qos: AtLeastOnce, retain: true, name: "w" });
    let ack = |code| Ack::new(0x0102, 0x0304, code);
    vec![
        (b"\x05\x00\x07\x03\x84", M::Advertise { gateway: 7, duration_s: 900 }),
        (b"\x03\x01\x02", M::SearchGw { radius: 2 }),
        (b"\x03\x02\x07", M::GwInfo { gateway: 7, address: b"" }),
        (b"\x05\x02\x07\x0a\x0b", M::GwInfo { gateway: 7, address: b"\x0a\x0b" }),
        (b"\x08\x04\x08\x01\x00\x3cc1", M::Connect(connect)),
        (b"\x08\x04\x04\x01\x00\x3cc1", M::Connect(Connect { has_will: false, is_clean: true, ..connect })),
        (b"\x03\x05\x00", M::ConnAck(Code::Accepted)),
        (b"\x02\x06", M::WillTopicReq),
        (b"\x04\x07\x30w", M::WillTopic(will)),
        (b"\x02\x07", M::WillTopic(None)),
        (b"\x02\x08", M::WillMsgReq),
        (b"\x05\x09bye", M::WillMsg(b"bye")),
        (b"\x09\x0a\x01\x02\x03\x04a/b", M::Register { topic_id: 0x0102, id: 0x0304, name: "a/b" }),
        (b"\x07\x0b\x01\x02\x03\x04\x01", M::RegAck(ack(Code::Congestion))),
        (b"\x09\x0c\x00\x01\x02\x03\x04hi", M::Publish(publish)),
        (b"\x09\x0c\xa1\x01\x02\x03\x04hi", M::Publish(Publish { dup: true, qos: Some(AtLeastOnce), topic: Topic::Predefined(0x0102), ..publish })),
        (b"\x09\x0c\x52ab\x03\x04hi", M::Publish(Publish { retain: true, qos: Some(ExactlyOnce), topic: Topic::Short(*b"ab"), ..publish })),
        (b"\x07\x0c\x60\x01\x02\x03\x04", M::Publish(Publish { qos: None, payload: b"", ..publish })),
        (b"\x07\x0d\x01\x02\x03\x04\x02", M::PubAck(ack(Code::InvalidTopicId))),
        (b"\x04\x0e\x03\x04", M::PubComp(0x0304)),
        (b"\x04\x0f\x03\x04", M::PubRec(0x0304)),
        (b"\x04\x10\x03\x04", M::PubRel(0x0304)),
        (b"\x08\x12\xa0\x03\x04a/#", M::Subscribe { dup: true, qos: AtLeastOnce, id: 0x0304, filter: Filter::Text("a/#") }),
        (b"\x07\x12\x41\x03\x04\x01\x02", M::Subscribe { dup: false, qos: ExactlyOnce, id: 0x0304, filter: Filter::Predefined(0x0102) }),
        (b"\x08\x13\x40\x01\x02\x03\x04\x00", M::SubAck(ExactlyOnce, ack(Code::Accepted))),
        (b"\x07\x14\x02\x03\x04ab", M::Unsubscribe { id: 0x0304, filter: Filter::Short(*b"ab") }),
        (b"\x04\x15\x03\x04", M::UnsubAck(0x0304)),
        (b"\x02\x16", M::PingReq("")),
        (b"\x04\x16c1", M::PingReq("c1")),
        (b"\x02\x17", M::PingResp),
        (b"\x02\x18", M::Disconnect(None)),
        (b"\x04\x18\x01\x2c", M::Disconnect(Some(300))),
        (b"\x04\x1a\x30w", M::WillTopicUpd(will)),
        (b"\x02\x1a", M::WillTopicUpd(None)),
        (b"\x03\x1b\x03", M::WillTopicResp(Code::NotSupported)),
        (b"\x05\x1cbye", M::WillMsgUpd(b"bye")),
        (b"\x03\x1d\x03", M::WillMsgResp(Code::NotSupported)),
    ]
}

#[test]
fn every_message_has_its_bytes_in_both_forms_of_the_length() {
    for (bytes, message) in examples() {
        assert_eq!(M::decode(bytes), Ok(message));
        assert_eq!(message.encode().as_deref(), Ok(bytes));
        let long = [&[1, 0, bytes[0] + 2], &bytes[1..]].concat();
        assert_eq!(M::decode(&long), Ok(message));
    }
}

#[test]
fn types_without_an_example_are_reserved() {
    let examples = examples();
    for kind in 0..=255 {
        let is_reserved = M::decode(&[2, kind]) == Err(Malformed::Type(kind));
        let has_example = examples.iter().any(|(bytes, _)| bytes[1] == kind);
        assert_ne!(is_reserved, has_example, "{kind}");
    }
}

#[test]
fn an_encapsulation_counts_only_its_own_bytes() {
    let bytes = b"\x05\xfe\x01n7\x02\x16";
    let (control, node, inner) = (1, &b"n7"[..], &b"\x02\x16"[..]);
    let message = M::Encapsulated {
        control,
        node,
        inner,
    };
    assert_eq!(M::decode(bytes), Ok(message));
    assert_eq!(message.encode(), Ok(bytes.to_vec()));
}

#[test]
fn the_long_form_begins_at_256_bytes_and_has_a_limit() {
    let start = |bytes| Some(M::WillMsg(&vec![7; bytes]).encode().ok()?[..4].to_vec());
    assert_eq!(start(253), Some(vec![255, 9, 7, 7]));
    assert_eq!(start(254), Some(vec![1, 1, 2, 9]));
    assert_eq!(start(65_531), Some(vec![1, 255, 255, 9]));
    assert_eq!(start(65_532), None);
}

#[test]
fn malformed_datagrams_are_refused() {
    for (bytes, _) in examples() {
        for end in 0..bytes.len() {
            assert_eq!(M::decode(&bytes[..end]), Err(Malformed::Length));
        }
        assert_eq!(M::decode(&[bytes, b"x"].concat()), Err(Malformed::Length));
    }
    for (bytes, why) in [
        (&b"\x01\x00\x03"[..], Malformed::Length),
        (b"\x03\x17x", Malformed::Length),
        (b"\x03\x18\x01", Malformed::Length),
        (b"\x05\x04\x04\x01\x00", Malformed::Length),
        (b"\x08\x12\x02\x00\x01abc", Malformed::Length),
        (b"\x09\xfe\x00n", Malformed::Length),
        (b"\x07\x0c\x03\x00\x01\x00\x00", Malformed::TopicType),
        (b"\x07\x14\x03\x00\x01ab", Malformed::TopicType),
        (b"\x03\x16\xff", Malformed::Text),
    ] {
        assert_eq!(M::decode(bytes), Err(why), "{bytes:x?}");
    }
}

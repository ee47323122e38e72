//! Writes a message as a datagram, with the short form of the length wherever it fits.

use flotte_mqtt::QoS;

use super::{Ack, CLEAN, DUP, Filter, Message, QOS_SHIFT, RETAIN, Topic, WILL, WillTopic};

/// The message exceeds what its length field can say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the message is too long for MQTT-SN")]
pub struct TooLong;

type Encoded = Result<Vec<u8>, TooLong>;

impl Message<'_> {
    /// The datagram of this message.
    #[rustfmt::skip]
    pub fn encode(&self) -> Encoded {
        let be = u16::to_be_bytes;
        match *self {
            Self::Advertise { gateway, duration_s } => frame(0x00, &[&[gateway], &be(duration_s)]),
            Self::SearchGw { radius } => frame(0x01, &[&[radius]]),
            Self::GwInfo { gateway, address } => frame(0x02, &[&[gateway], address]),
            Self::Connect(connect) => {
                let flags = (u8::from(connect.has_will) * WILL) | (u8::from(connect.is_clean) * CLEAN);
                frame(0x04, &[&[flags, connect.protocol], &be(connect.keep_alive_s), connect.client.as_bytes()])
            }
            Self::ConnAck(code) => frame(0x05, &[&[code as u8]]),
            Self::WillTopicReq => frame(0x06, &[]),
            Self::WillTopic(topic) => with_will_topic(0x07, topic),
            Self::WillMsgReq => frame(0x08, &[]),
            Self::WillMsg(payload) => frame(0x09, &[payload]),
            Self::Register { topic_id, id, name } => frame(0x0A, &[&be(topic_id), &be(id), name.as_bytes()]),
            Self::RegAck(ack) => with_ack(0x0B, &[], ack),
            Self::Publish(publish) => {
                let topic_type = match publish.topic {
                    Topic::Registered(_) => 0,
                    Topic::Predefined(_) => 1,
                    Topic::Short(_) => 2,
                };
                let qos = publish.qos.map_or(3 << QOS_SHIFT, bits);
                let flags = (u8::from(publish.dup) * DUP) | qos | (u8::from(publish.retain) * RETAIN) | topic_type;
                frame(0x0C, &[&[flags], &be(publish.topic.value()), &be(publish.id), publish.payload])
            }
            Self::PubAck(ack) => with_ack(0x0D, &[], ack),
            Self::PubComp(id) => frame(0x0E, &[&be(id)]),
            Self::PubRec(id) => frame(0x0F, &[&be(id)]),
            Self::PubRel(id) => frame(0x10, &[&be(id)]),
            Self::Subscribe { dup, qos, id, filter } => with_filter(0x12, (u8::from(dup) * DUP) | bits(qos), id, filter),
            Self::SubAck(qos, ack) => with_ack(0x13, &[bits(qos)], ack),
            Self::Unsubscribe { id, filter } => with_filter(0x14, 0, id, filter),
            Self::UnsubAck(id) => frame(0x15, &[&be(id)]),
            Self::PingReq(client) => frame(0x16, &[client.as_bytes()]),
            Self::PingResp => frame(0x17, &[]),
            Self::Disconnect(None) => frame(0x18, &[]),
            Self::Disconnect(Some(duration_s)) => frame(0x18, &[&be(duration_s)]),
            Self::WillTopicUpd(topic) => with_will_topic(0x1A, topic),
            Self::WillTopicResp(code) => frame(0x1B, &[&[code as u8]]),
            Self::WillMsgUpd(payload) => frame(0x1C, &[payload]),
            Self::WillMsgResp(code) => frame(0x1D, &[&[code as u8]]),
            Self::Encapsulated { control, node, inner } => {
                let length = u8::try_from(3 + node.len()).map_err(|_| TooLong)?;
                Ok([&[length, 0xFE, control], node, inner].concat())
            }
        }
    }
}

fn with_will_topic(kind: u8, topic: Option<WillTopic<'_>>) -> Encoded {
    let Some(WillTopic { qos, retain, name }) = topic else {
        return frame(kind, &[]);
    };
    let flags = bits(qos) | (u8::from(retain) * RETAIN);
    frame(kind, &[&[flags], name.as_bytes()])
}

fn with_ack(kind: u8, flags: &[u8], ack: Ack) -> Encoded {
    let (topic_id, id) = (ack.topic_id.to_be_bytes(), ack.id.to_be_bytes());
    frame(kind, &[flags, &topic_id, &id, &[ack.code as u8]])
}

fn with_filter(kind: u8, flags: u8, id: u16, filter: Filter<'_>) -> Encoded {
    let id = id.to_be_bytes();
    match filter {
        Filter::Text(text) => frame(kind, &[&[flags], &id, text.as_bytes()]),
        Filter::Predefined(topic) => frame(kind, &[&[flags | 1], &id, &topic.to_be_bytes()]),
        Filter::Short(name) => frame(kind, &[&[flags | 2], &id, &name]),
    }
}

fn bits(qos: QoS) -> u8 {
    qos.value() << QOS_SHIFT
}

fn frame(kind: u8, fields: &[&[u8]]) -> Encoded {
    let body: usize = fields.iter().map(|field| field.len()).sum();
    let mut datagram = Vec::with_capacity(body + 4);
    if let Ok(length) = u8::try_from(body + 2) {
        datagram.push(length);
    } else {
        datagram.push(1);
        datagram.extend(u16::try_from(body + 4).map_err(|_| TooLong)?.to_be_bytes());
    }
    datagram.push(kind);
    for field in fields {
        datagram.extend_from_slice(field);
    }
    Ok(datagram)
}

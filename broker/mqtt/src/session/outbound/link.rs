//! The per-connection state of the outbound half: the client's limits and topic aliases. It encodes packets within those limits
//! and queues no messages.

use bytes::{Bytes, BytesMut};

use super::alias::{Alias, AliasTable};
use crate::codec;
use crate::packet::{Packet, PacketId, PubRel, PublishParts, QoS, Version};
use crate::reason::ReasonCode;
use crate::session::config::OutboundConfig;
use crate::session::message::Borrowed;
use crate::session::tally::DropReason;
use crate::topic::{Mountpoint, TopicName};

/// The largest possible packet: the maximum remaining length plus a five-byte fixed header.
const PACKET_BYTES_MAX: u32 = 268_435_455 + 5;

/// The client's version and limits from CONNECT, and its mountpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub version: Version,
    /// How many QoS 1 and 2 publishes the client accepts in flight; 65,535 if it set no limit.
    pub receive_maximum: u16,
    /// The largest packet that the client accepts, in bytes.
    pub max_packet_size: Option<u32>,
    /// The highest topic alias that the client accepts; 0 for none.
    pub topic_alias_maximum: u16,
    /// The prefix of all topics of this client. The client never sees it.
    pub mountpoint: Option<Mountpoint>,
}

impl Peer {
    /// A client that stated no limits.
    pub const fn unlimited(version: Version) -> Self {
        Self {
            version,
            receive_maximum: u16::MAX,
            max_packet_size: None,
            topic_alias_maximum: 0,
            mountpoint: None,
        }
    }
}

/// Payloads of at least this size are not copied into the write buffer.
pub const TAIL_BYTES: usize = 64 << 10;

/// A payload that the caller must send as if it were in the write buffer at offset `at`.
#[derive(Debug)]
pub struct Tail {
    /// The number of buffered bytes before the payload. The caller decrements it as they are written.
    pub at: usize,
    /// The rest of the payload. The caller removes the bytes that it has written.
    pub payload: Bytes,
    /// When writing the packet stalled, on the caller's clock. `None` if the caller has not checked since the last progress.
    pub stuck_since_ms: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) version: Version,
    /// A set of [`Flag`]s. An idle session has no space for more fields.
    flags: u8,
    /// How many copies may be in flight now.
    window: u16,
    pub(super) packet_bytes_max: u32,
    /// Set only if the client has topic aliases or a mountpoint.
    topics: Option<Box<Topics>>,
    /// A large payload that is being written. No PUBLISH is written until it is finished.
    pub(super) tail: Option<Box<Tail>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Flag {
    /// The socket is full, so no PUBLISH is written.
    Congested = 1,
    /// The window is limited by `Outbound::set_pace`.
    Paced = 2,
    /// The caller wants to know when that window is full.
    Watched = 4,
    /// See `Outbound::set_thrifty`.
    Thrifty = 8,
}

/// How topics are rewritten for a client.
#[derive(Debug)]
struct Topics {
    /// Set if the client accepts aliases.
    aliases: Option<AliasTable>,
    mountpoint: Option<Mountpoint>,
}

impl Link {
    /// `window_max` is the window of a client that sets no limit.
    pub(super) fn new(peer: Peer, config: &OutboundConfig, window_max: u16) -> Self {
        let alias_max = peer.topic_alias_maximum.min(config.topic_alias_max);
        let has_aliases = peer.version == Version::V5 && alias_max > 0;
        let topics = Topics {
            aliases: has_aliases.then(|| AliasTable::new(alias_max)),
            mountpoint: peer.mountpoint,
        };
        let is_plain = topics.aliases.is_none() && topics.mountpoint.is_none();
        Self {
            version: peer.version,
            flags: 0,
            // [MQTT-3.3.4-9], [MQTT-4.9.0-1]
            window: peer.receive_maximum.clamp(1, window_max),
            packet_bytes_max: peer
                .max_packet_size
                .unwrap_or(PACKET_BYTES_MAX)
                .min(PACKET_BYTES_MAX),
            topics: (!is_plain).then(|| Box::new(topics)),
            tail: None,
        }
    }

    pub(super) fn window(&self) -> u64 {
        u64::from(self.window)
    }

    pub(super) fn set_window(&mut self, window: u16) {
        self.window = window;
    }

    pub(super) fn has(&self, flag: Flag) -> bool {
        self.flags & flag as u8 != 0
    }

    pub(super) fn set(&mut self, flag: Flag, is_set: bool) {
        self.flags = self.flags & !(flag as u8) | if is_set { flag as u8 } else { 0 };
    }

    pub(super) fn limits_packets(&self) -> bool {
        self.packet_bytes_max < PACKET_BYTES_MAX
    }

    pub(super) fn packet_limit(&self) -> Option<(u32, &str)> {
        self.limits_packets().then_some((
            self.packet_bytes_max,
            self.mountpoint().map_or("", Mountpoint::as_str),
        ))
    }

    pub(super) fn mountpoint(&self) -> Option<&Mountpoint> {
        self.topics.as_ref()?.mountpoint.as_ref()
    }

    /// Whether a PUBLISH may be written.
    pub(super) fn is_open(&self) -> bool {
        !self.has(Flag::Congested) && self.tail.is_none()
    }

    /// Whether a pre-encoded PUBLISH, with its full topic and no alias, can be sent unchanged.
    pub(super) fn takes_frame(&self, frame: &[u8]) -> bool {
        self.topics.is_none() && frame.len() <= self.packet_bytes_max as usize
    }

    /// Whether a copy exceeds the client's maximum packet size, with its full topic.
    pub(super) fn is_too_large(&self, delivery: Borrowed<'_>, now_ms: u64) -> bool {
        let id = PacketId::new(1).filter(|_| delivery.qos > QoS::AtMostOnce);
        self.called(&delivery.message.topic)
            .is_ok_and(|(topic, _)| !self.fits(&parts_of(delivery, topic, id, now_ms)))
    }

    /// Writes a PUBLISH. If the copy can never be sent to this client, writes nothing and returns the reason.
    pub(super) fn write(
        &mut self,
        delivery: Borrowed<'_>,
        packet_id: Option<PacketId>,
        dup: Dup,
        now_ms: u64,
        dst: &mut BytesMut,
    ) -> Result<(), DropReason> {
        let message = delivery.message;
        let (topic, mut alias) = self.called(&message.topic)?;
        let mut parts = PublishParts {
            // [MQTT-3.3.1-2], [MQTT-3.3.1-3]
            dup: dup == Dup::Repeated && delivery.qos > QoS::AtMostOnce,
            ..parts_of(delivery, topic, packet_id, now_ms)
        };
        match alias {
            Alias::Known(known) => (parts.topic, parts.topic_alias) = ("", Some(known)),
            Alias::Free(free) => parts.topic_alias = Some(free),
            Alias::None => {}
        }
        if matches!(alias, Alias::Free(_)) && !self.fits(&parts) {
            (alias, parts.topic_alias) = (Alias::None, None);
        }
        if !self.fits(&parts) {
            return Err(DropReason::TooLarge);
        }
        if message.payload.len() < TAIL_BYTES {
            codec::encode_publish(&parts, self.version, dst).map_err(|_| DropReason::Invalid)?;
        } else {
            codec::encode_publish_head(&parts, self.version, dst)
                .map_err(|_| DropReason::Invalid)?;
            self.tail = Some(Box::new(Tail {
                at: dst.len(),
                payload: message.payload.clone(),
                stuck_since_ms: None,
            }));
        }
        if let (Alias::Free(free), Some(topics)) = (alias, &mut self.topics)
            && let Some(table) = &mut topics.aliases
        {
            table.assign(&message.topic, free);
        }
        Ok(())
    }

    /// Returns the topic as the client sees it, and its alias.
    fn called<'a>(&self, topic: &'a TopicName) -> Result<(&'a str, Alias), DropReason> {
        let Some(topics) = &self.topics else {
            return Ok((topic.as_str(), Alias::None));
        };
        let called = match &topics.mountpoint {
            // The filter `m/#` also matches `m`, but `m` has no name below the mountpoint `m/`.
            Some(mountpoint) => mountpoint
                .inside(topic.as_str())
                .ok_or(DropReason::Unmounted)?,
            None => topic.as_str(),
        };
        let table = topics.aliases.as_ref();
        Ok((
            called,
            table.map_or(Alias::None, |table| table.look_up(topic)),
        ))
    }

    pub(super) fn write_pubrel(&self, id: PacketId, reason: ReasonCode, dst: &mut BytesMut) {
        let packet = Packet::PubRel(PubRel::new(id, reason));
        codec::encode(&packet, self.version, dst).expect("a PUBREL without properties is valid");
    }

    fn fits(&self, parts: &PublishParts<'_>) -> bool {
        codec::publish_len(parts, self.version) <= self.packet_bytes_max as usize
    }
}

/// The PUBLISH of a copy, without DUP and alias.
fn parts_of<'a>(
    delivery: Borrowed<'a>,
    topic: &'a str,
    packet_id: Option<PacketId>,
    now_ms: u64,
) -> PublishParts<'a> {
    PublishParts {
        dup: false,
        qos: delivery.qos,
        retain: delivery.retain,
        topic,
        packet_id,
        properties: &delivery.message.properties,
        subscription_ids: delivery.subscription_ids,
        topic_alias: None,
        message_expiry_s: delivery.message.expiry_left_s(now_ms),
        payload: &delivery.message.payload,
    }
}

/// Whether a PUBLISH was sent before this connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dup {
    First,
    Repeated,
}

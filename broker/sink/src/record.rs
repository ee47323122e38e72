//! Turns the messages of a lane into records.

use std::io;

use data_encoding::HEXLOWER;
use flotte_api::publish::Payload;
use flotte_api::retained::MessageProperties;
use flotte_api::sinks::{DeadLetter, SinkRecord};
use flotte_cluster::handle::Stored;
use flotte_cluster::wire::{Publication, Stamp};
use prost::Message as _;

/// A list shows this much of a payload, and no larger properties.
const LISTED_BYTES_MAX: usize = 64 << 10;

/// A message of a lane.
#[derive(Debug, Default)]
pub(crate) struct Stamped {
    pub stamp: Stamp,
    pub message: Publication,
}

impl Stamped {
    pub fn new(mut message: Publication) -> io::Result<Self> {
        let stamp = Stamp::decode_length_delimited(&mut message.properties)?;
        Ok(Self { stamp, message })
    }

    /// Leaves out the payload. Fails on a disk error.
    pub fn head_of(stored: &Stored) -> io::Result<Self> {
        Self::new(stored.publication_part(0..0)?)
    }

    /// It begins with the time, so that a database adds new ids at the end of its index.
    pub fn id(&self) -> String {
        let mut id = String::with_capacity(32);
        HEXLOWER.encode_append(&self.stamp.time_ms.to_be_bytes()[2..], &mut id);
        HEXLOWER.encode_append(&self.stamp.random, &mut id);
        id
    }

    /// A stamp of 0.5.0 has only milliseconds. Its random bytes make equal times rare.
    fn time_us(&self) -> u64 {
        let random = || {
            self.stamp
                .random
                .iter()
                .fold(0, |sum, byte| (sum * 256 + u64::from(*byte)) % 1_000)
        };
        match self.stamp.time_us {
            0 => self.stamp.time_ms * 1_000 + random(),
            time_us => time_us,
        }
    }

    pub fn record(&self) -> SinkRecord {
        let Self { stamp, message } = self;
        let Payload {
            payload,
            payload_base64,
        } = Payload::new(&message.payload);
        let properties = Some(&message.properties).filter(|bytes| !bytes.is_empty());
        SinkRecord {
            id: self.id(),
            topic: String::from_utf8_lossy(&message.topic).into(),
            clientid: stamp.client.clone(),
            username: stamp.user.clone(),
            qos: message.qos,
            retain: message.retain,
            timestamp: stamp.time_ms,
            timestamp_us: self.time_us(),
            payload,
            payload_base64,
            properties: properties.and_then(|bytes| MessageProperties::decode(bytes)),
        }
    }
}

/// Describes a message in the lane of dead letters. Fails on a disk error.
pub fn dead_letter(stored: &Stored) -> io::Result<DeadLetter> {
    let bytes = stored.payload_bytes();
    let mut one = Stamped::new(stored.publication_part(0..bytes.min(LISTED_BYTES_MAX))?)?;
    if one.message.properties.len() > LISTED_BYTES_MAX {
        one.message.properties.clear();
    }
    Ok(DeadLetter {
        record: one.record(),
        reason: one.stamp.reason,
        bytes: bytes as u64,
    })
}

//! Encodes a state machine snapshot as length-delimited records, so neither the writer nor the reader buffers all of it.

use std::io::{self, Read, Write};

use prost::Message;

/// The longest accepted record: a retained message of the maximum MQTT size, plus its framing.
const RECORD_BYTES_MAX: usize = 272 << 20;

/// Why a snapshot could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file or stream failed or ended within a record.
    #[error("snapshot: {0}")]
    Io(#[from] io::Error),
    /// This version cannot read a record.
    #[error("snapshot record {number}: {what}")]
    Record {
        /// Position of the record, counted from 0.
        number: u64,
        what: String,
    },
}

/// Writes records one after the other.
pub fn write_records<M: Message>(
    records: impl IntoIterator<Item = M>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut writer = Writer::new(out);
    records
        .into_iter()
        .try_for_each(|record| writer.put(&record))?;
    writer.finish()
}

/// Writes records as they come, through a buffer.
pub struct Writer<'a> {
    out: &'a mut dyn Write,
    buffer: Vec<u8>,
}

impl<'a> Writer<'a> {
    const BUFFER_BYTES: usize = 64 << 10;

    pub fn new(out: &'a mut dyn Write) -> Self {
        let buffer = Vec::with_capacity(Self::BUFFER_BYTES);
        Self { out, buffer }
    }

    pub fn put(&mut self, record: &impl Message) -> io::Result<()> {
        record
            .encode_length_delimited(&mut self.buffer)
            .map_err(io::Error::other)?;
        if self.buffer.len() >= Self::BUFFER_BYTES {
            self.out.write_all(&self.buffer)?;
            self.buffer.clear();
        }
        Ok(())
    }

    pub fn finish(self) -> io::Result<()> {
        self.out.write_all(&self.buffer)
    }
}

/// Reads records until the end and hands each to `take`.
pub fn read_records<M: Message + Default>(
    data: &mut dyn Read,
    mut take: impl FnMut(M) -> Result<(), String>,
) -> Result<(), ReadError> {
    let mut number = 0;
    let mut buffer = Vec::new();
    while let Some(length) = read_length(data, number)? {
        buffer.resize(length, 0);
        data.read_exact(&mut buffer)?;
        let record = M::decode(buffer.as_slice()).map_err(|e| ReadError::Record {
            number,
            what: e.to_string(),
        })?;
        take(record).map_err(|what| ReadError::Record { number, what })?;
        number += 1;
    }
    Ok(())
}

/// The next record's length, or none at the end.
fn read_length(data: &mut dyn Read, number: u64) -> Result<Option<usize>, ReadError> {
    let mut value = 0_usize;
    for shift in (0..35).step_by(7) {
        let mut byte = [0];
        if data.read(&mut byte)? == 0 {
            return if shift == 0 {
                Ok(None)
            } else {
                Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
            };
        }
        value |= usize::from(byte[0] & 0x7F) << shift;
        if byte[0] & 0x80 == 0 {
            if value > RECORD_BYTES_MAX {
                break;
            }
            return Ok(Some(value));
        }
    }
    Err(ReadError::Record {
        number,
        what: "its length is out of range".into(),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_proto::Member;

    use super::*;

    fn members(count: u64) -> Vec<Member> {
        (0..count)
            .map(|node_id| Member {
                node_id,
                name: "x".repeat(300),
                ..Member::default()
            })
            .collect()
    }

    #[test]
    fn records_round_trip_in_order() {
        let mut bytes = Vec::new();
        write_records(members(1_000), &mut bytes).unwrap();
        let mut back = Vec::new();
        read_records::<Member>(&mut bytes.as_slice(), |m| {
            back.push(m);
            Ok(())
        })
        .unwrap();
        assert_eq!(back, members(1_000));
    }

    #[test]
    fn a_truncated_snapshot_is_an_error() {
        let mut bytes = Vec::new();
        write_records(members(2), &mut bytes).unwrap();
        bytes.pop();
        assert!(read_records::<Member>(&mut bytes.as_slice(), |_| Ok(())).is_err());
        assert!(read_records::<Member>(&mut [0xFF, 0xFF].as_slice(), |_| Ok(())).is_err());
        assert!(read_records::<Member>(&mut [0xFF; 6].as_slice(), |_| Ok(())).is_err());
    }
}

//! Makes the first records of a server as small as they can be without cutting a message. rustls puts several messages into one.

use bytes::{BufMut as _, BytesMut};

use super::hello::{HANDSHAKE, vector};

/// Appends the server's first flight to `out`, with a record for each handshake message that is not encrypted.
pub fn separate_messages(mut flight: &[u8], out: &mut BytesMut) {
    while let Some((messages, rest)) = whole_messages(flight) {
        for message in messages {
            // The type and the version.
            out.put_slice(&flight[..3]);
            out.put_u16(message.len() as u16);
            out.put_slice(message);
        }
        flight = rest;
    }
    out.put_slice(flight);
}

/// The messages in the first record, and the bytes after it. `None` if it is of another type, or ends within a message.
fn whole_messages(flight: &[u8]) -> Option<(Vec<&[u8]>, &[u8])> {
    let mut rest = flight.strip_prefix(&[HANDSHAKE])?.get(2..)?;
    let (mut record, mut messages) = (vector(&mut rest, 2)?, Vec::new());
    // A message has one byte for its type, and three for its length.
    while let Some((_, mut body)) = record.split_first() {
        messages.push(record.split_off(..4 + vector(&mut body, 3)?.len())?);
    }
    Some((messages, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_messages_before_the_first_other_record_are_separated() {
        let record =
            |kind, content: &[u8]| [&[kind, 3, 3, 0, content.len() as u8], content].concat();
        let separated = |flight: &[u8]| {
            let mut out = BytesMut::new();
            separate_messages(flight, &mut out);
            out
        };
        let both = [2, 0, 0, 1, 7, 14, 0, 0, 0];
        let encrypted = [record(20, &[1]), record(22, &both)].concat();
        assert_eq!(
            separated(&[record(22, &both), encrypted.clone()].concat()),
            [record(22, &both[..5]), record(22, &both[5..]), encrypted].concat()
        );
        let cut = [record(22, &both[..7]), record(22, &both[7..])].concat();
        assert_eq!(separated(&cut), cut);
    }
}

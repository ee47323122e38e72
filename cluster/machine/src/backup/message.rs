//! Splits a message into the records of a backup, and joins it again in a restore.

use std::ops::Range;
use std::{io, iter};

use bytes::Bytes;
use flotte_cluster_types::id::NodeId;
use flotte_proto::BackupMessage;
use flotte_proto::backup_record::Record;

use crate::assemblies::Assemblies;

/// The size of a part, and the rough limit for a list in a record. Records share the stream between nodes with consensus.
pub const PIECE_BYTES: usize = 256 << 10;

/// Records that are made when they are needed. An item fails on a disk error.
pub type Records = Box<dyn Iterator<Item = io::Result<Record>> + Send>;

/// Returns the record that `wrap` makes of a message, followed by the parts of a large message. `read` returns a range of the
/// payload. It is called for one part at a time.
pub fn split(
    mut message: BackupMessage,
    payload_bytes: usize,
    read: impl Fn(Range<usize>) -> io::Result<Bytes> + Send + 'static,
    wrap: impl FnOnce(BackupMessage) -> Record,
) -> Records {
    let bytes = message.properties.len() + payload_bytes;
    if bytes <= PIECE_BYTES {
        let whole = read(0..payload_bytes).map(|payload| BackupMessage { payload, ..message });
        return Box::new(iter::once(whole.map(wrap)));
    }
    let properties = std::mem::take(&mut message.properties);
    (message.parts_bytes, message.properties_bytes) = (bytes as u64, properties.len() as u64);
    let first = pieces(properties.len()).map(move |range| Ok(properties.slice(range)));
    let parts = first.chain(pieces(payload_bytes).map(read));
    Box::new(iter::once(Ok(wrap(message))).chain(parts.map(|part| part.map(Record::Part))))
}

fn pieces(bytes: usize) -> impl Iterator<Item = Range<usize>> {
    let starts = (0..bytes).step_by(PIECE_BYTES);
    starts.map(move |start| start..bytes.min(start + PIECE_BYTES))
}

/// Puts the parts that a node has sent into their message. Returns `false` if they are gone.
pub fn join(
    message: &mut BackupMessage,
    assemblies: &mut Assemblies,
    node: NodeId,
    number: u64,
) -> bool {
    if message.parts_bytes == 0 {
        return true;
    }
    let parts = assemblies.take(node, number);
    let Some(mut parts) = parts.filter(|parts| parts.len() as u64 == message.parts_bytes) else {
        return false;
    };
    // The command was validated: the properties are not longer than the parts.
    message.payload = parts.split_off(message.properties_bytes as usize);
    message.properties = parts;
    true
}

/// Splits a list into lists of about [`PIECE_BYTES`]. An empty list gives one empty list.
pub fn lists<T: prost::Message>(all: impl IntoIterator<Item = T>) -> Vec<Vec<T>> {
    let (mut lists, mut last, mut bytes) = (Vec::new(), Vec::new(), 0);
    for one in all {
        if bytes >= PIECE_BYTES {
            lists.push(std::mem::take(&mut last));
            bytes = 0;
        }
        bytes += one.encoded_len();
        last.push(one);
    }
    lists.push(last);
    lists
}

//! Reassembles large payloads. Each part is a separate command, so other commands can run between the parts. Retained messages
//! use the meta group, all other messages use session groups. The state is a pure function of the commands. An incomplete payload
//! is dropped when the incarnation that began it ends.
//! Snapshots store large payloads in parts of the same size, so neither the writer nor the reader needs a second copy.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_types::id::NodeId;
use flotte_proto::AssemblyRecord;
use parking_lot::Mutex;

/// Maximum size of a part in bytes. This is also the largest payload in a single command.
pub const PART_BYTES: usize = 512 << 10;
/// Maximum payload size: the size of the largest MQTT packet.
pub const PAYLOAD_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of incomplete payloads per node. Proposing nodes stay below this limit.
const IN_FLIGHT_MAX: usize = 16;

/// All incomplete payloads, by proposing node and payload number.
#[derive(Debug, Default)]
pub struct Assemblies {
    open: BTreeMap<(NodeId, u64), Assembly>,
    /// Total bytes that the complete messages will count against the limits.
    bytes: u64,
}

/// An incomplete payload.
#[derive(Debug)]
struct Assembly {
    payload_bytes: u64,
    /// Bytes that the complete message will count against the limits.
    bytes: u64,
    held_bytes: u64,
    data: Arc<Mutex<Data>>,
}

/// The bytes of a payload received so far.
#[derive(Debug)]
enum Data {
    /// Allocated at full size, so the buffer becomes the message's payload without a copy.
    Growing(Vec<u8>),
    Whole(Bytes),
}

impl Data {
    fn bytes(&self) -> &[u8] {
        match self {
            Data::Growing(data) => data,
            Data::Whole(data) => data,
        }
    }
}

/// The prefix of a payload that had arrived at one moment. It can be read while more parts are appended.
#[derive(Debug)]
pub struct Held {
    data: Arc<Mutex<Data>>,
    bytes: usize,
}

impl Held {
    /// Copies the prefix lazily, part by part, so `append` waits for at most one part to be copied.
    pub fn into_parts(self) -> impl Iterator<Item = Bytes> {
        let starts = (0..self.bytes).step_by(PART_BYTES);
        let ranges = starts.map(move |start| start..self.bytes.min(start + PART_BYTES));
        ranges.map(move |range| Bytes::copy_from_slice(&self.data.lock().bytes()[range]))
    }
}

impl Assembly {
    /// Returns the payload without a copy. A snapshot in progress continues to read the same memory.
    fn into_payload(self) -> Bytes {
        let mut data = self.data.lock();
        let payload = match &mut *data {
            Data::Growing(data) => Bytes::from(std::mem::take(data)),
            Data::Whole(payload) => payload.clone(),
        };
        *data = Data::Whole(payload.clone());
        payload
    }

    fn held(&self) -> Held {
        Held {
            data: Arc::clone(&self.data),
            bytes: usize::try_from(self.held_bytes).unwrap_or(usize::MAX),
        }
    }
}

impl Assemblies {
    /// Begins a payload whose message counts `bytes` against the limits. Returns `false` if a size is invalid, the number is in
    /// use, or the node has too many incomplete payloads.
    pub fn begin(&mut self, node: NodeId, number: u64, payload_bytes: u64, bytes: u64) -> bool {
        let in_flight = self.open.range((node, 0)..=(node, u64::MAX)).count();
        let key = (node, number);
        let fits = (1..=PAYLOAD_BYTES_MAX).contains(&payload_bytes) && bytes >= payload_bytes;
        if !fits || in_flight >= IN_FLIGHT_MAX || self.open.contains_key(&key) {
            return false;
        }
        let data = Vec::with_capacity(usize::try_from(payload_bytes).unwrap_or(0));
        let assembly = Assembly {
            payload_bytes,
            bytes,
            held_bytes: 0,
            data: Arc::new(Mutex::new(Data::Growing(data))),
        };
        self.bytes += bytes;
        self.open.insert(key, assembly);
        true
    }

    /// Appends the next part. Returns `false` and drops the payload if the offset or the length is wrong.
    pub fn append(&mut self, node: NodeId, number: u64, offset: u64, part: &[u8]) -> bool {
        let Some(assembly) = self.open.get_mut(&(node, number)) else {
            return false;
        };
        let (here, more) = (assembly.held_bytes, part.len() as u64);
        if offset == here && more <= assembly.payload_bytes - here {
            if let Data::Growing(data) = &mut *assembly.data.lock() {
                data.extend_from_slice(part);
            }
            assembly.held_bytes += more;
            return true;
        }
        self.drop_one(node, number);
        false
    }

    /// Removes a payload and returns it. Returns `None` if it is unknown or incomplete. An incomplete payload is dropped.
    pub fn take(&mut self, node: NodeId, number: u64) -> Option<Bytes> {
        let assembly = self.drop_one(node, number)?;
        (assembly.held_bytes == assembly.payload_bytes).then(|| assembly.into_payload())
    }

    /// Drops all payloads of a node whose incarnation has ended.
    pub fn drop_of(&mut self, node: NodeId) {
        let of_node = self.open.range((node, 0)..=(node, u64::MAX));
        let numbers: Vec<u64> = of_node.map(|((_, number), _)| *number).collect();
        for number in numbers {
            self.drop_one(node, number);
        }
    }

    fn drop_one(&mut self, node: NodeId, number: u64) -> Option<Assembly> {
        let assembly = self.open.remove(&(node, number))?;
        self.bytes -= assembly.bytes;
        Some(assembly)
    }

    /// Restores an incomplete payload from a snapshot. `held` is the data received so far.
    pub fn restore(&mut self, record: &AssemblyRecord, held: &[u8]) -> Result<(), String> {
        let (node, number) = (NodeId(record.node_id), record.number);
        let begun = self.begin(node, number, record.payload_bytes, record.bytes);
        match begun && (held.is_empty() || self.append(node, number, 0, held)) {
            true => Ok(()),
            false => Err("invalid partial payload record".into()),
        }
    }

    /// The nodes that have an incomplete payload.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.open.keys().map(|(node, _)| *node).collect()
    }

    /// Total bytes that the complete messages will count against the limits.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Number of incomplete payloads.
    pub fn len(&self) -> usize {
        self.open.len()
    }

    /// Whether no payload is incomplete.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns a snapshot record for each payload, with the data received so far.
    pub fn records(&self) -> impl Iterator<Item = (AssemblyRecord, Held)> {
        self.open.iter().map(|((node, number), assembly)| {
            let record = AssemblyRecord {
                node_id: node.0,
                number: *number,
                payload_bytes: assembly.payload_bytes,
                bytes: assembly.bytes,
                held_bytes: assembly.held_bytes,
            };
            (record, assembly.held())
        })
    }
}

/// Splits a payload into parts that share its memory.
pub fn cut(mut payload: Bytes) -> impl Iterator<Item = Bytes> {
    iter::from_fn(move || {
        let part = payload.split_to(payload.len().min(PART_BYTES));
        (!part.is_empty()).then_some(part)
    })
}

/// A payload that is being read from a snapshot, part by part.
#[derive(Debug)]
pub struct Restoring {
    /// Allocated at full size.
    data: Vec<u8>,
    bytes: u64,
}

impl Restoring {
    /// Begins a payload of `bytes` bytes.
    pub fn begin(bytes: u64) -> Result<Self, String> {
        let capacity = usize::try_from(bytes).ok();
        let capacity = capacity.filter(|_| bytes <= PAYLOAD_BYTES_MAX);
        let data = Vec::with_capacity(capacity.ok_or("the payload is too large")?);
        Ok(Restoring { data, bytes })
    }

    /// Appends the next part. Returns the payload after the last part.
    pub fn append(&mut self, part: &[u8]) -> Result<Option<Bytes>, String> {
        let left = self.bytes - self.data.len() as u64;
        if part.is_empty() || part.len() as u64 > left {
            return Err("a payload part is empty or too long".into());
        }
        self.data.extend_from_slice(part);
        let is_whole = part.len() as u64 == left;
        Ok(is_whole.then(|| std::mem::take(&mut self.data).into()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const N: NodeId = NodeId(7);

    #[test]
    fn parts_in_order_make_a_payload_without_a_copy() {
        let mut all = Assemblies::default();
        assert!(all.begin(N, 1, 5, 6));
        assert_eq!((all.bytes(), all.len()), (6, 1));
        let place = all.open[&(N, 1)].data.lock().bytes().as_ptr();
        assert!(all.append(N, 1, 0, b"abc"));
        assert!(all.append(N, 1, 3, b"de"));
        let payload = all.take(N, 1).unwrap();
        assert_eq!((&payload[..], payload.as_ptr()), (&b"abcde"[..], place));
        assert_eq!((all.bytes(), all.len()), (0, 0));
        assert_eq!(all.take(N, 1), None);
    }

    #[test]
    fn received_parts_stay_readable_during_and_after_assembly() {
        let early: Vec<u8> = (0..=255).cycle().take(PART_BYTES + 10).collect();
        for whole in [false, true] {
            let mut all = Assemblies::default();
            let bytes = early.len() as u64 + 4;
            assert!(all.begin(N, 1, bytes, bytes) && all.append(N, 1, 0, &early));
            let (record, held) = all.records().next().unwrap();
            let mut parts = held.into_parts();
            assert_eq!(parts.next().unwrap(), early[..PART_BYTES]);
            assert!(all.append(N, 1, early.len() as u64, b"late"));
            if whole {
                assert_eq!(all.take(N, 1).unwrap().len() as u64, bytes);
            } else {
                all.drop_of(N);
            }
            assert_eq!(parts.next().unwrap(), early[PART_BYTES..]);
            assert_eq!((parts.next(), record.held_bytes), (None, bytes - 4));
        }
    }

    #[test]
    fn a_misplaced_part_aborts_the_assembly() {
        for (offset, part) in [(0, &b"again"[..]), (4, b"hole"), (3, b"too long")] {
            let mut all = Assemblies::default();
            assert!(all.begin(N, 1, 7, 7) && all.append(N, 1, 0, b"abc"));
            assert!(!all.append(N, 1, offset, part));
            assert_eq!((all.bytes(), all.len()), (0, 0));
            assert!(!all.append(N, 1, 3, b"late"));
        }
    }

    #[test]
    fn an_incomplete_payload_is_discarded() {
        let mut all = Assemblies::default();
        assert!(all.begin(N, 1, 2, 2) && all.append(N, 1, 0, b"a"));
        assert_eq!(all.take(N, 1), None);
        assert_eq!((all.bytes(), all.len()), (0, 0));
    }

    #[test]
    fn sizes_and_numbers_are_bounded() {
        let mut all = Assemblies::default();
        for payload_bytes in [0, PAYLOAD_BYTES_MAX + 1, u64::MAX] {
            assert!(!all.begin(N, 1, payload_bytes, u64::MAX));
        }
        assert!(!all.begin(N, 1, 5, 4), "counted size is too small");
        for number in 0..IN_FLIGHT_MAX as u64 {
            assert!(all.begin(N, number, 1, 1));
        }
        assert!(!all.begin(N, 99, 1, 1));
        assert!(all.begin(NodeId(8), 99, 1, 1), "the limit is per node");
        all.drop_of(N);
        assert_eq!((all.bytes(), all.len()), (1, 1));
        assert!(all.begin(N, 99, 1, 1) && !all.begin(N, 99, 1, 1));
    }
}

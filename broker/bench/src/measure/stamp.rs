//! The payload of a message: its identity and due time, and a filler that depends on both.

use std::time::Duration;

/// Stream, number, due time and check: 3 + 5 + 6 + 2 bytes.
pub const PAYLOAD_BYTES_MIN: u32 = 16;
/// The unit of the due time. 48 bits of it last 325 days.
const UNIT_NS: u64 = 100;

#[derive(Debug, PartialEq, Eq)]
pub struct Stamp {
    pub stream: u32,
    pub number: u64,
    /// When the message was due, on the clock of its crowd.
    pub due: Duration,
}

impl Stamp {
    /// Replaces `into` with a payload of `bytes` bytes.
    pub fn write(&self, into: &mut Vec<u8>, bytes: u32) {
        let ticks = self.due.as_nanos() as u64 / UNIT_NS;
        let fields =
            u128::from(self.stream) << 88 | u128::from(self.number) << 48 | u128::from(ticks);
        let filler = filler(fields);
        into.clear();
        into.extend_from_slice(&fields.to_be_bytes()[2..]);
        while into.len() < bytes as usize {
            into.extend_from_slice(&filler);
        }
        into.truncate(bytes as usize);
    }

    /// Reads a payload back. `None` if it was changed.
    pub fn read(payload: &[u8]) -> Option<Self> {
        let (head, rest) = payload.split_at_checked(14)?;
        let mut fields = [0; 16];
        fields[2..].copy_from_slice(head);
        let fields = u128::from_be_bytes(fields);
        let filler = filler(fields);
        let (chunks, tail) = rest.as_chunks();
        let is_intact = chunks.iter().all(|chunk| *chunk == filler) && filler.starts_with(tail);
        is_intact.then_some(Self {
            stream: (fields >> 88) as u32,
            number: (fields >> 48) as u64 % (1 << 40),
            due: Duration::from_nanos(fields as u64 % (1 << 48) * UNIT_NS),
        })
    }
}

fn filler(fields: u128) -> [u8; 8] {
    const ODD: u64 = 0x9E37_79B9_7F4A_7C15;
    let high = ((fields >> 64) as u64 + 1).wrapping_mul(ODD);
    (high ^ fields as u64).wrapping_mul(ODD).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_any_byte_is_noticed() {
        let stamp = Stamp {
            stream: 10_000_000,
            number: 1 << 39,
            due: Duration::from_secs(20_000_000),
        };
        for bytes in [PAYLOAD_BYTES_MIN, 64] {
            let mut payload = Vec::new();
            stamp.write(&mut payload, bytes);
            assert_eq!(payload.len(), bytes as usize);
            assert_eq!(Stamp::read(&payload).as_ref(), Some(&stamp));
            for place in 0..payload.len() {
                let mut changed = payload.clone();
                changed[place] ^= 1;
                assert_eq!(Stamp::read(&changed), None, "byte {place}");
            }
        }
    }
}

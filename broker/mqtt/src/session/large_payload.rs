//! Large outbound payloads. They are written directly from the message and not copied into the write buffer.

use bytes::Bytes;

use super::outbound::Outbound;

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

impl Outbound {
    /// The large payload that is being written, if any.
    pub fn tail_mut(&mut self) -> Option<&mut Tail> {
        self.link.as_mut()?.tail.as_deref_mut()
    }

    /// The large payload is fully written, so the next PUBLISH may follow.
    pub fn handle_tail_written(&mut self) {
        if let Some(link) = &mut self.link {
            link.tail = None;
        }
    }
}

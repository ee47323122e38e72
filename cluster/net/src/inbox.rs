//! The inbound half of a control stream: takes the envelopes out of frames, and joins those that came in pieces.

use std::mem;
use std::sync::Arc;

use flotte_proto::envelope::Body;
use flotte_proto::{ControlFrame, Envelope, Piece};
use prost::Message as _;
use prost::bytes::Bytes;

use super::outbox::LANES;
use super::pace::Pace;

/// Made by [`Outbox::inbox`](super::outbox::Outbox::inbox).
#[derive(Debug)]
pub struct Inbox {
    pace: Arc<Pace>,
    envelope_bytes_max: usize,
    /// The start of one envelope for each lane.
    begun: [Vec<u8>; LANES],
    /// Number of pieces so far.
    pub pieces: u64,
}

impl Inbox {
    pub(super) fn new(pace: Arc<Pace>, envelope_bytes_max: usize) -> Self {
        Self {
            pace,
            envelope_bytes_max,
            begun: Default::default(),
            pieces: 0,
        }
    }

    /// Returns the envelopes that are complete with this frame. After an error, the stream must end.
    pub fn open(&mut self, frame: ControlFrame) -> Result<Vec<Envelope>, String> {
        self.pace.handle_frame(&frame);
        let is_piece = |envelope: &Envelope| matches!(envelope.body, Some(Body::Piece(_)));
        if !frame.envelopes.iter().any(is_piece) {
            return Ok(frame.envelopes);
        }
        let whole = |envelope: Envelope| match &envelope.body {
            Some(Body::Piece(piece)) => self.join(piece).transpose(),
            _ => Some(Ok(envelope)),
        };
        frame.envelopes.into_iter().filter_map(whole).collect()
    }

    fn join(&mut self, piece: &Piece) -> Result<Option<Envelope>, String> {
        self.pieces += 1;
        let (offset, size) = (piece.offset as usize, piece.size as usize);
        let end = offset.saturating_add(piece.data.len());
        let misfit = || format!("the piece {offset}..{end} of {size} bytes does not fit");
        let begun = self.begun.get_mut(piece.lane as usize).ok_or_else(misfit)?;
        if end > size || size > self.envelope_bytes_max {
            return Err(misfit());
        }
        // The sender may have given up the envelope before this one.
        if offset == 0 {
            *begun = Vec::with_capacity(size);
        }
        if offset != begun.len() {
            return Err(misfit());
        }
        begun.extend_from_slice(&piece.data);
        if end < size {
            return Ok(None);
        }
        let whole = Envelope::decode(Bytes::from(mem::take(begun)));
        whole.map(Some).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn frame(lane: u32, offset: u32, size: u32, data: &[u8]) -> ControlFrame {
        let piece = Piece {
            lane,
            offset,
            size,
            data: Bytes::copy_from_slice(data),
        };
        let envelope = Envelope {
            body: Some(Body::Piece(piece)),
            ..Envelope::default()
        };
        ControlFrame {
            envelopes: vec![envelope],
            ..ControlFrame::default()
        }
    }

    #[test]
    fn a_piece_that_does_not_fit_is_an_error() {
        for (lane, offset, size) in [(3, 0, 10), (0, 0, 101), (0, 0, 1), (0, 4, 10), (1, 2, 10)] {
            let mut inbox = Inbox::new(Arc::default(), 100);
            assert_eq!(inbox.open(frame(0, 0, 10, b"ab")), Ok(Vec::new()));
            let why = inbox.open(frame(lane, offset, size, b"cd")).unwrap_err();
            assert!(why.ends_with("does not fit"), "{why}");
        }
    }
}

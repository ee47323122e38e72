//! Stores a filter or a part of one. It does not interpret the text.

use std::cmp::Ordering;

const INLINE_BYTES: usize = 22;

/// Bytes that are inline if they are few, and on the heap otherwise.
#[derive(Debug, Clone)]
pub(super) enum Segment {
    Inline {
        length: u8,
        bytes: [u8; INLINE_BYTES],
    },
    Heap(Box<[u8]>),
}

impl Segment {
    pub(super) fn concat(parts: &[&[u8]]) -> Self {
        if parts.iter().map(|part| part.len()).sum::<usize>() > INLINE_BYTES {
            return Self::Heap(parts.concat().into());
        }
        let (mut bytes, mut length) = ([0; INLINE_BYTES], 0);
        for part in parts {
            bytes[length..][..part.len()].copy_from_slice(part);
            length += part.len();
        }
        let length = length as u8;
        Self::Inline { length, bytes }
    }

    #[inline]
    pub(super) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Inline { length, bytes } => &bytes[..usize::from(*length)],
            Self::Heap(bytes) => bytes,
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Inline { .. } => 0,
            Self::Heap(bytes) => bytes.len(),
        }
    }
}

impl Ord for Segment {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl PartialOrd for Segment {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Segment {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Segment {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_text_of_any_length_in_24_bytes() {
        assert_eq!(size_of::<Segment>(), 24);
        for length in [0, 1, INLINE_BYTES, INLINE_BYTES + 1, 65_535] {
            let text: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let (head, tail) = text.split_at(length / 2);
            let segment = Segment::concat(&[head, tail]);
            assert_eq!(segment.as_bytes(), text);
            assert_eq!(segment.heap_bytes() == 0, length <= INLINE_BYTES);
        }
    }
}

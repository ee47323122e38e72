//! A few patterns that cover any number of topics, as `dev/+/status` covers the status topics of a fleet.

use twox_hash::XxHash3_64;

/// Beyond this many patterns, the two most similar ones merge.
const PATTERNS_MAX: usize = 16;
/// In a pattern, this byte matches every level.
const ANY: u8 = 0;
/// The topic has fewer levels.
const ABSENT: u8 = 1;

/// A byte of hash for each level of a topic. The eighth byte stands for all further levels.
pub fn topic_shape(topic: &[u8]) -> u64 {
    let mut shape = [ABSENT; 8];
    for (byte, level) in shape.iter_mut().zip(topic.splitn(8, |byte| *byte == b'/')) {
        *byte = (XxHash3_64::oneshot(level) as u8).max(ABSENT + 1);
    }
    u64::from_le_bytes(shape)
}

pub(super) fn covers(patterns: &[u64], shape: u64) -> bool {
    patterns.iter().any(|one| merge(*one, shape) == *one)
}

/// Makes the patterns cover this shape, too.
pub(super) fn widen(patterns: &mut Vec<u64>, shape: u64) {
    if covers(patterns, shape) {
        return;
    }
    patterns.push(shape);
    if patterns.len() > PATTERNS_MAX {
        let pairs = (0..patterns.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
        let merged = pairs.map(|(a, b)| merge(patterns[a], patterns[b]));
        let best = merged
            .max_by_key(|one| fixed_percent(*one))
            .expect("there are pairs");
        patterns.retain(|one| !covers(&[best], *one));
        patterns.push(best);
    }
}

/// The narrowest pattern that covers both.
fn merge(a: u64, b: u64) -> u64 {
    let (a, b) = (a.to_le_bytes(), b.to_le_bytes());
    u64::from_le_bytes(std::array::from_fn(|at| {
        if a[at] == b[at] { a[at] } else { ANY }
    }))
}

/// The share of the levels that are no wildcard.
fn fixed_percent(pattern: u64) -> usize {
    let levels = pattern
        .to_le_bytes()
        .into_iter()
        .filter(|level| *level != ABSENT);
    100 * levels.clone().filter(|level| *level != ANY).count() / levels.count().max(1)
}

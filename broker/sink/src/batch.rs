//! The messages of one attempt, and their outcomes.

use std::io;

use bytes::Bytes;
use flotte_cluster::handle::QueuedCopy;
use flotte_cluster::wire::Fate;

use crate::plan::Plan;
use crate::record::Stamped;

/// A message with its bytes for the target.
pub(crate) struct Item {
    pub stamped: Stamped,
    pub encoded: Bytes,
}

/// Copies of a lane, in their order.
#[derive(Default)]
pub(crate) struct Batch {
    pub items: Vec<Item>,
    /// Their stamps have the reasons.
    pub dead: Vec<Stamped>,
    /// The number of each copy, and its fate once the items are delivered and the dead letters are stored.
    pub fates: Vec<(u64, Fate)>,
}

impl Batch {
    /// Takes as many copies as fit, and at least one. `now_ms` is state time. Fails on a disk error.
    pub fn new(plan: &Plan, copies: &[QueuedCopy], now_ms: u64) -> io::Result<Self> {
        // The count includes the brackets and commas of an array.
        let (mut batch, mut bytes) = (Self::default(), 1);
        for copy in copies {
            let Some(stored) = copy
                .message
                .as_ref()
                .filter(|stored| !stored.is_expired(now_ms))
            else {
                batch.fates.push((copy.sequence, Fate::Expired));
                continue;
            };
            if stored.is_lost() {
                batch.fates.push((copy.sequence, Fate::Invalid));
                continue;
            }
            let mut stamped = Stamped::new(stored.publication()?)?;
            match plan.encode(&stamped) {
                Ok(encoded) => {
                    bytes += encoded.len() + 1;
                    if bytes > plan.settings.batch_max_bytes as usize && !batch.items.is_empty() {
                        break;
                    }
                    batch.items.push(Item { stamped, encoded });
                    batch.fates.push((copy.sequence, Fate::Delivered));
                }
                Err(reason) => {
                    stamped.stamp.reason = reason;
                    batch.dead.push(stamped);
                    batch.fates.push((copy.sequence, Fate::Handed));
                }
            }
        }
        Ok(batch)
    }

    /// Tells whether there is nothing to send. A template leaves a record out by an empty output.
    pub fn is_empty(&self, plan: &Plan) -> bool {
        let is_left_out = |item: &Item| item.encoded.is_empty() && plan.settings.http.is_some();
        self.items.iter().all(is_left_out)
    }

    /// Makes a dead letter of the only copy.
    pub fn refuse(&mut self, reason: String) {
        debug_assert!(self.fates.len() <= 1);
        if let Some(Item { mut stamped, .. }) = self.items.pop() {
            stamped.stamp.reason = reason;
            self.dead.push(stamped);
            self.fates[0].1 = Fate::Handed;
        }
    }
}

/// Joins items into a JSON array. An empty item is left out.
pub(crate) fn array_of(items: &[Item]) -> Vec<u8> {
    let mut array = joined(b"[", items, b',');
    array.pop_if(|last| *last == b',');
    array.push(b']');
    array
}

/// Like [`array_of`], with an item on each line.
pub(crate) fn lines_of(items: &[Item]) -> Vec<u8> {
    joined(b"", items, b'\n')
}

fn joined(start: &[u8], items: &[Item], end: u8) -> Vec<u8> {
    let mut all = Vec::with_capacity(
        items
            .iter()
            .map(|item| item.encoded.len() + 1)
            .sum::<usize>()
            + 2,
    );
    all.extend_from_slice(start);
    for item in items.iter().filter(|item| !item.encoded.is_empty()) {
        all.extend_from_slice(&item.encoded);
        all.push(end);
    }
    all
}

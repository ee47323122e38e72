//! The messages of one attempt, and their outcomes.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;

use bytes::Bytes;
use flotte_cluster::handle::QueuedCopy;
use flotte_cluster::lease::expires_at_ms;
use flotte_cluster::wire::Fate;
use flotte_mqtt::session::Message;

use crate::plan::{Encoded, Plan};
use crate::record::Stamped;

/// A message with its bytes for the target.
#[derive(Default)]
pub(crate) struct Item {
    /// Its number in the lane.
    pub number: u64,
    pub stamped: Stamped,
    pub encoded: Bytes,
    /// The path and query of its URL, or its Kafka topic. Empty without a template for that.
    pub place: String,
    /// What the template of its Kafka key has written.
    pub key: Option<String>,
    /// Its new messages, if the target is the cluster.
    pub outputs: Vec<Message>,
    pub progress: Progress,
}

/// What an attempt has done with an item.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    #[default]
    Waiting,
    /// Its request is in flight, or has failed.
    Sent,
    Stored,
}

/// Copies of a lane, in their order.
#[derive(Default)]
pub(crate) struct Batch {
    pub items: Vec<Item>,
    /// Their stamps have the reasons.
    pub dead: Vec<Stamped>,
    /// The number of each copy, and its fate once the items are delivered and the dead letters are stored.
    pub fates: Vec<(u64, Fate)>,
    /// The number of copies that need no output.
    pub skipped: u64,
}

impl Batch {
    /// Takes as many copies as fit, and at least one. `now_ms` is state time. Fails on a disk error.
    pub fn new(plan: &Plan, copies: &[QueuedCopy], now_ms: u64) -> io::Result<Self> {
        // The count includes the brackets and commas of an array.
        let (mut batch, mut bytes, mut outputs) = (Self::default(), 1, 0);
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
            let mut item = Item {
                number: copy.sequence,
                stamped: Stamped::new(stored.publication()?)?,
                ..Item::default()
            };
            match plan.encode(&mut item) {
                Ok(Encoded::LeftOut) => {
                    batch.skipped += 1;
                    batch.fates.push((copy.sequence, Fate::Delivered));
                }
                Ok(Encoded::Ready) => {
                    let end_ms = Some(stored.expires_at_ms()).filter(|at| *at != 0);
                    for message in &mut item.outputs {
                        message.expires_at_ms =
                            end_ms.map(|at| expires_at_ms(at.saturating_sub(now_ms)));
                        bytes += message.held_bytes();
                    }
                    bytes += item.encoded.len() + 1;
                    outputs += item.outputs.len();
                    let is_full = bytes > plan.settings.batch_max_bytes as usize
                        || outputs > plan.settings.batch_max_messages as usize;
                    if is_full && !batch.items.is_empty() {
                        break;
                    }
                    batch.items.push(item);
                    batch.fates.push((copy.sequence, Fate::Delivered));
                }
                Err(reason) => {
                    item.stamped.stamp.reason = reason;
                    batch.dead.push(item.stamped);
                    batch.fates.push((copy.sequence, Fate::Handed));
                }
            }
        }
        Ok(batch)
    }

    /// The numbers of the items with this progress.
    pub fn numbers(&self, progress: Progress) -> Vec<u64> {
        let items = self.items.iter().filter(|item| item.progress == progress);
        items.map(|item| item.number).collect()
    }

    /// From the time of the first of these items to that of the newest.
    pub fn times_ms(&self, is_wanted: impl Fn(&Item) -> bool) -> RangeInclusive<u64> {
        let items = self.items.iter().filter(|item| is_wanted(item));
        let mut times = items.map(|item| item.stamped.stamp.time_ms);
        let first = times.next().unwrap_or_default();
        first..=times.fold(first, u64::max)
    }

    /// Forgets the items that the target has not stored. They stay in the lane.
    pub fn keep_stored(&mut self) {
        let mut items = std::mem::take(&mut self.items).into_iter().peekable();
        self.fates.retain(|(number, _)| {
            let item = items.next_if(|item| item.number == *number);
            item.is_none_or(|item| item.progress == Progress::Stored)
        });
    }

    /// These items stay in the lane.
    pub fn forget_items_from(&mut self, first: u64) {
        let later = self.items.extract_if(.., |item| item.number >= first);
        let later = BTreeSet::from_iter(later.map(|item| item.number));
        self.fates.retain(|(number, _)| !later.contains(number));
    }

    /// Makes dead letters of the first copy, and of the items with its place. The other items stay in the lane.
    pub fn refuse(&mut self, reason: &str, other_places: &BTreeSet<String>) {
        let first = self
            .items
            .first()
            .filter(|item| item.number == self.fates[0].0);
        let place = first.map(|item| item.place.clone());
        let mut items = std::mem::take(&mut self.items).into_iter().peekable();
        self.fates.retain_mut(|(number, fate)| {
            let Some(mut item) = items.next_if(|item| item.number == *number) else {
                return true;
            };
            let is_like_first = Some(&item.place) == place.as_ref();
            let is_refused = is_like_first || other_places.contains(&item.place);
            if is_refused {
                item.stamped.stamp.reason = match is_like_first {
                    true => reason.into(),
                    false => format!("as for an earlier record: {reason}"),
                };
                self.dead.push(item.stamped);
                *fate = Fate::Handed;
            }
            is_refused
        });
    }
}

pub(crate) fn set_progress(items: &mut [Item], progress: Progress) {
    items.iter_mut().for_each(|item| item.progress = progress);
}

/// Joins items into a JSON array.
pub(crate) fn array_of<'a>(items: impl Iterator<Item = &'a Item> + Clone) -> Vec<u8> {
    let mut array = joined(b"[", items, b',');
    array.pop_if(|last| *last == b',');
    array.push(b']');
    array
}

/// Like [`array_of`], with an item on each line.
pub(crate) fn lines_of<'a>(items: impl Iterator<Item = &'a Item> + Clone) -> Vec<u8> {
    joined(b"", items, b'\n')
}

fn joined<'a>(start: &[u8], items: impl Iterator<Item = &'a Item> + Clone, end: u8) -> Vec<u8> {
    let bytes: usize = items.clone().map(|item| item.encoded.len() + 1).sum();
    let mut all = Vec::with_capacity(bytes + 2);
    all.extend_from_slice(start);
    for item in items {
        all.extend_from_slice(&item.encoded);
        all.push(end);
    }
    all
}

//! Pages of retained messages: reads one from a group, encodes it for another node, and merges those of several groups in the
//! order of their topics. So the place of a reader is one topic, however many groups it reads.

use bytes::Bytes;
use flotte_cluster_state::meta::{Retained, RetainedSet};
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::topic::{TopicFilter, level_order};
use flotte_proto::{ReadRetained, RetainedAnswer, RetainedRecord};

/// An answer ends with the message that takes it above this size. Answers share the stream with consensus.
const ANSWER_BYTES: u64 = 128 << 10;
/// A larger payload is left out of a page, and travels in pieces of this size.
const PIECE_BYTES: usize = 256 << 10;

/// A retained message that has not expired.
#[derive(Debug, Clone)]
pub struct Found {
    pub retained: Retained,
    /// The remaining lifetime, or `None` if it never expires.
    pub left_ms: Option<u64>,
    /// The group that holds it.
    pub group: GroupId,
    /// The payload is large, and has yet to be fetched from another node.
    pub lacks_payload: bool,
}

/// All messages of a filter from some topic up to `next`, in order.
#[derive(Debug, Default)]
pub struct Page {
    pub found: Vec<Found>,
    /// The topic after which the next page begins. `None` for the last page. Even an empty page may have a next one.
    pub next: Option<String>,
}

impl Page {
    /// Reads up to `limit` messages that follow the topic `after`. `now_ms` is the state time of the group.
    pub fn read(
        group: GroupId,
        set: &RetainedSet,
        filter: &TopicFilter,
        after: Option<&str>,
        limit: usize,
        now_ms: u64,
    ) -> Page {
        let mut found = Vec::new();
        let next = set.tree().page(filter, after, limit.max(1), |retained| {
            let left_ms = retained.left_ms(now_ms);
            found.extend((left_ms != Some(0)).then(|| Found {
                retained: retained.clone(),
                left_ms,
                group,
                lacks_payload: false,
            }));
        });
        Page { found, next }
    }

    /// Merges pages that begin at the same topic. The result ends where the first of them ends, because later topics of that
    /// group are unknown. It has at most `limit` messages, and only the last may lack its payload.
    pub fn merge(pages: Vec<Page>, limit: usize) -> Page {
        let ends = pages.iter().filter_map(|page| page.next.as_ref());
        let next = ends
            .min_by(|a, b| level_order(a.as_bytes(), b.as_bytes()))
            .cloned();
        let mut found: Vec<Found> = pages.into_iter().flat_map(|page| page.found).collect();
        if let Some(end) = &next {
            found.retain(|one| level_order(one.retained.topic(), end.as_bytes()).is_le());
        }
        found.sort_by(|a, b| level_order(a.retained.topic(), b.retained.topic()));
        let large = found.iter().position(|one| one.lacks_payload);
        let mut page = Page { found, next };
        page.truncate(large.map_or(limit, |at| limit.min(at + 1)));
        page
    }

    /// Encodes as much of the page as fits into one answer.
    pub fn encode(mut self) -> RetainedAnswer {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        for one in &self.found {
            let is_large = one.retained.payload().len() > PIECE_BYTES;
            messages.push(encode(one, is_large.then(Bytes::new)));
            bytes += one.retained.memory();
            if bytes >= ANSWER_BYTES {
                break;
            }
        }
        self.truncate(messages.len());
        RetainedAnswer {
            messages,
            next: self.next,
            ..RetainedAnswer::default()
        }
    }

    pub fn decode(group: GroupId, answer: RetainedAnswer) -> Page {
        let found = answer.messages.into_iter();
        Page {
            found: found.filter_map(|one| Found::decode(group, one)).collect(),
            next: answer.next,
        }
    }

    pub(super) fn truncate(&mut self, count: usize) {
        if self.found.len() > count {
            self.found.truncate(count.max(1));
            let last = self.found.last().map(|one| one.retained.topic());
            self.next = last.map(|topic| String::from_utf8_lossy(topic).into_owned());
        }
    }
}

impl Found {
    /// Returns `None` if the record is invalid. That is not expected, because a replica wrote it.
    pub fn decode(group: GroupId, read: ReadRetained) -> Option<Found> {
        let record = read.record?;
        let message = record.message?;
        Some(Found {
            retained: Retained::new(&message, record.index, record.time_ms)?,
            left_ms: read.left_ms,
            group,
            lacks_payload: record.payload_bytes > message.payload.len() as u64,
        })
    }
}

/// Encodes a message with the piece of its payload that begins at `offset`.
pub fn piece(found: &Found, offset: u64) -> ReadRetained {
    let payload = found.retained.message().payload;
    let begin = usize::try_from(offset).map_or(payload.len(), |at| at.min(payload.len()));
    let end = payload.len().min(begin + PIECE_BYTES);
    encode(found, Some(payload.slice(begin..end)))
}

fn encode(found: &Found, piece: Option<Bytes>) -> ReadRetained {
    let (retained, mut payload_bytes) = (&found.retained, 0);
    let mut message = retained.message();
    if let Some(piece) = piece {
        payload_bytes = std::mem::replace(&mut message.payload, piece).len() as u64;
    }
    ReadRetained {
        record: Some(RetainedRecord {
            message: Some(message),
            index: retained.index(),
            time_ms: retained.time_ms(),
            payload_bytes,
        }),
        left_ms: found.left_ms,
    }
}

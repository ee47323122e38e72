//! What the recovery of a journal hands to its writer.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::queue::Segment;
use super::{GroupId, LogPosition};

/// The position where the writer continues after open.
pub(super) struct Position {
    pub(super) active: Arc<Segment>,
    /// Sequence of the next record; all before it are durable.
    pub(super) sequence: u64,
    pub(super) hard_state: BTreeMap<GroupId, HardState>,
}

/// The vote and purge boundary of a group. They must outlive the segments that hold them.
#[derive(Debug, Clone, Default)]
pub(super) struct HardState {
    /// The latest written vote and its segment.
    pub(super) vote: Option<(Bytes, u64)>,
    /// The highest written purge boundary and its segment.
    pub(super) purged: Option<(LogPosition, u64)>,
}

//! The types of `GET /api/v1/retained/levels`.

use serde::{Deserialize, Serialize};

/// One branch in the tree of retained messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedLevel {
    /// The last level of `topic`. It may be empty.
    pub level: String,
    /// The topic up to this level. Pass it as `parent` to list the children.
    pub topic: String,
    /// A message is retained under `topic` itself.
    pub has_message: bool,
    /// Messages are retained below `topic`.
    pub has_children: bool,
    /// The number of messages at and below `topic`.
    pub messages: u64,
    /// Counting stopped at 1,000, and there are more messages.
    pub messages_capped: bool,
}

/// The query of `GET /api/v1/retained/levels`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetainedLevelsQuery {
    /// The topic whose children are listed. The empty text is the empty first level. Without it, the first level is listed.
    pub parent: Option<String>,
    /// The page size: 100 by default, at most 1,000. A shorter page may still have a next page.
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub cursor: Option<String>,
}

//! The endpoints that publish a message, show where a topic goes, and manage retained messages.

pub(crate) mod device_topics;
pub(crate) mod publish;
pub(crate) mod publish_check;
pub(crate) mod requests;
pub(crate) mod retained_levels;
mod sending;
pub(crate) mod topic_counts;
pub(crate) mod topics;
mod upload;

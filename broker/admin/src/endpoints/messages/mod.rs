//! The endpoints that publish a message, show where a topic goes, and manage retained messages.

pub(crate) mod device_topics;
pub(crate) mod publish;
pub(crate) mod publish_check;
pub(crate) mod retained_levels;
pub(crate) mod topics;

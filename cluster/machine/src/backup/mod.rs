//! What both state machines need for backups: the stages of a restore, and messages that span several records.

pub mod gate;
pub mod message;

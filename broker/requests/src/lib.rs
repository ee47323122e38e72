//! The inbox of a node: one client inside the process, which subscribes to the response topics of `POST /requests`. It hands each
//! answer to the request that waits for it. It publishes nothing, and nothing here is replicated.

mod inbox;
mod matcher;
mod table;

pub use inbox::{Expectation, Inbox, Refusal};
pub use matcher::Matcher;

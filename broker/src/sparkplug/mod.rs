//! The Sparkplug Aware MQTT Server of Sparkplug 3.0, section 10.1.4. It has no state of its own: births and deaths become retained
//! messages (`record`), and the state of edge nodes and devices is read from those (`roster`). Data and commands are never decoded.

mod payload;
mod record;
mod roster;
pub(crate) mod topic;

pub(crate) use record::{Record, record, replace_timestamp, store};
pub(crate) use roster::{Cursor, page};

//! What clients do, for operators: the recent events of each client, traces, and samples for live views. All of it lies in the
//! memory of one node, within fixed limits. Nothing here changes how a message is routed, and nothing here holds a password.

mod event;
mod live;
mod notes;
mod packets;
mod reports;
mod ring;
mod taps;
mod trace;

pub use event::{Connected, Event, Kind, What};
pub use live::View;
pub use notes::Notes;
pub use packets::Direction;
pub use reports::{Change, Report, Reports};
pub use ring::Ring;
pub use taps::{TRACES_MAX, Taps};
pub use trace::{Recording, Subject};

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Client identifiers, user names and the topics in events are cut at this size.
pub const NAME_BYTES_MAX: usize = 256;
/// The topics in traces and live views are cut at this size.
const TOPIC_BYTES_MAX: usize = 1_024;
const PAYLOAD_BYTES_MAX: usize = 4 << 10;

/// The wall clock in microseconds since the Unix epoch.
pub fn wall_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

/// Copies a text. If it has more than `bytes_max` bytes, the copy is shorter and ends with `...`.
pub fn clipped(text: &str, bytes_max: usize) -> String {
    match text.len() <= bytes_max {
        true => text.to_owned(),
        false => format!("{}...", &text[..text.floor_char_boundary(bytes_max - 3)]),
    }
}

/// The current time in a form that sorts as text.
fn now_text() -> String {
    let now = UNIX_EPOCH + Duration::from_micros(wall_us());
    humantime::format_rfc3339_micros(now).to_string()
}

fn payload_base64(payload: &[u8]) -> String {
    STANDARD.encode(&payload[..payload.len().min(PAYLOAD_BYTES_MAX)])
}

//! Judges the certificates that a node trusts: its CAs, and those of its connected clients. Pure: the caller collects them.

use super::judgement::Judgement;
use super::machine::CERTIFICATE_DAYS;
use crate::time::{DAY_MS, rfc3339};

const CHECK: &str = "certificates";
/// How many clients a finding names.
const NAMED_MAX: usize = 5;

pub(crate) fn ends_soon(end_ms: u64, now_ms: u64) -> bool {
    end_ms < now_ms + CERTIFICATE_DAYS * DAY_MS as u64
}

/// `user` is a listener's name or "cluster". `None` unless the CA ends soon.
pub(crate) fn authority(user: &str, subject: &str, end_ms: u64, now_ms: u64) -> Option<Judgement> {
    let finding = format!("the CA `{subject}` of `{user}` {}", expiry(end_ms, now_ms));
    let advice = "renew it with the same key, or remove it if it is unused: the certificates of an expired CA are refused";
    ends_soon(end_ms, now_ms).then(|| Judgement::warn(CHECK, finding, advice))
}

/// `ending` has the clients whose certificates end soon, each after that time.
pub(crate) fn of_clients(mut ending: Vec<(u64, String)>, now_ms: u64) -> Judgement {
    let count = ending.len();
    if count == 0 {
        return Judgement::ok(
            CHECK,
            format!("no certificate of a connected client ends within {CERTIFICATE_DAYS} days"),
        );
    }
    ending.select_nth_unstable(NAMED_MAX.min(count) - 1);
    ending.truncate(NAMED_MAX);
    ending.sort();
    let named = Vec::from_iter(
        ending
            .iter()
            .map(|(end_ms, id)| format!("`{id:.100}` {}", expiry(*end_ms, now_ms))),
    );
    let finding = format!(
        "certificates of connected clients that end within {CERTIFICATE_DAYS} days: {count}; that of {}",
        named.join(", ")
    );
    Judgement::warn(
        CHECK,
        finding,
        "renew them: a client with an expired certificate cannot connect again",
    )
}

fn expiry(end_ms: u64, now_ms: u64) -> String {
    let verb = if end_ms < now_ms {
        "expired"
    } else {
        "expires"
    };
    format!("{verb} at {}", rfc3339(end_ms))
}

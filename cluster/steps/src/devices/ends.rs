//! Dates the end of an incarnation in the state time of the meta group. A will on a device topic yields to a later retained
//! message.

use flotte_proto::{AliveResponse, Member};

/// A stream that broke longer than this before the last sign of life had another cause than the death.
const BREAKS_WITHIN_MS: u64 = 500;

/// The last sign of life of an incarnation, from what the nodes answer at `now_ms`.
///
/// A busy node notices a death late, or its state time lags. So the earliest broken stream counts, in the time of the node that
/// saw it. Whatever a node retains after its own stream broke is then later than the death.
pub fn alive_ms(now_ms: u64, answers: &[AliveResponse]) -> Option<u64> {
    let ago_ms = answers.iter().filter_map(|one| one.ago_ms).min()?;
    let latest_ms = now_ms.saturating_sub(ago_ms);
    let breaks = answers.iter().filter_map(|one| one.broke_ms);
    let near = breaks.filter(|at_ms| latest_ms.saturating_sub(*at_ms) <= BREAKS_WITHIN_MS);
    Some(near.fold(latest_ms, u64::min))
}

/// When the connections of a gone incarnation of `member` ended.
///
/// `alive_ms` is its last sign of life at any running node. If its process died, that is when its sockets closed. A node that
/// nobody remembers ended before its next renewal was due, and was declared Down T after its last one. It did not end before
/// `open_since_ms` as far as wills are concerned, because no running node served then.
pub fn ended_ms(member: &Member, alive_ms: Option<u64>, open_since_ms: u64) -> u64 {
    let silence_ms = u64::from(member.down_after_ms) / 8 * 7;
    let silent_ms = member
        .since_ms
        .saturating_sub(silence_ms)
        .max(open_since_ms);
    match alive_ms {
        // The member has restarted before anybody missed it.
        Some(alive_ms) if member.up => alive_ms,
        // A node without a lease may still answer.
        Some(alive_ms) => alive_ms.min(silent_ms),
        // The member has restarted while others served, but none of them knew it.
        // A restart may take far less than T, so only its end is certain.
        None if member.up && silent_ms > open_since_ms => member.since_ms,
        None => silent_ms,
    }
}

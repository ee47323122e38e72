//! Dates the end of an incarnation in the state time of the meta group. A will on a device topic yields to a later retained
//! message. In doubt the date is late, so that the will is published.

use flotte_proto::Member;

/// When the connections of a gone incarnation of `member` ended.
///
/// If its process died, the operating system closed its sockets: `closed_ms` is when this node's stream to it ended. Only then can
/// a client notice the death at once. A node that went silent ended before its next renewal was due, and was declared Down T after
/// its last one. Nothing ended before `open_since_ms` as far as wills are concerned, because no running node served then.
pub fn ended_ms(member: &Member, closed_ms: Option<u64>, open_since_ms: u64) -> u64 {
    let silence_ms = u64::from(member.down_after_ms) / 8 * 7;
    let silent_ms = member
        .since_ms
        .saturating_sub(silence_ms)
        .max(open_since_ms);
    match closed_ms {
        // The member has restarted before anybody missed it.
        Some(closed_ms) if member.up => closed_ms,
        // The stream to a silent node ends by a timeout.
        Some(closed_ms) => closed_ms.min(silent_ms),
        // The member has restarted while others served, and this node saw no stream break. For example, it is that member itself.
        // A restart may take far less than T, so only its end is certain.
        None if member.up && silent_ms > open_since_ms => member.since_ms,
        None => silent_ms,
    }
}

//! The limits of the waits that keep a client's packets in order. Most depend on each other, and the assertions say how.

use std::time::Duration;

use flotte_cluster_state::fences::FENCED_MS;
use flotte_cluster_state::group::{HANDOVER_MS, RETURNED_MS, UNHEARD_MS};

/// Reading pauses at this many waiting publishes.
pub(super) const WAITING_MAX: usize = 64;
/// Reading also pauses when their payloads and properties reach this size.
pub(super) const WAITING_BYTES_MAX: usize = 4 << 20;
/// Reading pauses at a packet that would make the deferred packets exceed this size.
pub(super) const DEFERRED_BYTES_MAX: usize = 64 << 10;

/// How long CONNACK waits for the previous connection to close. After that, the epoch fences the previous connection.
pub const KICK_WAIT: Duration = Duration::from_millis(500);
/// How long the answer to a kick waits for the handover.
pub const HANDOVER_WAIT: Duration = Duration::from_millis(400);
/// How long a node remembers the handover of a closed connection. It does so for longer while orphans wait.
pub const HANDOVER_KEPT: Duration = Duration::from_secs(1);
/// How long a connection that is taken over may route the publishes that have arrived.
pub const FINISH_MAX: Duration = Duration::from_millis(250);
/// How long the report of an ordered topic waits for a frozen node.
pub const ANNOUNCE_WAIT: Duration = Duration::from_millis(250);
/// How long it waits for the node at which the client has connected again.
pub const HOME_WAIT: Duration = Duration::from_secs(15);
/// How long orphans wait for a retained message whose session group is silent.
pub const SILENT_GROUP_MAX: Duration = Duration::from_secs(15);
/// How long the commit of a connection's end waits for its publishes.
pub const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// Ordered QoS 0 has no acknowledgement, so it counts as in flight for this long after the last packet.
pub const IN_FLIGHT_MS: u64 = 1_000;

/// How long a publish waits for the early messages of previous connections. The wait ends before the publish times out. Otherwise one
/// lost group would block the client on all topics.
pub fn early_acks_wait(publish_timeout: Duration) -> Duration {
    publish_timeout * 3 / 4
}

/// How long a node remembers a handover. While a Close is held back, the group does not know that anything is in flight.
pub fn handover_kept(is_close_held: bool) -> Duration {
    HANDOVER_KEPT + CLOSE_WAIT * u32::from(is_close_held)
}

const fn ms(time: Duration) -> u64 {
    time.as_secs() * 1_000 + time.subsec_millis() as u64
}

const _: () = {
    // Replicas read these when they apply an entry, so they are part of the format.
    assert!(FENCED_MS == 60_000 && HANDOVER_MS == 250);
    assert!(UNHEARD_MS == 2_000 && RETURNED_MS == 10_000);

    // The steps of a handover end before the next connection gives up.
    assert!(ms(FINISH_MAX) < ms(HANDOVER_WAIT) && ms(ANNOUNCE_WAIT) < ms(HANDOVER_WAIT));
    assert!(ms(HANDOVER_WAIT) < ms(KICK_WAIT));
    // The kick of a CONNECT that must wait still finds the handover.
    assert!(HANDOVER_MS + ms(KICK_WAIT) < ms(HANDOVER_KEPT));
    // An orphan is routed while the fences of the next connection last. Otherwise it could follow newer messages.
    assert!(ms(HOME_WAIT) + ms(SILENT_GROUP_MAX) < FENCED_MS);
    // After a takeover, the will waits no shorter than the report of the previous connection does.
    assert!(ms(CLOSE_WAIT) <= UNHEARD_MS);
};

//! Drains the clients of a node: decides when each is disconnected and which node it is referred to. Clients leave at a fixed
//! rate, so that thousands do not reach the other nodes at once. Each first receives its queued messages, as far as the drain
//! timeout allows. Draining publishes no wills.
//!
//! ```text
//!  served -- its turn comes --> going -- queue delivered --> silent -- disconnect committed --> notified, closed
//! ```
//! From `silent` on, the node neither reads from nor writes to the client: once the disconnect is committed, another node may
//! serve it. The client is notified only after the commit. An earlier reconnect would be a takeover and publish its will.

pub mod legacy_sessions;
pub mod newcomers;
pub mod rebalance;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_config::listener::Config as Listener;
use flotte_mqtt::ByteStr;
use flotte_mqtt::reason::ReasonCode;
use metrics::gauge;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::session::{Session, Wake};
use crate::state::Shared;

/// Interval between checks of which clients are next and which have received their queued messages.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum drain rate, in clients per second.
const RATE_MIN: f64 = 100.0;
/// The last client gets its turn after this fraction of the drain time. The rest is for its queued messages.
const START_FRACTION: f64 = 0.7;
/// How long to wait for a moment when a client has no pending messages. After that, the drain waits only for the messages that
/// were queued when the client's turn came.
const QUIET: Duration = Duration::from_secs(1);
/// How long a client that has received its queued messages may take to finish a newer exchange.
const EXCHANGE_GRACE: Duration = Duration::from_millis(200);
/// How long after the drain timeout to wait for disconnects to be committed. Then the clients are notified anyway.
const COMMIT_MAX: Duration = Duration::from_secs(2);
/// Time allowed at the end of a drain to commit the disconnects and to let clients read the final packets.
const CLOSE_GRACE: Duration = Duration::from_secs(5);

/// The Server Reference (MQTT 5.0) to send with this reason code to a client of this listener, if any.
pub fn reference(shared: &Shared, listener: &Listener, reason: ReasonCode) -> Option<ByteStr> {
    // Only these two reason codes refer to another server.
    if !matches!(
        reason,
        ReasonCode::UseAnotherServer | ReasonCode::ServerMoved
    ) {
        return None;
    }
    let configured = listener.server_reference.as_ref();
    let configured = configured.or(shared.config.mqtt.server_reference.as_ref());
    if let Some(configured) = configured {
        return ByteStr::try_from(configured.as_str()).ok();
    }
    let others = shared.cluster().nodes().elsewhere(
        listener.name.as_str(),
        listener.protocol.as_str(),
        &shared.rebalancing.targets(),
    );
    let turn = shared.departures.turn.fetch_add(1, Ordering::Relaxed);
    let next = others.get(turn % others.len().max(1))?;
    ByteStr::try_from(next.as_str()).ok()
}

/// Drains all clients and waits until they are gone. At `until`, or on `hurry`, the rest are closed at once.
pub async fn send_away(shared: &Arc<Shared>, until: Instant, hurry: &CancellationToken) {
    let time = until.saturating_duration_since(Instant::now());
    let mut round = Round::new(time, shared.movable_clients());
    shared.departures.too_early.store(0, Ordering::Relaxed);
    let clients = round.waiting.len();
    if clients > 0 {
        info!(clients, ?time, "disconnecting clients within this time");
    }
    let in_time = tokio::select! {
        () = round.run(shared) => true,
        () = tokio::time::sleep_until(until) => false,
        () = hurry.cancelled() => false,
    };
    let end = async {
        if !in_time {
            round.log_remaining(shared);
            round.hurries = true;
            let mut finish = std::pin::pin!(round.run(shared));
            if tokio::time::timeout(COMMIT_MAX, &mut finish).await.is_err() {
                shared.departures.over.lock().cancel();
                finish.await;
            }
        }
        // Wait for the bridges, for the final packets and for the clients' earlier publishes, which are still in flight.
        let left =
            || shared.closing.load(Ordering::Acquire) + shared.lingering.load(Ordering::Acquire);
        while shared.bridges.held() + left() > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(CLOSE_GRACE, end).await.is_err() {
        warn!("some connections did not close in time");
    }
    let clients = shared.departures.too_early.load(Ordering::Relaxed);
    if clients > 0 {
        warn!(
            clients,
            "clients closed before their disconnects were committed: their groups have no quorum, so their wills may be published"
        );
    }
    gauge!("flotte_drain_clients_left").set(0.0);
}

/// Drains these clients and waits until they are gone. After `time`, the rest are closed at once.
pub async fn send_some_away(sessions: Vec<Arc<Session>>, time: Duration) {
    let until = Instant::now() + time;
    let mut round = Round::new(time, sessions);
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while round.left() > 0 {
        ticks.tick().await;
        round.hurries |= Instant::now() >= until;
        round.advance();
    }
}

/// One pass of a drain over a set of clients.
struct Round {
    began: Instant,
    /// Clients per second.
    rate: f64,
    started: usize,
    waiting: Vec<Arc<Session>>,
    /// Clients whose turn has come and that are still connected.
    going: Vec<DrainingClient>,
    /// Set when no time is left to deliver queued messages.
    hurries: bool,
}

/// A client that will be disconnected once it has received its queued messages.
struct DrainingClient {
    session: Arc<Session>,
    /// The epoch of the connection to close. A later connection of the same session is not affected.
    epoch: u64,
    since: Instant,
    /// The end of the client's queue when its turn came.
    queue_end: u64,
    /// When the client became ready to be disconnected.
    ready: Option<Instant>,
}

impl DrainingClient {
    fn is_here(&self) -> bool {
        self.session.is_connected() && self.session.epoch() == self.epoch
    }

    /// Whether the client has received its queued messages and, until `QUIET` has passed, all acknowledgements too.
    fn has_all(&self) -> bool {
        let output = self.session.output().lock();
        if self.since.elapsed() >= QUIET {
            return output.is_done_before(self.queue_end);
        }
        let has_all = output.counts() == (0, 0);
        drop(output);
        has_all && self.session.inbound().lock().is_settled()
    }

    /// Closes the connection once the client is ready. Waits briefly for a gap between two messages.
    fn advance(&mut self, hurries: bool) {
        if self.ready.is_none() && !hurries && !self.has_all() {
            return;
        }
        let ready = self.ready.get_or_insert_with(Instant::now);
        let is_patient = ready.elapsed() < EXCHANGE_GRACE && !hurries;
        self.session
            .wake(if is_patient { Wake::DRAIN } else { Wake::GO });
    }
}

impl Round {
    fn new(time: Duration, waiting: Vec<Arc<Session>>) -> Round {
        Round {
            began: Instant::now(),
            rate: rate(waiting.len(), time),
            started: 0,
            waiting,
            going: Vec::new(),
            hurries: false,
        }
    }

    fn left(&self) -> usize {
        self.waiting.len() + self.going.len()
    }

    /// Logs how many clients remain when the time is up.
    fn log_remaining(&self, shared: &Shared) {
        let (served, silent) = (self.left(), shared.departures.silent());
        if served > 0 {
            warn!(
                clients = served,
                "clients closed before they received all queued messages"
            );
        }
        if silent > 0 {
            warn!(
                clients = silent,
                "the disconnects of some clients are not committed yet"
            );
        }
    }

    /// Resolves when all clients are notified, including clients whose CONNECT was still being processed.
    async fn run(&mut self, shared: &Arc<Shared>) {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.advance();
            let left = self.left() + shared.departures.silent();
            gauge!("flotte_drain_clients_left").set(left as f64);
            if left > 0 || shared.registry.is_opening() {
                continue;
            }
            self.waiting = shared.movable_clients();
            if self.waiting.is_empty() {
                return;
            }
        }
    }

    fn advance(&mut self) {
        self.start_due();
        self.going.retain(|going| going.is_here());
        for going in &mut self.going {
            going.advance(self.hurries);
        }
    }

    /// Moves the clients whose turn has come to `going`.
    fn start_due(&mut self) {
        // Add one, so that the first client leaves at once.
        let due = (self.began.elapsed().as_secs_f64() * self.rate) as usize + 1;
        let now = match self.hurries {
            true => self.waiting.len(),
            false => due.saturating_sub(self.started).min(self.waiting.len()),
        };
        self.started += now;
        for session in self.waiting.split_off(self.waiting.len() - now) {
            let queue_end = session.output().lock().queue_end();
            self.going.push(DrainingClient {
                epoch: session.epoch(),
                session,
                since: Instant::now(),
                queue_end,
                ready: None,
            });
        }
    }
}

/// Clients per second.
fn rate(clients: usize, time: Duration) -> f64 {
    let even = clients as f64 / (time.as_secs_f64() * START_FRACTION).max(f64::EPSILON);
    even.max(RATE_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drain_rate_is_even_and_has_a_minimum() {
        let time = Duration::from_secs(10);
        assert_eq!(rate(7_000, time).round(), 1_000.0);
        assert_eq!(rate(0, time), RATE_MIN);
        assert!(rate(3, Duration::ZERO).is_finite());
    }
}

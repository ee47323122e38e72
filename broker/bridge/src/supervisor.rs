//! One bridge at one node: waits until no node holds it, takes it, and runs one relay after the other.
//!
//! ```text
//!  standby -- lock is free --> held: down <--> held: up -- drain, or the lock is lost --> standby
//! ```
//! The lock is a client connection. So at most one node has it, and the death of that node frees it and publishes its will.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flotte_api::bridges::BridgeState;
use flotte_client::{Connection, Limits};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::QueueLimits;
use flotte_config::bridge::{Config, Direction, Remote};
use flotte_core::connection::Workers;
use flotte_core::state::{BridgeStatus, Shared, lock_id, queue_id};
use flotte_mqtt::packet::{Packet, RetainHandling};
use metrics::counter;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::backlog::Backlog;
use super::dial::{RemoteConnection, dial};
use super::echoes::Echoes;
use super::error::Error;
use super::flow::{Flow, Refusals, Suspects};
use super::local::{Local, state_message, text};
use super::relay::{Asking, Relay, Side};
use super::remote_requests::Wanted;
use super::subscriptions::{Routes, Session, StoredFilters};
use super::translation::{Route, Translation};

/// How often a node checks whether the bridge is free, and the node that holds it checks its lease and the drain.
const POLL: Duration = Duration::from_millis(100);
/// How often a node checks that if it must ask another node.
const POLL_FAR: Duration = Duration::from_secs(1);
/// A relay that lasted this long was good, even if nothing crossed. The next pause is then the shortest.
const GOOD_AFTER: Duration = Duration::from_secs(5);

/// After this many early ends in a row, a clean bridge connects without sending the retained messages.
const EARLY_ENDS_MAX: u32 = 3;

/// How many messages wait in the bridge beyond the remote broker's window. So each acknowledgement is answered with the next
/// message at once, without a round trip to the local session.
const READ_AHEAD: u16 = 128;
/// The same during the search for a refused message, whose witness may be far behind it.
const SEARCH_AHEAD: u16 = 1_024;
/// The longest pause between the connections of such a search.
const SEARCH_PAUSE_MS: u32 = 100;

/// What one attempt leaves to the next.
#[derive(Default)]
struct LastAttempt {
    was_good: bool,
    was_connected: bool,
    /// It has brought the search for a refused message further.
    was_advancing: bool,
    /// How many relays in a row have failed soon after their start.
    early_ends: u32,
    suspects: Suspects,
    inward_suspects: Suspects,
}

pub struct Supervisor {
    shared: Arc<Shared>,
    config: Config,
    status: Arc<BridgeStatus>,
    local: Local,
    routes: Routes,
    /// The payload for the topic of the state.
    state: watch::Sender<&'static str>,
}

impl Supervisor {
    /// For the bridge at this position in the configuration.
    pub fn new(shared: &Arc<Shared>, workers: &Arc<Workers>, number: usize) -> Supervisor {
        let config = shared.config.bridges[number].clone();
        let mappings = config.mappings().expect("the configuration was checked");
        let inward = Route::all(&mappings, Direction::In);
        Supervisor {
            shared: Arc::clone(shared),
            status: Arc::clone(&shared.bridges.all()[number]),
            local: Local::new(shared, workers, &config),
            routes: Routes {
                outward: Route::all(&mappings, Direction::Out),
                wanted: Wanted::all(&inward),
                inward,
                go_both_ways: mappings.iter().any(|one| one.direction == Direction::Both),
            },
            state: watch::Sender::new("0"),
            config,
        }
    }

    /// Never returns.
    pub async fn run(self) {
        let id = lock_id(self.config.name());
        loop {
            let cluster = self.shared.cluster();
            let has_queues = cluster.feature_level() >= FeatureLevel::DURABLE_SESSIONS;
            let may_hold = has_queues && cluster.lease().held() && !self.is_draining();
            if may_hold && let Some(vacancy) = cluster.clients().vacancy(&id).await {
                match self.local.lock(vacancy).await {
                    Ok(lock) => self.hold(lock).await,
                    Err(error) => debug!(%error, "the bridge was not taken"),
                }
            }
            sleep(if cluster.clients().has_replica_for(&id) {
                POLL
            } else {
                POLL_FAR
            })
            .await;
        }
    }

    async fn hold(&self, lock: Connection) {
        info!("this node holds the bridge");
        self.set_state(BridgeState::Down, None);
        tokio::select! {
            biased;
            Err(error) = self.report_state(lock) => info!(%error, "this node has lost the bridge"),
            () = self.run_relays() => info!("this node gives the bridge up"),
        }
        self.set_state(BridgeState::Unheld, None);
    }

    /// Publishes each state over the connection of the lock, until that ends.
    async fn report_state(&self, mut lock: Connection) -> Result<(), Error> {
        let limits = Limits {
            retain: self.shared.config.mqtt.retain_available,
            ..Limits::NONE
        };
        let mut states = self.state.subscribe();
        states.mark_changed();
        loop {
            tokio::select! {
                packet = lock.receive() => drop(packet?),
                Ok(()) = states.changed() => {
                    let state = *states.borrow_and_update();
                    lock.queue(&state_message(self.config.name(), state, limits))?;
                }
            }
        }
    }

    /// Returns when the node drains.
    async fn run_relays(&self) {
        let mut pause_ms = self.config.backoff_min_ms;
        let mut remotes = self.config.remotes().iter().cycle();
        let (mut is_prepared, mut logged) = (false, String::new());
        let mut last = LastAttempt::default();
        while let Some(remote) = remotes.next().filter(|_| !self.is_draining()) {
            (last.was_good, last.was_connected, last.was_advancing) = (false, false, false);
            let attempt = async {
                if self.config.queue_offline && !self.is_queue_right().unwrap_or(is_prepared) {
                    self.prepare_queue().await?;
                    is_prepared = true;
                }
                self.run_relay(remote, &mut last).await
            };
            let Err(error) = self.while_leased(attempt).await else {
                return;
            };
            let search = Some(&last.suspects.search).filter(|_| last.was_connected);
            let error = match search.and_then(|search| search.topic()) {
                Some(topic) => {
                    format!("{remote}: {error}, at a message on {:.200}", topic.as_str())
                }
                None => format!("{remote}: {error}"),
            };
            if last.was_good || error != logged {
                warn!(%error, "the bridge is down");
                logged.clone_from(&error);
            }
            self.set_state(BridgeState::Down, Some(error));
            let min_ms = self.config.backoff_min_ms;
            if last.was_advancing {
                pause_ms = min_ms.min(SEARCH_PAUSE_MS);
            } else if last.was_good {
                pause_ms = min_ms;
            }
            let pause = Duration::from_millis(rand::random_range(pause_ms / 2..=pause_ms).into());
            self.unless_draining(sleep(pause)).await;
            pause_ms = pause_ms
                .saturating_mul(2)
                .clamp(min_ms, self.config.backoff_max_ms);
        }
    }

    /// Whether the local session has the configured filters and limits. `None` if this node cannot tell.
    fn is_queue_right(&self) -> Option<bool> {
        let (cluster, id) = (self.shared.cluster(), queue_id(self.config.name()));
        let is_right = cluster.queues().read_stored(&id, |client| {
            let filters = client.filters();
            // The lowest two bits of the options are the QoS.
            let stored = StoredFilters::from_iter(
                filters.map(|(filter, options)| (filter.to_owned(), options & 3)),
            );
            let configured =
                |limits: QueueLimits| (limits.messages, limits.bytes, limits.overflow, limits.qos0);
            client.limits().map(configured) == Some(configured(self.local.limits))
                && self.routes.for_queue(&stored).packets().is_empty()
        });
        is_right.or_else(|| cluster.clients().has_replica_for(&id).then_some(false))
    }

    /// Makes the local session queue messages, also if the remote broker was never reached.
    async fn prepare_queue(&self) -> Result<(), Error> {
        let mut connection = self.local.queue(1).await?;
        let requests = self.routes.for_queue(&self.stored_filters());
        for request in requests.packets() {
            connection.queue(&request)?;
            loop {
                match connection.receive().await.map_err(Error::local)? {
                    Packet::SubAck(answer) => {
                        break requests.check(&answer).map_err(Error::local)?;
                    }
                    Packet::UnsubAck(_) => break,
                    // Without an acknowledgement, a message stays in the queue.
                    _ => {}
                }
            }
        }
        connection.close_after_broker().await;
        Ok(())
    }

    /// Connects and relays. Returns `Ok` when the node drains.
    async fn run_relay(&self, remote: &Remote, last: &mut LastAttempt) -> Result<(), Error> {
        let Some(opened) = self
            .unless_draining(dial(&self.shared, &self.config, remote))
            .await
        else {
            return Ok(());
        };
        let result = if opened.is_ok() {
            "connected"
        } else {
            "failed"
        };
        let name = self.config.name();
        counter!("flotte_bridge_connects_total", "bridge" => name.to_owned(), "result" => result)
            .increment(1);
        let opened = opened?;
        let (limits, version) = (opened.limits, opened.connection.version());
        let mut relay = self.new_relay(opened, last).await?;
        info!(%remote, %version, "the bridge is up");
        self.set_state(BridgeState::Up, None);
        self.status
            .update(|status| status.remote = Some((remote.to_string(), version)));
        if self.config.remote_state {
            relay
                .remote
                .connection
                .queue(&state_message(name, "1", limits))?;
        }
        let began = Instant::now();
        relay.local.flow.suspects = std::mem::take(&mut last.suspects);
        relay.local.flow.suspects.pace.limit = self.config.publish_rate;
        relay.remote.flow.suspects = std::mem::take(&mut last.inward_suspects);
        let ended = relay.run().await;
        last.inward_suspects = relay.remote.flow.take_suspects();
        last.was_good = relay.crossed > 0 || began.elapsed() >= GOOD_AFTER;
        last.was_connected = true;
        last.early_ends = if began.elapsed() < GOOD_AFTER {
            last.early_ends.saturating_add(1)
        } else {
            0
        };
        if let Err(error) = &ended {
            last.was_advancing = relay.blame(error)? && self.config.queue_offline;
        }
        // Without a queue, the messages end with the relay.
        if self.config.queue_offline {
            last.suspects = relay.local.flow.take_suspects();
        }
        // The remote broker closes first if the local side has failed. Otherwise the connection is dead, and nothing can be sent.
        if matches!(
            ended,
            Ok(()) | Err(Error::Local(_) | Error::Unacknowledged | Error::Skipped)
        ) {
            if self.config.remote_state {
                relay
                    .remote
                    .connection
                    .queue(&state_message(name, "0", limits))?;
            }
            relay.remote.connection.close_after_broker().await;
        }
        // This commits the last acknowledgements, so that these messages are not sent again.
        relay.local.connection.close_after_broker().await;
        ended
    }

    /// Resumes the local session for a new connection to the remote broker.
    async fn new_relay(
        &self,
        remote: RemoteConnection,
        last: &LastAttempt,
    ) -> Result<Relay<'_>, Error> {
        let ahead = if last.suspects.search.has_suspect() {
            SEARCH_AHEAD
        } else {
            READ_AHEAD
        };
        let window = remote.limits.receive_maximum.saturating_add(ahead);
        let connection = self.local.queue(window).await?;
        let (stored, here) = (self.stored_filters(), text(&self.shared.cluster_name()));
        let levels_max = self.shared.config.mqtt.max_topic_levels.into();
        let outward = Translation::new(&self.routes.outward, &here, &remote.name, levels_max);
        let inward = Translation::new(&self.routes.inward, &remote.name, &here, levels_max);
        let (id, version) = (queue_id(self.config.name()), remote.connection.version());
        if remote.session == Session::New
            && let Some(queue) = self.shared.registry.find(&id)
        {
            queue.release_begun();
        }
        // A clean bridge sends the retained messages with each connection. The remote broker may close for one of them.
        let retained = if self.config.starts_clean() && last.early_ends >= EARLY_ENDS_MAX {
            RetainHandling::Never
        } else {
            RetainHandling::SendAlways
        };
        let asking = Asking {
            has_remote_queue: !self.config.starts_clean(),
            has_queue: self.config.queue_offline,
            local: self.routes.for_local(&stored, remote.session, retained),
            remote: self.routes.for_remote(&stored, version),
            backlog: self.routes.go_both_ways.then(Backlog::default),
        };
        let now = Instant::now();
        let inward = Flow::new(
            inward,
            connection.version(),
            connection.limits(),
            Refusals::Final,
            now,
        );
        let sides = [
            Side {
                flow: Flow::new(outward, version, remote.limits, remote.refusals, now),
                connection,
            },
            Side {
                flow: inward,
                connection: remote.connection,
            },
        ];
        let echoes = Echoes::new(&self.shared, &self.routes.outward, id);
        Ok(Relay::new(
            &self.shared,
            &self.status,
            sides,
            asking,
            echoes,
            remote.keep_alive,
        ))
    }

    /// The subscriptions of the local session, while this node has it connected.
    fn stored_filters(&self) -> StoredFilters {
        let Some(session) = self.shared.registry.find(&queue_id(self.config.name())) else {
            return StoredFilters::new();
        };
        let subscriptions = session.subscriptions().lock();
        let all = subscriptions.iter();
        all.map(|(filter, options)| (filter.to_string(), options.qos as u8))
            .collect()
    }

    /// Drops `work` as soon as the lease is lost. The lease ends before another node can take the bridge.
    async fn while_leased(
        &self,
        work: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let is_lost = || !self.shared.cluster().lease().held();
        unless(is_lost, work).await.unwrap_or(Err(Error::NoLease))
    }

    async fn unless_draining<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        unless(|| self.is_draining(), work).await
    }

    fn is_draining(&self) -> bool {
        self.shared.departures.reason().is_some()
    }

    fn set_state(&self, state: BridgeState, error: Option<String>) {
        self.status.set(state, error);
        let payload = if state == BridgeState::Up { "1" } else { "0" };
        self.state
            .send_if_modified(|old| std::mem::replace(old, payload) != payload);
    }
}

/// Runs `work` until `is_over`. That is checked before each step of `work`, because the process may have been paused.
async fn unless<T>(is_over: impl Fn() -> bool, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut ticks) = (std::pin::pin!(work), tokio::time::interval(POLL));
    poll_fn(|cx| {
        while ticks.poll_tick(cx).is_ready() {}
        match is_over() {
            true => Poll::Ready(None),
            false => work.as_mut().poll(cx).map(Some),
        }
    })
    .await
}

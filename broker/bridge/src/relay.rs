//! One relay: a connection to the remote broker and one to the local session, with a flow for each direction. Both connections
//! end together, so that both brokers repeat what is unfinished.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use flotte_client::Connection;
use flotte_core::state::{BridgeStatus, Shared, Way, queue_id};
use flotte_mqtt::Version;
use flotte_mqtt::packet::{Packet, Publish};
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep};
use tracing::warn;

use super::backlog::Backlog;
use super::coalescing;
use super::echoes::Echoes;
use super::error::Error;
use super::flow::{Dropped, End, Flow};
use super::keep_alive::KeepAlive;
use super::remote_requests::{Answered, RemoteRequests};
use super::repeats::Repeats;
use super::subscriptions::Requests;

/// How often keep-alive and the drain are checked.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// How long a draining node waits for the messages in flight.
const FINISH_MAX: Duration = Duration::from_secs(2);

/// How long the subscriptions wait for the probe of a suspect to begin, and to end. The remote broker may close the connection for
/// them, too.
const PROBE_FIRST: Duration = Duration::from_millis(500);
const PROBE_MAX: Duration = Duration::from_secs(5);

/// With this many messages in flight, a short pause does not make the relay idle.
const BUSY_MESSAGES: usize = 64;

/// One end of a relay.
pub struct Side {
    pub connection: Connection,
    /// The messages that this side sends.
    pub flow: Flow,
}

/// What a relay asks of both brokers when it begins.
pub struct Asking {
    pub local: Requests,
    pub remote: RemoteRequests,
    /// Set if the remote requests wait until the local queue has sent its backlog.
    pub backlog: Option<Backlog>,
    /// The local session outlives the relay.
    pub has_queue: bool,
    /// So does the remote session.
    pub has_remote_queue: bool,
}

pub struct Relay<'a> {
    shared: &'a Shared,
    status: &'a BridgeStatus,
    pub local: Side,
    pub remote: Side,
    asking: Asking,
    /// The earliest time of the remote requests. `None` once they have begun.
    asks_from: Option<Instant>,
    echoes: Echoes<'a>,
    repeats: Repeats<'a>,
    /// Watches the remote side.
    keep_alive: KeepAlive,
    ticks: Interval,
    /// Wakes the relay for the next paced message.
    pacer: Pin<Box<Sleep>>,
    has_logged_quota: bool,
    /// The status shows [`Error::Stalled`].
    shows_stall: bool,
    /// When the node began to drain.
    finishing_since: Option<Instant>,
    /// The reasons for drops that this relay has logged.
    logged: Vec<Dropped>,
    pub crossed: u64,
}

impl<'a> Relay<'a> {
    pub fn new(
        shared: &'a Shared,
        status: &'a BridgeStatus,
        [local, remote]: [Side; 2],
        asking: Asking,
        echoes: Echoes<'a>,
        keep_alive: KeepAlive,
    ) -> Self {
        let mut ticks = tokio::time::interval(CHECK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Relay {
            shared,
            status,
            local,
            remote,
            asking,
            asks_from: Some(Instant::now()),
            echoes,
            repeats: Repeats::new(shared, &status.name),
            keep_alive,
            ticks,
            pacer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            has_logged_quota: false,
            shows_stall: false,
            finishing_since: None,
            logged: Vec::new(),
            crossed: 0,
        }
    }

    /// Runs until a connection fails. Returns `Ok` when it has finished for a drain.
    pub async fn run(&mut self) -> Result<(), Error> {
        for packet in self.asking.local.packets() {
            self.local.connection.queue(&packet)?;
        }
        if self.local.flow.suspects.search.has_suspect() {
            self.asks_from = Some(Instant::now() + PROBE_FIRST);
        }
        self.ask_if_due()?;
        let ended = poll_fn(|cx| {
            let has_moved = self.turn(cx)?;
            let in_flight = self.local.flow.in_flight() + self.remote.flow.in_flight();
            if self.finishing_since.is_some_and(|since| {
                in_flight + self.local.flow.held() == 0 || since.elapsed() > FINISH_MAX
            }) {
                return Poll::Ready(Ok(()));
            }
            if has_moved {
                if in_flight >= BUSY_MESSAGES
                    && !self.local.connection.is_bulky()
                    && !self.remote.connection.is_bulky()
                {
                    coalescing::request();
                }
                // Yield to the other bridges, and go on.
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
        for _ in 0..self.local.flow.held() {
            self.status.count_dropped(Way::Out, Dropped::Rate.label());
        }
        ended
    }

    /// Passes the error that has ended the relay to the outward flow, which may blame a message for it. Returns whether that
    /// has brought its search further.
    pub fn blame(&mut self, error: &Error) -> Result<bool, Error> {
        let end = match error {
            Error::Connection(flotte_client::Error::Disconnected(reason)) => End::of(reason.code),
            Error::Connection(error) => error.is_hang_up().then_some(End::HangUp),
            _ => None,
        };
        // An open request may be the cause. Such an end can begin a search, but it is no evidence.
        let is_in_doubt =
            self.asking.remote.awaits_answer() && self.local.flow.suspects.search.has_suspect();
        let topic = self.local.flow.suspects.search.topic().cloned();
        let is_advancing = end.is_some_and(|end| !is_in_doubt && self.local.flow.handle_end(end));
        if let Some(topic) = topic.filter(|_| !self.local.flow.outputs.dropped.is_empty()) {
            let topic = format!("{:.200}", topic.as_str());
            warn!(
                topic,
                "dropped a message at which the remote broker closes the connection"
            );
        }
        self.pass_on(Way::Out).map(|()| is_advancing)
    }

    /// Reads, relays and writes once on each side. Returns whether anything happened.
    fn turn(&mut self, cx: &mut Context<'_>) -> Result<bool, Error> {
        // A side is read only while the other takes what it gets.
        let (local, remote) = (&mut self.local, &mut self.remote);
        let now = Instant::now();
        local.flow.handle_time(now);
        remote.flow.handle_time(now);
        // The local session keeps to its window, so its flow needs no limit in bytes.
        let reads_local = !remote.connection.is_congested() && !self.repeats.is_busy();
        let reads_remote = !local.connection.is_congested()
            && (!remote.flow.is_full()
                || remote.flow.is_over_quota() && self.asking.has_remote_queue);
        let mut has_moved = reads_remote && remote.connection.read(cx)?;
        if !reads_remote {
            self.keep_alive.excuse_silence();
        }
        self.forward(Way::In)?;
        if self.remote.connection.has_answered_pings() {
            self.local.flow.handle_pong();
        }
        has_moved |= reads_local && self.local.connection.read(cx).map_err(Error::local)?;
        self.forward(Way::Out).map_err(Error::local)?;
        while let Poll::Ready(message) = self.repeats.poll(cx) {
            self.local.flow.handle_publish(message, |_| false);
            self.forward(Way::Out).map_err(Error::local)?;
            has_moved = true;
        }
        if self.ticks.poll_tick(cx).is_ready() {
            self.tick()?;
            has_moved = true;
        }
        if let Some(due) = self.local.flow.wakes_at() {
            self.pacer.as_mut().reset(due);
            has_moved |= self.pacer.as_mut().poll(cx).is_ready();
        }
        has_moved |= self.local.connection.write(cx).map_err(Error::local)?;
        Ok(self.remote.connection.write(cx)? || has_moved)
    }

    fn tick(&mut self) -> Result<(), Error> {
        if self.shared.departures.reason().is_some() {
            self.finishing_since.get_or_insert_with(Instant::now);
            self.local.flow.stop();
            self.remote.flow.stop();
        }
        let is_stuck = self.local.flow.handle_tick();
        // Without a queue, a new connection would send nothing again.
        if is_stuck && !self.asking.has_queue {
            self.local.flow.drop_ignored();
        }
        self.pass_on(Way::Out)?;
        if is_stuck && self.asking.has_queue {
            return Err(Error::Unacknowledged);
        }
        if self.remote.flow.needs_repeats() {
            return Err(Error::Skipped);
        }
        self.report_refusals();
        self.ask_if_due()?;
        Ok(self.keep_alive.check(&mut self.remote.connection)?)
    }

    /// Tells the operator if the remote broker does not take messages, although the connection works.
    fn report_refusals(&mut self) {
        if self.local.flow.is_over_quota() && !std::mem::replace(&mut self.has_logged_quota, true) {
            warn!(
                "the remote broker reports an exceeded quota or a full disk, so the bridge slows down; if it limits the rate, set `publish_rate`"
            );
        }
        let is_stalled = self.local.flow.is_stalled();
        if std::mem::replace(&mut self.shows_stall, is_stalled) != is_stalled {
            let stall = Error::Stalled.to_string();
            self.status.update(|status| {
                let other = status.error.take().filter(|error| *error != stall);
                status.error = other.or(is_stalled.then_some(stall));
            });
        }
    }

    /// Begins the remote requests, unless they must wait.
    fn ask_if_due(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        let wait = if self.local.flow.is_probing() {
            PROBE_MAX
        } else {
            Duration::ZERO
        };
        if self.asks_from.is_none_or(|from| now < from + wait) {
            return Ok(());
        }
        if let Some(backlog) = &mut self.asking.backlog
            && let Some(session) = self.shared.registry.find(&queue_id(&self.status.name))
            && !backlog.is_sent(
                &session,
                self.local.flow.is_blocked() || self.repeats.is_busy(),
                now,
            )
        {
            return Ok(());
        }
        self.asks_from = None;
        self.ask_next(Answered::default())
    }

    /// Follows up an answer of the remote broker, and sends the next request.
    fn ask_next(&mut self, answered: Answered) -> Result<(), Error> {
        answered.refused.iter().for_each(|error| self.report(error));
        for packet in answered.notes.packets() {
            self.local.connection.queue(&packet)?;
        }
        if self.remote.connection.version() != Version::V5 {
            self.echoes.expect();
        }
        if let Some(packet) = self.asking.remote.next_packet() {
            self.local.flow.handle_other_traffic();
            self.remote.connection.queue(&packet)?;
        }
        Ok(())
    }

    /// The other topics still cross, so the relay stays.
    fn report(&self, refusal: &Error) {
        warn!(error = %refusal, "some topics do not cross the bridge");
        self.status
            .update(|status| status.error = Some(refusal.to_string()));
    }

    /// Handles what was read from the source of `way`. Acknowledgements before a failure are still passed on.
    fn forward(&mut self, way: Way) -> Result<(), Error> {
        let handled = self.handle_packets(way);
        self.pass_on(Way::Out)?;
        self.pass_on(Way::In)?;
        handled
    }

    fn handle_packets(&mut self, way: Way) -> Result<(), Error> {
        loop {
            let (this, other, mut echoes) = match way {
                Way::Out if self.repeats.is_busy() => return Ok(()),
                Way::Out => (&mut self.local, &mut self.remote, None),
                Way::In => (&mut self.remote, &mut self.local, Some(&mut self.echoes)),
            };
            let Some(packet) = this.connection.next_packet()? else {
                return Ok(());
            };
            other.flow.handle_other_traffic();
            let is_echo =
                |message: &Publish| echoes.as_mut().is_some_and(|all| all.is_echo(message));
            match packet {
                Packet::Publish(message) if way == Way::Out => {
                    if let Some(message) = self.repeats.handle_publish(message) {
                        this.flow.handle_publish(message, is_echo);
                    }
                }
                Packet::Publish(message)
                    if self.asking.has_remote_queue && this.flow.skips(&message) => {}
                Packet::Publish(message) => this.flow.handle_publish(message, is_echo),
                Packet::PubRel(release) => this.flow.handle_release(release.packet_id),
                Packet::PubAck(ack) => other.flow.handle_ack(ack.packet_id, ack.reason),
                Packet::PubRec(ack) => other.flow.handle_received(ack.packet_id, ack.reason),
                Packet::PubComp(ack) => other.flow.handle_complete(ack.packet_id),
                Packet::SubAck(answer) if way == Way::In => {
                    let answered = self.asking.remote.handle_subscribed(&answer);
                    self.ask_next(answered)?;
                }
                Packet::UnsubAck(_) if way == Way::In => {
                    let answered = self.asking.remote.handle_unsubscribed();
                    self.ask_next(answered)?;
                }
                Packet::SubAck(answer) => self
                    .asking
                    .local
                    .check(&answer)
                    .unwrap_or_else(|error| self.report(&error)),
                Packet::UnsubAck(_) => {}
                _ => return Err(Error::Unexpected),
            }
        }
    }

    /// Sends and counts the outputs of a flow.
    fn pass_on(&mut self, way: Way) -> Result<(), Error> {
        let (source, target) = self.sides(way);
        let outputs = &mut source.flow.outputs;
        outputs
            .to_source
            .drain(..)
            .try_for_each(|packet| source.connection.queue(&packet))?;
        outputs
            .to_target
            .drain(..)
            .try_for_each(|packet| target.connection.queue(&packet))?;
        let (crossed, dropped) = (
            std::mem::take(&mut outputs.crossed),
            std::mem::take(&mut outputs.dropped),
        );
        self.crossed += crossed;
        self.status.count_crossed(way, crossed);
        for why in dropped {
            self.status.count_dropped(way, why.label());
            if why != Dropped::Loop && !self.logged.contains(&why) {
                self.logged.push(why);
                warn!(
                    direction = way.label(),
                    ?why,
                    "the bridge drops messages; flotte_bridge_dropped_total counts them"
                );
            }
        }
        Ok(())
    }

    /// The source and the target of a way.
    fn sides(&mut self, way: Way) -> (&mut Side, &mut Side) {
        match way {
            Way::Out => (&mut self.local, &mut self.remote),
            Way::In => (&mut self.remote, &mut self.local),
        }
    }
}

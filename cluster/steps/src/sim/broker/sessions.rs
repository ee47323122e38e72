//! The connections and subscriptions of the stand-in. Like the broker, it registers a subscription, commits the route, passes the
//! barrier, and then sends SUBACK. It reads and acknowledges packets only while the node holds its lease.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use flotte_cluster_state::meta::NodeWants;
use flotte_cluster_types::id::GroupId;
use flotte_proto::{Close, Kick, OpenReply};

use super::durable::DurableConn;
use super::jobs::{self, JobNode, Packet};
use super::wills::Returning;
use crate::clients::acks::Acks;
use crate::clients::announcements::{Announcements, Committed};
use crate::clients::commands;
use crate::sim::node::incarnation::Incarnation;
use crate::sim::node::incarnation::Waiter;
use crate::sim::node::process::{Callback, Process, ignore, ms};
use crate::sim::world::ctx::{Broken, Ctx};
use crate::sim::world::message::Action;
use crate::sim::world::topics::{client_id, client_of, subscription};

/// An accepted connection.
#[derive(Debug)]
pub struct Connected {
    pub client: usize,
    pub epoch: u64,
    /// The filters, each with the number of the SUBSCRIBE that added it.
    pub filters: BTreeMap<usize, u64>,
    /// Set if the session is durable. `filters` is then empty.
    pub durable: Option<DurableConn>,
    /// The client's unread packets.
    pub inbox: VecDeque<Action>,
    /// A retained publish is being committed; others wait behind it.
    pub retaining: bool,
    pub blocked: VecDeque<u64>,
}

/// A pending SUBSCRIBE. A client may unsubscribe and then subscribe to the same filter again.
/// The number ensures that the completion of the first SUBSCRIBE does not confirm the second.
#[derive(Debug, Clone, Copy)]
pub struct PendingSub {
    pub conn: usize,
    pub filter: usize,
    pub number: u64,
}

#[derive(Debug, Clone, Copy)]
pub enum Ack {
    Publish(u64),
    Subscribe(PendingSub),
}

#[derive(Default)]
pub struct Sessions {
    pub connected: BTreeMap<usize, Connected>,
    pub by_client: BTreeMap<usize, usize>,
    /// For each client, the number of Opens in flight and the highest epoch that was kicked meanwhile.
    pub pending: BTreeMap<usize, (u32, u64)>,
    /// The connections without a CONNACK, each with the reply to its Open once that is committed.
    pub opening: BTreeMap<usize, Option<OpenReply>>,
    /// Connections whose publishes wait for wills.
    pub returning: BTreeMap<usize, Returning>,
    /// The connections whose socket closed before the CONNACK.
    pub vanished: BTreeSet<usize>,
    routes: Announcements<PendingSub>,
    /// The SUBSCRIBEs that wait in `routes`.
    unrouted: usize,
    pub acks: VecDeque<Ack>,
    pub settled: BTreeMap<GroupId, Acks>,
    /// The messages in flight, each with the number of destinations that have not enqueued it yet.
    pub placings: BTreeMap<u64, (usize, Callback<()>)>,
    pub jobs: JobNode,
    /// This node is adding the pattern of device topics.
    pub adds_pattern: bool,
    /// The number of SUBSCRIBEs so far.
    subscribes: u64,
}

/// Why a connection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Left,
    Vanished,
    TakenOver,
}

impl Sessions {
    pub fn all_conns(&self) -> Vec<usize> {
        let opening = self.opening.keys();
        self.connected.keys().chain(opening).copied().collect()
    }

    /// Records that an Open has completed. Returns the highest epoch that was kicked meanwhile.
    pub fn settle(&mut self, client: usize) -> u64 {
        let pending = self.pending.entry(client).or_default();
        pending.0 = pending.0.saturating_sub(1);
        let (left, kicked) = *pending;
        if left == 0 {
            self.pending.remove(&client);
        }
        kicked
    }

    pub fn unfinished(&self) -> Option<String> {
        let unread = self
            .connected
            .values()
            .map(|one| one.inbox.len() + one.blocked.len());
        let counts = [
            ("opens", self.opening.len()),
            ("routes", self.unrouted),
            ("acknowledgements", self.acks.len()),
            ("placings", self.placings.len()),
            ("packets", unread.sum()),
        ];
        let (what, count) = counts.into_iter().find(|(_, count)| *count > 0)?;
        Some(format!("clients wait for {count} {what}"))
    }
}

impl Process {
    pub fn sessions(&mut self) -> Option<&mut Sessions> {
        Some(&mut self.incarnation.as_mut()?.sessions)
    }

    pub fn handle_client(&mut self, ctx: &mut Ctx, conn: usize, action: Action) {
        let is_up = self.me().is_some() && self.has_lease(ctx);
        if action == Action::Connect {
            return match is_up {
                true => self.open(ctx, conn),
                false => ctx.closed(conn),
            };
        }
        let Some(sessions) = self.sessions() else {
            return;
        };
        if sessions.opening.contains_key(&conn) {
            if action == Action::Vanish {
                sessions.vanished.insert(conn);
            }
            return;
        }
        let Some(connected) = sessions.connected.get_mut(&conn) else {
            return;
        };
        match action {
            Action::Vanish => self.close(ctx, conn, End::Vanished),
            Action::Packet(packet) => self.packet_arrived(conn, packet),
            _ => connected.inbox.push_back(action),
        }
    }

    pub fn kicked(&mut self, ctx: &mut Ctx, kick: &Kick) {
        let client = client_of(&kick.client).expect("a simulated client has this id");
        let Some(sessions) = self.sessions() else {
            return;
        };
        if let Some(pending) = sessions.pending.get_mut(&client) {
            pending.1 = pending.1.max(kick.epoch);
        }
        let held = sessions.by_client.get(&client).copied();
        let is_target = |conn: &usize| {
            let connected = sessions.connected.get(conn);
            connected.is_some_and(|connected| connected.epoch <= kick.epoch)
        };
        if let Some(conn) = held.filter(is_target) {
            self.close(ctx, conn, End::TakenOver);
        }
    }

    pub fn close(&mut self, ctx: &mut Ctx, conn: usize, end: End) {
        let Some(sessions) = self.sessions() else {
            return;
        };
        let Some(connected) = sessions.connected.remove(&conn) else {
            return;
        };
        let client = connected.client;
        if sessions.by_client.get(&client) == Some(&conn) {
            sessions.by_client.remove(&client);
        }
        ctx.note(|| format!("c{client}, conn {conn}: {end:?}"));
        ctx.closed(conn);
        for filter in connected.filters.into_keys() {
            self.withdraw(ctx, filter);
        }
        let jobs_end = self.close_session(ctx, conn);
        let close = Close {
            epoch: connected.epoch,
            discard_will: end == End::Left,
            sent_end: connected.durable.map(|durable| durable.next).or(jobs_end),
            ..Close::default()
        };
        self.commit_close(ctx, client, close);
    }

    pub fn commit_close(&mut self, ctx: &mut Ctx, client: usize, close: Close) {
        let group = ctx.group_of(client);
        let (client, level) = (client_id(client), self.meta().feature_level());
        let close = commands::close(Close { client, ..close }, level);
        self.flush_acks(ctx, group);
        self.propose_session::<()>(ctx, group, close, ignore);
    }

    // ---- reading and acknowledging ----

    pub fn pump_sessions(&mut self, ctx: &mut Ctx) {
        let has_lease = self.has_lease(ctx);
        let Some(incarnation) = self
            .incarnation
            .as_mut()
            .filter(|incarnation| incarnation.up.is_some() && has_lease)
        else {
            return;
        };
        let me = incarnation.me;
        let mut replays = Vec::new();
        for ack in std::mem::take(&mut incarnation.sessions.acks) {
            let (conn, number) = match ack {
                Ack::Publish(message) => (ctx.messages[message as usize].conn, message),
                Ack::Subscribe(sub) => (sub.conn, sub.filter as u64),
            };
            let Some(connected) = incarnation.sessions.connected.get(&conn) else {
                continue;
            };
            ctx.oracle.serves(conn, me, ctx.now, ctx.calm_since);
            match ack {
                Ack::Publish(message) => ctx.oracle.acked(message, me),
                Ack::Subscribe(sub) if ctx.oracle.jobs.is_on => {
                    jobs::client::send(ctx, conn, Packet::SubAck(sub.filter));
                }
                Ack::Subscribe(sub) => {
                    let filter = sub.filter;
                    let filters = match &connected.durable {
                        Some(durable) => &durable.filters,
                        None => &connected.filters,
                    };
                    if filters.get(&filter) != Some(&sub.number) {
                        continue;
                    }
                    if connected.durable.is_some() {
                        let client = connected.client;
                        ctx.oracle.durable_subscribed(conn, client, filter, ctx.now);
                        continue;
                    }
                    ctx.oracle.subscribed(conn, filter, me, ctx.now);
                    replays.push((conn, filter));
                }
            }
            ctx.note(|| format!("{me}: conn {conn} is sent {ack:?} {number}"));
        }
        let unread = incarnation.sessions.connected.iter_mut();
        let unread: Vec<(usize, Action)> = unread
            .flat_map(|(conn, connected)| {
                let conn = *conn;
                connected.inbox.drain(..).map(move |action| (conn, action))
            })
            .collect();
        for (conn, filter) in replays {
            self.start_replay(ctx, conn, filter);
        }
        for (conn, action) in unread {
            self.read(ctx, conn, action);
        }
        self.feed(ctx);
        self.pump_jobs(ctx);
    }

    fn read(&mut self, ctx: &mut Ctx, conn: usize, action: Action) {
        let Some(me) = self.me() else { return };
        let is_behind_wills = self.is_behind_wills(ctx, conn);
        let Some(sessions) = self.sessions() else {
            return;
        };
        let Some(connected) = sessions.connected.get_mut(&conn) else {
            return;
        };
        ctx.note(|| format!("{me}: conn {conn} sends {action:?}"));
        match action {
            Action::Subscribe(filter) => {
                sessions.subscribes += 1;
                let filters = match &mut connected.durable {
                    Some(durable) => &mut durable.filters,
                    None => &mut connected.filters,
                };
                let number = *filters.entry(filter).or_insert(sessions.subscribes);
                let sub = PendingSub {
                    conn,
                    filter,
                    number,
                };
                match connected.durable {
                    Some(_) => self.subscribe_durable(ctx, sub),
                    None => self.announce(ctx, sub),
                }
            }
            Action::Ack(sequence) => self.acknowledge(ctx, conn, sequence),
            Action::Unsubscribe(filter) => {
                if let Some(durable) = &mut connected.durable {
                    durable.filters.remove(&filter);
                    self.unsubscribe_durable(ctx, conn, filter);
                } else if connected.filters.remove(&filter).is_some() {
                    ctx.oracle.unsubscribed(conn, filter);
                    self.withdraw(ctx, filter);
                }
            }
            Action::Publish(message) => {
                if connected.retaining || is_behind_wills {
                    connected.blocked.push_back(message);
                } else {
                    self.publish(ctx, conn, message);
                }
            }
            Action::Leave => self.close(ctx, conn, End::Left),
            Action::Connect | Action::Vanish | Action::Packet(_) => {}
        }
        // Send the acknowledgements that are ready at once.
        self.later(ctx, ms(0), Self::pump_sessions);
    }

    // ---- routes ----

    fn announce(&mut self, ctx: &mut Ctx, sub: PendingSub) {
        let (filter, wanted) = (subscription(sub.filter), Some(NodeWants::All.to_bits()));
        match self.step_routes(ctx, |core, known| {
            core.handle_wait(&filter, wanted, || sub, known)
        }) {
            Some(index) => self.wait_for_barrier(ctx, index.expect("the route has a value"), sub),
            None => self.incarnation().sessions.unrouted += 1,
        }
    }

    fn withdraw(&mut self, ctx: &mut Ctx, filter: usize) {
        let mut all = self.incarnation().sessions.connected.values();
        if !all.any(|connected| connected.filters.contains_key(&filter)) {
            let filter = subscription(filter);
            self.step_routes(ctx, |core, known| core.handle_change(&filter, 0, known));
        }
    }

    fn step_routes<R>(
        &mut self,
        ctx: &mut Ctx,
        event: impl FnOnce(&mut Announcements<PendingSub>, Committed<'_>) -> R,
    ) -> R {
        let (Incarnation { me, sessions, .. }, meta) = self.incarnation_and_meta();
        let result = event(&mut sessions.routes, &|filter| {
            Some(meta.routes().route_of(filter, *me))
        });
        self.propose_routes(ctx);
        result
    }

    fn propose_routes(&mut self, ctx: &mut Ctx) {
        for (filter, value) in std::mem::take(&mut self.incarnation().sessions.routes.orders) {
            let command = commands::set_node_route(&filter, value);
            self.propose_meta(ctx, command, move |this, ctx, index| {
                let waiters = this.step_routes(ctx, |core, known| {
                    core.handle_applied(&filter, Ok(index), known)
                });
                for sub in waiters {
                    this.incarnation().sessions.unrouted -= 1;
                    this.wait_for_barrier(ctx, index, sub);
                }
            });
        }
    }

    pub fn wait_for_barrier(&mut self, ctx: &mut Ctx, index: u64, sub: PendingSub) {
        if ctx.broken == Some(Broken::Barrier) {
            return self
                .incarnation()
                .sessions
                .acks
                .push_back(Ack::Subscribe(sub));
        }
        self.step_barrier(ctx, |barrier, meta| {
            barrier.handle_meta(meta);
            barrier.handle_wait(index, Waiter::Subscriber(sub));
        });
    }
}

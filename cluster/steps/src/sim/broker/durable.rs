//! The stand-in's durable sessions: subscriptions, deliveries and acknowledgements.
//! Like the broker, it reads the local replica of the group, and sends only the messages that this replica permits.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use flotte_cluster_state::group::{PageSize, QueueWatcher, QueuedCopy};
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_types::id::GroupId;
use flotte_proto::session_command::Command as Session;
use flotte_proto::{
    Enqueue, Fate, OutboxKey, Overflow, Publication, QueueLimits, SettleReply, SettledSession,
    Subscribe, SubscribeReply, Subscription,
};
use prost::Message as _;

use super::sessions::{Ack, Connected, PendingSub};
use crate::clients::acks::{Acks, GATHER, QueueKey, notify_waiters};
use crate::clients::commands::{group_route, set_group_route};
use crate::sim::node::process::{Process, Then, ignore, ms};
use crate::sim::world::ctx::Ctx;
use crate::sim::world::message::{Action, Input};
use crate::sim::world::net::MS;
use crate::sim::world::topics::{
    FILTERS, TOPICS, client_id, group_of, message_of, payload, subscription,
};

/// The limits of one read from a queue: copies and bytes.
const PAGE: PageSize = PageSize::new(5, u64::MAX);

/// The state of a connection with a durable session.
#[derive(Debug, Default)]
pub struct DurableConn {
    /// The first sequence number that was not yet sent on this connection.
    pub next: u64,
    /// The queue may have more messages to send.
    pub has_updates: bool,
    /// The filters, each with the number of the SUBSCRIBE that added it.
    pub filters: BTreeMap<usize, u64>,
}

impl DurableConn {
    /// The state of a new connection.
    pub fn begin() -> DurableConn {
        DurableConn {
            has_updates: true,
            ..DurableConn::default()
        }
    }
}

/// The queues of group 1 are short and drop old messages. The other queues never overflow.
pub fn has_short_queue(client: usize, groups: u32) -> bool {
    group_of(client, groups) == GroupId(1)
}

pub fn limits(client: usize, groups: u32) -> QueueLimits {
    let is_short = has_short_queue(client, groups);
    QueueLimits {
        messages: if is_short { 8 } else { 100_000 },
        bytes: 1 << 30,
        overflow: Overflow::DropOld.into(),
        qos0: false,
        window: if is_short { 4 } else { 20 },
        unreceived_max: 0,
        skips_settled: false,
        device_patterns: 0,
    }
}

impl Process {
    fn durable(&mut self, conn: usize) -> Option<&mut DurableConn> {
        let connected = self.sessions()?.connected.get_mut(&conn)?;
        connected.durable.as_mut()
    }

    // ---- subscriptions ----

    pub fn subscribe_durable(&mut self, ctx: &mut Ctx, sub: PendingSub) {
        let subscription = Subscription {
            filter: FILTERS[sub.filter].into(),
            options: 1,
            ..Subscription::default()
        };
        let set = vec![subscription];
        self.change_filters(ctx, sub.conn, set, Vec::new(), move |this, ctx, reply| {
            this.durable_subscribed(ctx, sub, &reply);
        });
    }

    pub fn unsubscribe_durable(&mut self, ctx: &mut Ctx, conn: usize, filter: usize) {
        ctx.oracle.filter_removed(ctx.conns[conn].client, filter);
        let removed = vec![FILTERS[filter].into()];
        self.change_filters(ctx, conn, Vec::new(), removed, ignore);
    }

    fn change_filters(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        set: Vec<Subscription>,
        removed: Vec<bytes::Bytes>,
        then: impl Then<SubscribeReply>,
    ) {
        let Some(connected) = self.sessions().and_then(|s| s.connected.get(&conn)) else {
            return;
        };
        let (client, epoch) = (connected.client, connected.epoch);
        let subscribe = Subscribe {
            client: client_id(client),
            epoch,
            set,
            removed,
        };
        let group = ctx.group_of(client);
        self.propose_session(ctx, group, Session::Subscribe(subscribe), then);
    }

    /// The group has committed a subscription. Adds its route if necessary, and waits for the barrier.
    pub fn durable_subscribed(&mut self, ctx: &mut Ctx, sub: PendingSub, reply: &SubscribeReply) {
        let Some(wanted) = reply.wants.first().filter(|_| !reply.elsewhere) else {
            return;
        };
        let group = ctx.group_of(ctx.conns[sub.conn].client);
        let active = self.meta().device_patterns().active();
        if active.leads_to(FILTERS[sub.filter].as_bytes(), group) {
            return self
                .incarnation()
                .sessions
                .acks
                .push_back(Ack::Subscribe(sub));
        }
        let filter = subscription(sub.filter);
        if let Some(index) = group_route(self.meta().routes(), &filter, group, *wanted) {
            return self.wait_for_barrier(ctx, index, sub);
        }
        let route = set_group_route(&filter, group, *wanted);
        self.propose_meta(ctx, route, move |this, ctx, index| {
            this.wait_for_barrier(ctx, index, sub);
        });
    }

    // ---- messages to the groups ----

    /// Proposes a message for the queues of a group.
    pub fn enqueue(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        message: u64,
        key: Option<OutboxKey>,
        placing: u64,
    ) {
        let msg = ctx.messages[message as usize];
        let enqueue = Enqueue {
            message: Some(Publication {
                topic: TOPICS[msg.topic].into(),
                qos: 1,
                payload: payload(message),
                ..Publication::default()
            }),
            publisher: client_id(ctx.conns[msg.conn].client),
            key,
            ..Enqueue::default()
        };
        let enqueue = Session::Enqueue(enqueue);
        self.propose_session(ctx, group, enqueue, move |this, ctx, ()| {
            this.one_enqueued(ctx, placing);
        });
    }

    // ---- deliveries ----

    /// Marks the clients whose queues have more to send. `None` marks all clients.
    pub fn queues_changed(&mut self, clients: Option<&[Arc<[u8]>]>) {
        self.jobs_changed(clients);
        let Some(sessions) = self.sessions() else {
            return;
        };
        for connected in sessions.connected.values_mut() {
            let id = client_id(connected.client);
            let is_target = clients.is_none_or(|all| all.iter().any(|one| **one == *id));
            if let Some(durable) = connected.durable.as_mut().filter(|_| is_target) {
                durable.has_updates = true;
            }
        }
    }

    /// Sends queued messages to the clients. The node must hold its lease.
    pub fn feed(&mut self, ctx: &mut Ctx) {
        let Some(sessions) = self.sessions() else {
            return;
        };
        // The connections with updates, each with its client and epoch.
        let mut ready = Vec::new();
        for (conn, connected) in &mut sessions.connected {
            if let Some(durable) = &mut connected.durable
                && std::mem::take(&mut durable.has_updates)
            {
                ready.push((*conn, connected.client, connected.epoch));
            }
        }
        for (conn, client, epoch) in ready {
            loop {
                let from = self.durable(conn).map_or(0, |durable| durable.next);
                let page = self.remote_page(ctx, client, epoch, from);
                if page.is_none() && !self.is_local(ctx.group_of(client), epoch) {
                    // Like the broker, wait until the replica has applied the Open.
                    self.queues_changed(Some(&[(*client_id(client)).into()]));
                    break;
                }
                let page = page.unwrap_or_else(|| self.page(ctx, client, epoch, from));
                let Some(last) = page.last() else { break };
                let next = last.sequence + 1;
                self.durable(conn).into_iter().for_each(|k| k.next = next);
                for copy in page {
                    self.send_copy(ctx, conn, &copy);
                }
            }
        }
    }

    fn page(&self, ctx: &Ctx, client: usize, epoch: u64, from: u64) -> Vec<QueuedCopy> {
        let group = ctx.group_of(client);
        let Some(state) = self.group(group) else {
            return Vec::new();
        };
        let session = state.session_of(&client_id(client), epoch);
        session.map_or(Vec::new(), |number| {
            state.sessions().page(number, from, PAGE)
        })
    }

    fn send_copy(&mut self, ctx: &mut Ctx, conn: usize, copy: &QueuedCopy) {
        let Some(message) = copy
            .message
            .as_ref()
            .and_then(|m| message_of(&m.publication().unwrap().payload))
        else {
            return;
        };
        // The client may have left before the node notices.
        if ctx.conns[conn].is_open && !ctx.oracle.is_gone(conn) {
            let msg = ctx.messages[message as usize];
            ctx.oracle
                .copy_sent(conn, copy.sequence, message, copy.is_repeated, msg);
            let delay = ctx.rng.below(60 * MS);
            let action = Action::Ack(copy.sequence);
            ctx.input(self.idx, delay, Input::Client { conn, action });
        }
    }

    // ---- acknowledgements ----

    pub fn acknowledge(&mut self, ctx: &mut Ctx, conn: usize, sequence: u64) {
        ctx.oracle.copy_acked(conn, sequence);
        let sessions = &mut self.incarnation().sessions;
        let Connected { client, epoch, .. } = sessions.connected[&conn];
        let (group, window) = (
            ctx.group_of(client),
            limits(client, ctx.logs.len() as u32 - 1).window,
        );
        let key = QueueKey {
            client: client_id(client),
            epoch,
            share: Default::default(),
        };
        let (acks, watcher) = (
            sessions.settled.entry(group).or_default(),
            Weak::<NoQos2>::new() as _,
        );
        let is_urgent = acks.handle_settled(key, &[(sequence, Fate::Delivered)], window, &watcher);
        let delay = if is_urgent { ms(0) } else { GATHER };
        self.later(ctx, delay, move |this, ctx| this.flush_acks(ctx, group));
    }

    pub(super) fn acks(&mut self, group: GroupId) -> &mut Acks {
        let sessions = &mut self.incarnation().sessions;
        sessions.settled.entry(group).or_default()
    }

    pub fn flush_acks(&mut self, ctx: &mut Ctx, group: GroupId) {
        let acks = self.acks(group);
        let Some((mut settle, mut waiting)) = acks.poll() else {
            return;
        };
        // The batch comes from a hash map, and a seed must always give the same run.
        let key = |one: &SettledSession| (one.epoch, one.client.clone(), one.share.clone());
        for (place, _) in &mut waiting {
            let own = key(&settle.sessions[*place as usize]);
            *place = settle.sessions.iter().filter(|one| key(one) < own).count() as u32;
        }
        settle.sessions.sort_by_key(key);
        let command = Session::Settle(settle);
        let stream = BatchStream::of_command(&command);
        self.propose(
            ctx,
            group,
            stream,
            command.into_bytes(),
            |_, _, (index, reply)| {
                let reply = SettleReply::decode(reply).expect("a replica encoded it");
                notify_waiters(waiting, index, &reply);
            },
        );
    }
}

/// These clients use only QoS 1, so no connection waits for the commit of an acknowledgement.
enum NoQos2 {}

impl QueueWatcher for NoQos2 {
    fn wake(&self) {}
    fn received(&self, _: &[u64]) {}
}

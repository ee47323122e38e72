//! A node's side of one connection: it reads packets, and feeds the session's queue into the product's `Outbound`.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use flotte_cluster_state::group::{PageSize, QueueWatcher, QueuedCopy};
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::codec::Decoder;
use flotte_mqtt::packet::Packet as Mqtt;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::{
    AckKind, Delivery, DropReason, Inbound, InboundConfig, Outbound, Peer, Settled, Stage,
};
use flotte_mqtt::{PacketId, QoS, Version};
use flotte_proto::session_command::Command;
use flotte_proto::{Fate, Subscribe, SubscribeReply, Subscription};
use parking_lot::Mutex;

use super::client::send;
use super::member::{Member, Place};
use super::{FILTERS, Packet, WINDOW, filter_of, job_of, limits, subscription};
use crate::clients::acks::{GATHER, QueueKey};
use crate::clients::commands::{group_route, set_group_route};
use crate::clients::intake::Intake;
use crate::sim::broker::sessions::PendingSub;
use crate::sim::node::process::{Process, Then, ms};
use crate::sim::world::ctx::Ctx;
use crate::sim::world::topics::client_id;

/// The limits of one read from a queue: copies and bytes.
pub(super) const PAGE: PageSize = PageSize::new(2, u64::MAX);

pub(super) struct Session {
    /// Names the client's own queue.
    pub key: QueueKey,
    pub group: GroupId,
    pub inbound: Inbound,
    pub outbound: Outbound,
    /// What `outbound` has written.
    pub written: BytesMut,
    /// The memberships in shares, by filter and lane.
    pub members: BTreeMap<Place, Member>,
    pub intake: Intake<Place, QueuedCopy>,
    pub is_under_review: bool,
    /// The packets that wait behind a PUBLISH, which waits for the outbox.
    unread: VecDeque<Packet>,
    /// The end of the queue when the connection began.
    inherited_end: u64,
    /// The queue may have more to send, or the client may have room again.
    has_updates: bool,
    recorded: Arc<Recorded>,
}

/// The QoS 2 copies whose PUBREC the group has committed.
#[derive(Default)]
struct Recorded(Mutex<Vec<u64>>);

impl QueueWatcher for Recorded {
    fn wake(&self) {}

    fn received(&self, sequences: &[u64]) {
        self.0.lock().extend(sequences);
    }
}

impl Process {
    pub(super) fn session(&mut self, conn: usize) -> Option<&mut Session> {
        self.sessions()?.jobs.sessions.get_mut(&conn)
    }

    pub fn packet_arrived(&mut self, conn: usize, packet: Packet) {
        if let Some(session) = self.session(conn) {
            session.unread.push_back(packet);
        }
    }

    /// Marks the sessions and members with these watcher keys as having new messages. `None` marks all.
    pub fn jobs_changed(&mut self, watchers: Option<&[Arc<[u8]>]>) {
        let is_meant = |key: &[u8]| watchers.is_none_or(|all| all.iter().any(|one| **one == *key));
        let sessions = self.sessions().into_iter();
        for session in sessions.flat_map(|all| all.jobs.sessions.values_mut()) {
            session.has_updates |= is_meant(&session.key.client);
            for member in session.members.values_mut() {
                member.has_updates |= is_meant(&member.watcher);
            }
        }
    }

    /// Ends a connection. Returns how far it has sent the session's queue.
    pub fn close_session(&mut self, ctx: &mut Ctx, conn: usize) -> Option<u64> {
        let sent_end = self.session(conn)?.outbound.end_stored();
        self.report_settled(ctx, conn);
        self.leave_shares(ctx, conn);
        self.jobs().sessions.remove(&conn);
        Some(sent_end)
    }

    pub(super) fn pump_session(&mut self, ctx: &mut Ctx, conn: usize) -> Option<()> {
        if self.session(conn).is_none() {
            self.resume_session(ctx, conn)?;
        }
        let is_behind_outbox = self.is_behind_wills(ctx, conn);
        let may_read =
            |one: &mut Packet| !is_behind_outbox || !matches!(one, Packet::Publish { .. });
        while let Some(packet) = self.session(conn)?.unread.pop_front_if(may_read) {
            self.read_packet(ctx, conn, packet);
        }
        self.feed_session(ctx, conn);
        self.feed_members(ctx, conn);
        self.report_settled(ctx, conn);
        let session = self.session(conn)?;
        while let Some(ack) = session.inbound.poll_ack() {
            let packet = match ack.kind {
                AckKind::PubAck => Packet::PubAck(ack.id),
                AckKind::PubRec => Packet::PubRec(ack.id),
            };
            send(ctx, conn, packet);
        }
        let mut decoder = Decoder::new(usize::MAX);
        decoder.set_version(Version::V5);
        while let Some(packet) = decoder.decode(&mut session.written).expect("it is valid") {
            send(ctx, conn, simulated(packet));
        }
        Some(())
    }

    /// Loads the session and sends CONNACK, once a replica has applied the Open.
    fn resume_session(&mut self, ctx: &mut Ctx, conn: usize) -> Option<()> {
        let connected = &self.incarnation().sessions.connected[&conn];
        let (client, epoch) = (client_id(connected.client), connected.epoch);
        let group = ctx.group_of(connected.client);
        let state = self.readable(ctx, group)?;
        let number = state
            .client(&client)
            .filter(|one| one.epoch >= epoch)?
            .session?;
        let stored = state.sessions();
        let begun = stored.begun(number).into_iter().filter_map(PacketId::new);
        let (inherited_end, subscriptions) =
            (stored.queue_end(number), stored.subscriptions(number));
        let share = Default::default();
        let mut session = Session {
            key: QueueKey {
                client,
                epoch,
                share,
            },
            group,
            inbound: Inbound::resumed(InboundConfig::default(), begun),
            outbound: Outbound::stored(Arc::default(), inherited_end),
            written: BytesMut::new(),
            members: BTreeMap::new(),
            intake: Intake::default(),
            is_under_review: false,
            unread: VecDeque::new(),
            inherited_end,
            has_updates: true,
            recorded: Arc::default(),
        };
        let peer = Peer {
            receive_maximum: WINDOW,
            ..Peer::unlimited(Version::V5)
        };
        session.inbound.connect(Version::V5);
        let _ = session.outbound.connect(peer, 0, &mut session.written);
        self.jobs().sessions.insert(conn, session);
        send(ctx, conn, Packet::ConnAck);
        for filter in subscriptions
            .iter()
            .filter_map(|one| filter_of(&one.filter))
        {
            if FILTERS[filter].strategy.is_some() {
                self.rejoin_share(ctx, conn, filter);
            }
        }
        Some(())
    }

    fn read_packet(&mut self, ctx: &mut Ctx, conn: usize, packet: Packet) -> Option<()> {
        ctx.note(|| format!("conn {conn} sends {packet:?}"));
        let session = self.session(conn)?;
        let (outbound, dst) = (&mut session.outbound, &mut session.written);
        let acked = match packet {
            Packet::PubAck(id) => outbound.handle_puback(id, ReasonCode::Success, 0, dst),
            Packet::PubRec(id) => outbound.handle_pubrec(id, ReasonCode::Success, 0, dst),
            Packet::PubComp(id) => outbound.handle_pubcomp(id, 0, dst),
            Packet::Publish { job, id, dup } => return self.publish_job(ctx, conn, job, id, dup),
            Packet::PubRel(id) => return self.release_job(ctx, conn, id),
            Packet::Subscribe(filter) => return self.subscribe_jobs(ctx, conn, filter),
            Packet::Unsubscribe(filter) => return self.unsubscribe_jobs(ctx, conn, filter),
            Packet::ConnAck | Packet::SubAck(_) | Packet::UnsubAck(_) => {
                unreachable!("no client sends {packet:?}")
            }
        };
        session.has_updates = true;
        if let Err(error) = acked {
            ctx.oracle.fail("P2", format!("conn {conn}: {error}"));
        }
        Some(())
    }

    // ---- subscriptions ----

    /// SUBACK waits for the commit in the session, for the join of a share, and for the route and its barrier.
    fn subscribe_jobs(&mut self, ctx: &mut Ctx, conn: usize, filter: usize) -> Option<()> {
        let session = self.session(conn)?;
        let (group, text) = (session.group, FILTERS[filter].text);
        let subscribe = Subscribe {
            client: session.key.client.clone(),
            epoch: session.key.epoch,
            set: vec![Subscription {
                filter: text.into(),
                options: 2,
                ..Subscription::default()
            }],
            removed: Vec::new(),
        };
        let is_shared = FILTERS[filter].strategy.is_some();
        // The number of parts that are not finished, and their highest meta index.
        let parts = Rc::new(Cell::new((1 + u8::from(is_shared), 0)));
        let done = move |this: &mut Process, ctx: &mut Ctx, index: u64| {
            let (left, highest) = parts.get();
            parts.set((left - 1, index.max(highest)));
            if left == 1 {
                let sub = PendingSub {
                    conn,
                    filter,
                    number: 0,
                };
                this.wait_for_barrier(ctx, index.max(highest), sub);
            }
        };
        if is_shared {
            self.join_share(ctx, conn, filter, done.clone());
        }
        let command = Command::Subscribe(subscribe);
        self.propose_session(
            ctx,
            group,
            command,
            move |this, ctx, reply: SubscribeReply| match reply.wants.first() {
                None => {}
                Some(_) if is_shared => done(this, ctx, 0),
                Some(wants) => this.route_filter(ctx, filter, group, *wants, done),
            },
        );
        Some(())
    }

    /// Sets the route of a filter if necessary. `then` gets its meta index.
    pub(super) fn route_filter(
        &mut self,
        ctx: &mut Ctx,
        filter: usize,
        group: GroupId,
        wants: flotte_proto::GroupWants,
        then: impl Then<u64>,
    ) {
        let filter = subscription(filter);
        match group_route(self.meta().routes(), &filter, group, wants) {
            Some(index) => then(self, ctx, index),
            None => self.propose_meta(ctx, set_group_route(&filter, group, wants), then),
        }
    }

    fn unsubscribe_jobs(&mut self, ctx: &mut Ctx, conn: usize, filter: usize) -> Option<()> {
        let session = self.session(conn)?;
        let subscribe = Subscribe {
            client: session.key.client.clone(),
            epoch: session.key.epoch,
            set: Vec::new(),
            removed: vec![FILTERS[filter].text.into()],
        };
        let (group, command) = (session.group, Command::Subscribe(subscribe));
        self.propose_session(ctx, group, command, move |_, ctx, reply: SubscribeReply| {
            if !reply.elsewhere {
                send(ctx, conn, Packet::UnsubAck(filter));
            }
        });
        self.unsubscribe_share(ctx, conn, filter)
    }

    // ---- deliveries ----

    fn feed_session(&mut self, ctx: &mut Ctx, conn: usize) -> Option<()> {
        let session = self.session(conn)?;
        let recorded = std::mem::take(&mut *session.recorded.0.lock());
        let _ = session
            .outbound
            .handle_recorded(&recorded, &mut session.written);
        let has_updates = std::mem::take(&mut session.has_updates) || !recorded.is_empty();
        let (key, group) = (session.key.clone(), session.group);
        if !has_updates && self.group(group).is_some() {
            return None;
        }
        while self.session(conn)?.outbound.wants_stored() {
            let from = self.session(conn)?.outbound.next_stored();
            let state = self.readable(ctx, group)?;
            let number = state.session_of(&key.client, key.epoch)?;
            let page = state.sessions().page(number, from, PAGE);
            let holds_back = state.sessions().holds_back(number);
            let Session {
                outbound,
                written,
                inherited_end,
                ..
            } = self.session(conn)?;
            if page.is_empty() {
                if from >= *inherited_end || !holds_back {
                    outbound.handle_caught_up();
                }
                break;
            }
            for copy in &page {
                let (stage, delivery) = delivery_of(copy);
                // A connection may not read the jobs that earlier ones have left, and loses the right to a few others.
                let is_inherited = copy.sequence < *inherited_end;
                let job = job_that_can_go_back(&delivery, ctx);
                let job = job.filter(|_| is_inherited || ctx.rng.percent(2));
                let is_refused = job.is_some_and(|job| ctx.oracle.jobs.may_refuse(job));
                let void = is_refused.then_some(Settled::Dropped(DropReason::Denied));
                outbound.enqueue_stored(copy.sequence, stage, void, delivery);
            }
            let _ = outbound.poll_send(0, written);
        }
        Some(())
    }

    fn report_settled(&mut self, ctx: &mut Ctx, conn: usize) -> Option<()> {
        let session = self.session(conn)?;
        let fate = |(sequence, settled)| match settled {
            Settled::Delivered | Settled::Written => (sequence, Fate::Delivered),
            Settled::Received => (sequence, Fate::Received),
            Settled::Withheld => (sequence, Fate::Withheld),
            Settled::Dropped(_) => (sequence, Fate::Denied),
            Settled::Expired | Settled::Awaited => unreachable!("no job expires"),
        };
        let settled = session.outbound.take_settled().into_iter();
        let fates: Vec<(u64, Fate)> = settled.map(fate).collect();
        if fates.is_empty() {
            return None;
        }
        let (key, group) = (session.key.clone(), session.group);
        let watcher = Arc::downgrade(&session.recorded) as _;
        let acks = self.acks(group);
        let is_urgent = acks.handle_settled(key, &fates, limits().window, &watcher);
        let delay = if is_urgent { ms(0) } else { GATHER };
        self.later(ctx, delay, move |this, ctx| this.flush_acks(ctx, group));
        Some(())
    }
}

/// The job in a copy of a session, if the copy comes from a shared queue and knows that.
fn job_that_can_go_back(copy: &Delivery, ctx: &Ctx) -> Option<usize> {
    let jobs = &ctx.oracle.jobs;
    let is_shared = |job: &usize| FILTERS[jobs.job(*job).filter].strategy.is_some();
    job_of(&copy.message.payload).filter(|job| jobs.is_newest && is_shared(job))
}

pub(super) fn delivery_of(copy: &QueuedCopy) -> (Stage, Delivery) {
    let Some(stored) = &copy.message else {
        return (Stage::Received, Delivery::of_nothing());
    };
    let message = stored.message(|end| end).ok().flatten();
    let delivery = Delivery {
        message: message.expect("a job is a valid message"),
        qos: QoS::try_from(copy.qos).expect("the QoS is valid"),
        ..Delivery::of_nothing()
    };
    let stage = if copy.is_repeated {
        Stage::Repeated
    } else {
        Stage::New
    };
    (stage, delivery)
}

fn simulated(packet: Mqtt) -> Packet {
    match packet {
        Mqtt::Publish(publish) => Packet::Publish {
            job: job_of(&publish.payload).expect("the payload names a job"),
            id: publish.packet_id.expect("no job has QoS 0"),
            dup: publish.dup,
        },
        Mqtt::PubRel(pubrel) => Packet::PubRel(pubrel.packet_id),
        other => unreachable!("the outbound half does not write {other:?}"),
    }
}

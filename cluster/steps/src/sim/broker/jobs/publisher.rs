//! A node's handling of published jobs. A QoS 2 job is committed to the outbox with its packet id before it is routed.

use bytes::Bytes;
use flotte_cluster_state::meta::QueueRoute;
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::{Begin, Ticket};
use flotte_mqtt::{PacketId, QoS};
use flotte_proto::session_command::Command;
use flotte_proto::{
    AskKey, AskKeyReply, Enqueue, EnqueueReply, OutboxDone, OutboxKey, OutboxMessage, Publication,
    Release, ReleaseReply, StorePublish, StorePublishReply,
};

use super::client::send;
use super::{FILTERS, Packet, payload, subscription};
use crate::clients::detour::Detour;
use crate::sim::node::process::{Process, Then, ignore};
use crate::sim::world::ctx::{Ctx, T};
use crate::sim::world::topics::client_id;

/// A job for a shared queue: its lane, its command, and its placing.
type Entering = (GroupId, Enqueue, u64);

#[derive(Default)]
pub(super) struct Detouring {
    detour: Detour<Entering>,
    /// Jobs go direct from then on. No job of this load has a fence, so the detour may be short.
    until: Option<u64>,
}

impl Process {
    pub(super) fn publish_job(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        number: usize,
        id: PacketId,
        dup: bool,
    ) -> Option<()> {
        let (job, session) = (ctx.oracle.jobs.job(number), self.session(conn)?);
        let started = session.inbound.start(id, job.qos);
        let (ticket, begin) = started.expect("a client has few packet ids");
        if begin == Begin::Duplicate {
            let has_moved = ctx.conns[job.conn].node != ctx.conns[conn].node;
            ctx.oracle.jobs.counts.repeats_elsewhere += u64::from(dup && has_moved);
            self.complete_job(conn, ticket);
        } else if job.qos == QoS::AtLeastOnce {
            self.route_job(ctx, number, None, move |this, _, ()| {
                this.complete_job(conn, ticket)
            });
        } else {
            let store = Command::StorePublish(StorePublish {
                client: session.key.client.clone(),
                epoch: session.key.epoch,
                packet_id: id.value().into(),
                message: Some(OutboxMessage {
                    topic: job.topic().into(),
                    qos: 2,
                    payload: payload(number),
                    ..OutboxMessage::default()
                }),
                ..StorePublish::default()
            });
            let group = session.group;
            self.propose_session(
                ctx,
                group,
                store,
                move |this, ctx, reply: StorePublishReply| {
                    let key = OutboxKey {
                        group: group.0,
                        key: reply.key,
                        floor: reply.floor,
                    };
                    match key.key {
                        // A kick ends the connection.
                        _ if reply.elsewhere => {}
                        0 => this.complete_job(conn, ticket),
                        _ => this.route_stored(ctx, conn, number, key, ticket),
                    }
                },
            );
        }
        Some(())
    }

    fn route_stored(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        job: usize,
        key: OutboxKey,
        ticket: Ticket,
    ) {
        // The job of a closed connection stays in the outbox.
        if self.session(conn).is_none() {
            return self.route_job(ctx, job, Some(key), ignore);
        }
        self.route_job(ctx, job, Some(key), move |this, ctx, ()| {
            let done = Command::OutboxDone(OutboxDone { key: key.key });
            this.propose_session::<()>(ctx, GroupId(key.group), done, ignore);
            this.complete_job(conn, ticket);
        });
    }

    fn complete_job(&mut self, conn: usize, ticket: Ticket) {
        if let Some(session) = self.session(conn) {
            session.inbound.complete(ticket, ReasonCode::Success);
        }
    }

    /// Handles PUBREL. PUBCOMP waits until the group has freed the packet id.
    pub(super) fn release_job(&mut self, ctx: &mut Ctx, conn: usize, id: PacketId) -> Option<()> {
        let session = self.session(conn)?;
        if session.inbound.handle_pubrel(id) != ReasonCode::Success {
            ctx.oracle.fail(
                "P2",
                format!("conn {conn} does not know the released id {id}"),
            );
        }
        let release = Command::Release(Release {
            client: session.key.client.clone(),
            epoch: session.key.epoch,
            packet_ids: vec![id.value().into()],
        });
        let group = session.group;
        self.propose_session(
            ctx,
            group,
            release,
            move |this, ctx, reply: ReleaseReply| {
                if !reply.elsewhere && this.session(conn).is_some() {
                    send(ctx, conn, Packet::PubComp(id));
                }
            },
        );
        Some(())
    }

    /// Routes a job from the outbox, unless its queue has taken it before it got lanes. `routed` runs when later jobs may follow.
    pub fn repeat_job(
        &mut self,
        ctx: &mut Ctx,
        (number, key): (usize, OutboxKey),
        routed: impl Then<()>,
        then: impl Then<()>,
    ) {
        let job = ctx.oracle.jobs.job(number);
        let former =
            (self.meta()).former_lanes(&subscription(job.filter), &client_id(job.publisher));
        let asked = self.queue_route(job.filter);
        let route = move |this: &mut Process, ctx: &mut Ctx, reply: AskKeyReply| {
            if this.queue_route(job.filter) != asked {
                return this.repeat_job(ctx, (number, key), routed, then);
            }
            match reply.taken {
                true => then(this, ctx, ()),
                false => this.route_job(ctx, number, Some(key), then),
            }
            routed(this, ctx, ());
        };
        let Some(group) = former.first().copied() else {
            return route(self, ctx, AskKeyReply::default());
        };
        let ask = Command::AskKey(AskKey {
            share: FILTERS[job.filter].text.into(),
            key: Some(key),
        });
        self.propose_session(ctx, group, ask, route);
    }

    /// Sends a job to the groups that its routes name. `then` runs once all of them have enqueued it.
    fn route_job(
        &mut self,
        ctx: &mut Ctx,
        number: usize,
        key: Option<OutboxKey>,
        then: impl Then<()>,
    ) {
        let (job, routes) = (ctx.oracle.jobs.job(number), self.meta().routes());
        let groups = routes.destinations(&job.topic()).groups.into_iter();
        let sessions = groups.map(|(group, _)| (group, Bytes::new()));
        let route = self.queue_route(job.filter);
        let lane = route.map(|route| route.lanes.group_of(&client_id(job.publisher)));
        let lane = lane.map(|group| (group, FILTERS[job.filter].text.into()));
        let to = Vec::from_iter(sessions.chain(lane));
        ctx.note(|| {
            format!(
                "node {}: job {number} goes to {to:?} under {key:?}",
                self.idx
            )
        });
        let (placing, placings) = (ctx.next_id(), &mut self.incarnation().sessions.placings);
        placings.insert(placing, (to.len() + 1, Box::new(then)));
        for (group, share) in to {
            let enqueue = Enqueue {
                message: Some(Publication {
                    topic: job.topic().into(),
                    qos: job.qos as u32,
                    payload: payload(number),
                    ..Publication::default()
                }),
                publisher: client_id(job.publisher),
                key,
                share,
                ..Enqueue::default()
            };
            match route.filter(|_| !enqueue.share.is_empty()) {
                Some(route) => self.enter_queue(ctx, job.filter, route, (group, enqueue, placing)),
                None => self.enqueue_job(ctx, (group, enqueue, placing)),
            }
        }
        self.one_enqueued(ctx, placing);
    }

    fn enter_queue(&mut self, ctx: &mut Ctx, filter: usize, route: QueueRoute, job: Entering) {
        let Detouring { detour, until } = self.jobs().detours.entry(filter).or_default();
        let via_home = route.lanes.count == 0
            || route.added_ms > 0 && ctx.now < *until.get_or_insert(ctx.now + T);
        if !detour.admit(via_home, || job.clone()) {
            return;
        }
        if !via_home {
            return self.enqueue_job(ctx, job);
        }
        let (_, mut enqueue, placing) = job;
        let command = Command::Enqueue(Enqueue {
            detour_version: if route.added_ms > 0 { route.version } else { 0 },
            ..enqueue.clone()
        });
        let answered = move |this: &mut Process, ctx: &mut Ctx, reply: EnqueueReply| {
            ctx.oracle.jobs.counts.detoured += u64::from(reply.moved_to > 0);
            enqueue.generation = reply.generation;
            match reply.moved_to {
                0 => this.one_enqueued(ctx, placing),
                lane => this.enqueue_job(ctx, (GroupId(lane), enqueue, placing)),
            }
            while let Some(held) =
                (this.jobs().detours.get_mut(&filter)).and_then(|one| one.detour.handle_answer())
            {
                held.into_iter().for_each(|job| this.enqueue_job(ctx, job));
            }
        };
        self.propose_session(ctx, route.lanes.home, command, answered);
    }

    fn enqueue_job(&mut self, ctx: &mut Ctx, (group, enqueue, placing): Entering) {
        let command = Command::Enqueue(enqueue);
        self.propose_session(ctx, group, command, move |this, ctx, ()| {
            this.one_enqueued(ctx, placing);
        });
    }
}

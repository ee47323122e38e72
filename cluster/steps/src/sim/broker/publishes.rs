//! The stand-in's handling of publishes and retained messages.

use flotte_cluster_state::group::OutboxEntry;
use flotte_cluster_types::id::GroupId;
use flotte_proto::envelope::Body;
use flotte_proto::meta_command::Command as Meta;
use flotte_proto::{
    Forward, OutboxDone, OutboxKey, ReadIndexRequest, ReadIndexResponse, Retain, RetainReply,
    RetainedMessage, read_index_response, retain_reply, session_command,
};

use super::jobs::job_of;
use super::sessions::Ack;
use crate::clients::commands::retain_parts;
use crate::sim::node::process::{Process, Then, ignore, ms};
use crate::sim::world::ctx::{Broken, Ctx, id_of};
use crate::sim::world::topics::{TOPICS, client_id, index_of_topic, matches, message_of, payload};

impl Process {
    // ---- retained messages ----

    /// After a SUBACK, requests a new ReadIndex and replays the retained messages at that index.
    pub fn start_replay(&mut self, ctx: &mut Ctx, conn: usize, filter: usize) {
        if !ctx.oracle.is_subscribed(conn, filter) {
            return;
        }
        let leader = self.leader(ctx, GroupId::META).unwrap_or(id_of(self.idx));
        let replay = self.scoped(move |this, ctx, index| this.replay(ctx, conn, filter, index));
        let then = self.scoped(move |this, ctx, response| match response {
            Some(Body::ReadIndexResponse(ReadIndexResponse {
                result: Some(read_index_response::Result::Index(index)),
            })) => this.when_applied(GroupId::META, index, replay),
            _ => this.later(ctx, ms(50), move |this, ctx| {
                this.start_replay(ctx, conn, filter)
            }),
        });
        let request = Body::ReadIndexRequest(ReadIndexRequest::default());
        self.call(ctx, leader, request, ms(500), then);
    }

    pub fn replay(&mut self, ctx: &mut Ctx, conn: usize, filter: usize, index: u64) {
        let mut items = Vec::new();
        let tree = self.meta().retained().tree();
        tree.page(
            &crate::sim::world::topics::filter(filter),
            None,
            1_000,
            |retained| {
                let topic = index_of_topic(retained.topic());
                if let Some(topic) = topic.filter(|_| retained.index() <= index) {
                    let message = message_of(retained.payload());
                    items.push((topic, message.unwrap_or(0), retained.index()));
                }
            },
        );
        ctx.oracle.replayed_items(conn, &items);
        let of_meta = (0..TOPICS.len()).filter(|topic| self.owner_group(*topic).is_none());
        ctx.oracle
            .replayed_up_to(conn, filter, of_meta.map(|topic| (topic, index)));
        self.replay_devices(ctx, conn, filter);
    }

    // ---- publishes ----

    pub fn publish(&mut self, ctx: &mut Ctx, conn: usize, message: u64) {
        let msg = ctx.messages[message as usize];
        if !msg.retain {
            return self.route_publish(ctx, message);
        }
        if let Some(connected) = self.sessions().and_then(|s| s.connected.get_mut(&conn)) {
            connected.retaining = true;
        }
        let retained = RetainedMessage {
            topic: TOPICS[msg.topic].into(),
            qos: 1,
            payload: payload(message),
            publisher: client_id(ctx.conns[conn].client),
            ..RetainedMessage::default()
        };
        let mut retain = Retain {
            message: Some(retained),
            ..Retain::default()
        };
        if let Some(group) = self.owner_group(msg.topic) {
            return self.retain_in_group(ctx, group, message, retain);
        }
        // Every other payload goes in parts like a large one, so that faults can come between the parts.
        if message.is_multiple_of(2) {
            retain.assembly = message + 1;
            for part in retain_parts(&mut retain, message + 1, 4) {
                self.propose_meta(ctx, Meta::RetainPart(part), ignore);
            }
        }
        if ctx.broken == Some(Broken::RetainedEarly) {
            self.route_publish(ctx, message);
        }
        self.ask_meta(
            ctx,
            Meta::Retain(retain),
            move |this, ctx, (index, reply): (u64, RetainReply)| match reply.result() {
                retain_reply::Result::Moved => this.publish(ctx, conn, message),
                _ => this.retained(ctx, message, index),
            },
        );
    }

    /// Routes a retained publish. It must not be matched before it is committed and applied on this node.
    pub fn retained(&mut self, ctx: &mut Ctx, message: u64, index: u64) {
        ctx.oracle.retained(message, index);
        if ctx.broken != Some(Broken::RetainedEarly) {
            self.route_publish(ctx, message);
        }
        self.end_retaining(ctx, message);
    }

    pub fn end_retaining(&mut self, ctx: &mut Ctx, message: u64) {
        let conn = ctx.messages[message as usize].conn;
        if let Some(connected) = self.sessions().and_then(|s| s.connected.get_mut(&conn)) {
            connected.retaining = false;
        }
        self.unblock(ctx, conn);
    }

    /// Resumes the publishes that waited for a retained publish or for wills.
    pub fn unblock(&mut self, ctx: &mut Ctx, conn: usize) {
        loop {
            let Some(connected) = self.sessions().and_then(|s| s.connected.get_mut(&conn)) else {
                return;
            };
            let Some(next) = connected.blocked.pop_front() else {
                return;
            };
            self.publish(ctx, conn, next);
            if ctx.messages[next as usize].retain {
                return;
            }
        }
    }

    /// Routes a will or a job. `routed` runs when later ones may follow. `then` runs once it is enqueued and its OutboxDone is committed.
    pub fn publish_outbox(
        &mut self,
        ctx: &mut Ctx,
        entry: &OutboxEntry,
        key: OutboxKey,
        routed: impl Then<()>,
        then: impl Then<()>,
    ) {
        let finish = move |this: &mut Process, ctx: &mut Ctx, ()| {
            let done = session_command::Command::OutboxDone(OutboxDone { key: key.key });
            this.propose_session(ctx, GroupId(key.group), done, then);
        };
        if let Some(job) = job_of(&entry.message.payload) {
            ctx.oracle.jobs.counts.from_outbox += 1;
            return self.repeat_job(ctx, (job, key), routed, finish);
        }
        let message = message_of(&entry.message.payload).expect("a simulated client sent it");
        ctx.oracle.will_sent(message, ctx.now);
        self.route(ctx, message, Some(key), None, finish);
        routed(self, ctx, ());
    }

    fn route_publish(&mut self, ctx: &mut Ctx, message: u64) {
        ctx.oracle.matched(message, ctx.messages[message as usize]);
        self.route_acknowledged(ctx, message, None);
    }

    /// `skipped` is a group that has reported no subscriber.
    pub fn route_acknowledged(&mut self, ctx: &mut Ctx, message: u64, skipped: Option<GroupId>) {
        self.route(ctx, message, None, skipped, move |this, _, ()| {
            this.incarnation()
                .sessions
                .acks
                .push_back(Ack::Publish(message));
        });
    }

    /// Sends a message to all its destinations. `then` runs once all of them have enqueued it.
    fn route(
        &mut self,
        ctx: &mut Ctx,
        message: u64,
        outbox_key: Option<OutboxKey>,
        skipped: Option<GroupId>,
        then: impl Then<()>,
    ) {
        self.deliver_here(ctx, message, outbox_key);
        let owner = self.owner_group(ctx.messages[message as usize].topic);
        let ((incarnation, meta), pending) = (self.incarnation_and_meta(), ctx.next_id());
        let mut to = meta
            .routes()
            .destinations(TOPICS[ctx.messages[message as usize].topic]);
        to.nodes.retain(|node| node.node != incarnation.me.node);
        to.groups.retain(|(group, _)| Some(*group) != owner);
        to.groups.extend(
            owner
                .filter(|_| skipped.is_none())
                .map(|group| (group, true)),
        );
        ctx.note(|| {
            format!(
                "{}: message {message} goes to {:?}",
                incarnation.me, to.nodes
            )
        });
        let left = to.nodes.len() + to.groups.len() + 1;
        incarnation
            .sessions
            .placings
            .insert(pending, (left, Box::new(then)));
        for node in to.nodes {
            let forward = Forward {
                payload: payload(message),
                outbox_key,
                all: true,
                ..Forward::default()
            };
            self.forward(ctx, node, forward, pending);
        }
        for (group, _) in to.groups {
            self.enqueue(ctx, group, message, outbox_key, pending);
        }
        self.one_enqueued(ctx, pending);
    }

    pub fn one_enqueued(&mut self, ctx: &mut Ctx, pending: u64) {
        let placings = &mut self.incarnation().sessions.placings;
        match placings
            .remove(&pending)
            .expect("each destination reports once")
        {
            (1, then) => then(self, ctx, ()),
            (left, then) => drop(placings.insert(pending, (left - 1, then))),
        }
    }

    pub fn deliver_here(&mut self, ctx: &mut Ctx, message: u64, outbox_key: Option<OutboxKey>) {
        if outbox_key.is_some_and(|key| !self.outbox_keys.insert(&key)) {
            return;
        }
        let msg = ctx.messages[message as usize];
        let Some(sessions) = self.sessions() else {
            return;
        };
        let wants = |connected: &super::sessions::Connected| {
            let mut filters = connected.filters.keys();
            filters.any(|filter| matches(*filter, msg.topic))
        };
        let all = sessions.connected.iter();
        let targets = all.filter(|(_, connected)| wants(connected));
        for (conn, _) in targets {
            ctx.oracle.delivered(*conn, message, msg);
        }
    }
}

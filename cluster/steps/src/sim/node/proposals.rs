//! Interprets the steps of the proposers, and reports each command and each reply to the oracle.

use bytes::Bytes;
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_types::id::GroupId;
use flotte_proto::envelope::Body;
use flotte_proto::session_command::Command;
use flotte_proto::{ProposeRequest, meta_command};

use super::incarnation::Incarnation;
use super::process::{Callback, Process, Then};
use crate::proposer::{CALL_TIMEOUT, Core, Outcome, Reply, Target, Waiting};
use crate::sim::world::ctx::Ctx;

pub struct Proposer {
    /// A ticket is the number that the oracle gave the command, and the callback.
    pub core: Core<(u64, Callback<Reply>)>,
    target: Target,
}

impl Process {
    /// `then` gets the index, once this node has applied it.
    pub fn propose_meta(
        &mut self,
        ctx: &mut Ctx,
        command: meta_command::Command,
        then: impl Then<u64>,
    ) {
        let then = self.scoped(then);
        self.propose(
            ctx,
            GroupId::META,
            BatchStream::Usual,
            command.into_bytes(),
            |this, _, (index, _)| {
                this.when_applied(GroupId::META, index, then);
            },
        );
    }

    /// Like [`Process::propose_meta`], with the reply.
    pub fn ask_meta<R: prost::Message + Default + 'static>(
        &mut self,
        ctx: &mut Ctx,
        command: meta_command::Command,
        then: impl Then<(u64, R)>,
    ) {
        let then = self.scoped(then);
        let (stream, command) = (BatchStream::Usual, command.into_bytes());
        self.propose(
            ctx,
            GroupId::META,
            stream,
            command,
            |this, _, (index, reply)| {
                let reply = R::decode(reply).expect("a replica encoded it");
                this.when_applied(GroupId::META, index, move |this, ctx, _| {
                    then(this, ctx, (index, reply))
                });
            },
        );
    }

    /// `then` gets the reply. Returns the number that the oracle gave the command.
    pub fn propose_session<R: prost::Message + Default>(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        command: Command,
        then: impl Then<R>,
    ) -> u64 {
        let stream = BatchStream::of_command(&command);
        let is_open = matches!(command, Command::Open(_));
        self.propose(
            ctx,
            group,
            stream,
            command.into_bytes(),
            move |this, ctx, (index, reply): Reply| {
                if is_open {
                    this.note_open(group, index, reply.clone());
                }
                then(this, ctx, R::decode(reply).expect("a replica encoded it"));
            },
        )
    }

    pub fn propose(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        stream: BatchStream,
        command: Bytes,
        then: impl Then<Reply>,
    ) -> u64 {
        let Incarnation { me, proposers, .. } = self.incarnation();
        let proposer = proposers
            .entry((group, stream))
            .or_insert_with(|| Proposer {
                // With 1, every batch is large. With 3, small batches wait.
                core: Core::new(*me, stream).with_large_from(if group.0.is_multiple_of(2) {
                    1
                } else {
                    3
                }),
                target: Target::default(),
            });
        let ordinal = ctx.oracle.pushed((group, stream, *me), command.clone());
        let ticket = (ordinal, Box::new(then) as Callback<Reply>);
        proposer.core.push(Waiting::new(command, ticket));
        ordinal
    }

    pub fn send_batches(&mut self, ctx: &mut Ctx) {
        let Some(incarnation) = &mut self.incarnation else {
            return;
        };
        let mut batches = Vec::new();
        for (key, proposer) in &mut incarnation.proposers {
            while let Some(batch) = proposer.core.poll_send() {
                batches.push((*key, batch));
            }
        }
        for (key @ (group, stream), batch) in batches {
            let (leader, sequence) = (self.leader(ctx, group), batch.sequence);
            let (incarnation, meta) = self.incarnation_and_meta();
            let target = &incarnation.proposers[&key].target;
            let to = leader
                .or_else(|| target.guess(incarnation.me.node, group, meta, ctx.rng.next() as u32));
            let to = to.expect("each group has several replicas");
            let request = Body::ProposeRequest(ProposeRequest {
                first: false,
                group: group.0,
                batch: Some(batch),
            });
            let then = self
                .scoped(move |this, ctx, body| this.proposed(ctx, group, stream, sequence, body));
            let call = self.call(ctx, to, request, CALL_TIMEOUT, then);
            self.proposals.insert(call, (group, to));
        }
    }

    /// Ends the calls to a previous leader.
    pub fn abandon_proposals(&mut self, ctx: &mut Ctx, group: GroupId) {
        for (call, (of, to)) in self.proposals.clone() {
            if of == group && Target::is_replaced(to, self.leader(ctx, group)) {
                self.end_call(ctx, call, None);
            }
        }
    }

    fn proposed(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        stream: BatchStream,
        sequence: u64,
        body: Option<Body>,
    ) {
        let (me, proposer) = (self.incarnation().me, self.proposer(group, stream));
        let reply = proposer.target.handle_response(match body {
            Some(Body::ProposeResponse(response)) => Some(response),
            _ => None,
        });
        match proposer.core.handle_answer(sequence, reply) {
            Outcome::Nothing => {}
            Outcome::Pause(delay) => self.later(ctx, delay, move |this, _| {
                this.proposer(group, stream).core.handle_retry();
            }),
            Outcome::Stale => self.end_incarnation(ctx, "its proposals are stale"),
            Outcome::Refused(_) if ctx.oracle.is_removed(me.node) => {
                self.end_incarnation(ctx, "it is removed");
            }
            Outcome::Refused(why) => ctx.oracle.fail("refused", format!("{me}: {why}")),
            Outcome::Applied(replies) => {
                for ((ordinal, then), (index, reply)) in replies {
                    ctx.oracle
                        .resolved((group, stream, me), ordinal, index, &reply);
                    then(self, ctx, (index, reply));
                }
            }
        }
    }

    fn proposer(&mut self, group: GroupId, stream: BatchStream) -> &mut Proposer {
        self.incarnation()
            .proposers
            .get_mut(&(group, stream))
            .expect("the proposer has sent a batch")
    }
}

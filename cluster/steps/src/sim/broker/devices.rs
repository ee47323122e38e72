//! The stand-in's device topics. In some seeds the topics below `t` belong to owners, from the start or later, so their session groups retain them.

use flotte_cluster_state::group::device_version;
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::change_device_topics::Step;
use flotte_proto::meta_command::Command as Meta;
use flotte_proto::session_command::Command;
use flotte_proto::{
    ChangeDeviceTopics, DeviceRetain, RefusedReply, Retain, RetainReply, retain_reply,
};
use prost::Message;

use crate::devices::Page;
use crate::sim::node::incarnation::Waiter;
use crate::sim::node::process::{Process, ms};
use crate::sim::world::ctx::Ctx;
use crate::sim::world::topics::{self, PATTERN, TOPICS, index_of_topic, message_of};

impl Process {
    /// The group of a topic's owner, if this node knows a pattern for it.
    pub fn owner_group(&self, topic: usize) -> Option<GroupId> {
        let declared = self.meta().device_patterns().declared();
        declared.group_of(TOPICS[topic].as_bytes())
    }

    /// The meta leader adds the pattern when it is due, and finishes an addition that another node has left.
    pub fn add_pattern(&mut self, ctx: &mut Ctx) {
        let truth = &ctx.oracle.meta;
        if !truth.device_patterns().declared().is_empty() && !truth.retained().is_empty() {
            ctx.oracle
                .fail("P6", "a pattern hides a retained message".to_owned());
        }
        let is_due = ctx.adds_pattern_at.is_some_and(|at| ctx.now >= at);
        let Some(me) = self.me().filter(|_| is_due) else {
            return;
        };
        let (meta, patterns) = (self.meta(), self.meta().device_patterns());
        let is_possible =
            meta.feature_level() >= FeatureLevel::DEVICE_TOPICS && meta.retained().is_empty();
        let (is_declared, index) = (!patterns.declared().is_empty(), meta.index());
        if !is_possible
            || !patterns.active().is_empty()
            || self.leader(ctx, GroupId::META) != Some(me.node)
            || std::mem::replace(&mut self.incarnation().sessions.adds_pattern, true)
        {
            return;
        }
        match is_declared {
            true => self.after_barrier(ctx, Step::Activate, index),
            false => self.take_step(ctx, Step::Propose, 0),
        }
    }

    fn after_barrier(&mut self, ctx: &mut Ctx, step: Step, index: u64) {
        let then = self.scoped(move |this, ctx, ()| {
            let would_hide = step == Step::Declare && !this.meta().retained().is_empty();
            this.take_step(ctx, if would_hide { Step::Withdraw } else { step }, index);
        });
        self.step_barrier(ctx, |barrier, meta| {
            barrier.handle_meta(meta);
            barrier.handle_wait(index, Waiter::Task(then));
        });
    }

    fn take_step(&mut self, ctx: &mut Ctx, step: Step, proposed_index: u64) {
        let command = Meta::ChangeDeviceTopics(ChangeDeviceTopics {
            step: step.into(),
            pattern: PATTERN.into(),
            proposed_index,
            topics: Vec::new(),
        });
        self.ask_meta(
            ctx,
            command,
            move |this, ctx, (index, reply): (u64, RefusedReply)| match (
                step,
                reply.reason.is_empty(),
            ) {
                (Step::Propose, true) => this.after_barrier(ctx, Step::Declare, index),
                (Step::Declare, true) => {
                    ctx.oracle.counts.patterns += 1;
                    this.after_barrier(ctx, Step::Activate, index);
                }
                _ => this.incarnation().sessions.adds_pattern = false,
            },
        );
    }

    /// Commits a retained message in the group of its owner, and then routes it.
    pub fn retain_in_group(&mut self, ctx: &mut Ctx, group: GroupId, message: u64, retain: Retain) {
        // A later subscriber may get the message only by its replay.
        ctx.oracle.matched(message, ctx.messages[message as usize]);
        ctx.oracle.counts.device_retains += 1;
        let command = Command::DeviceRetain(DeviceRetain {
            retain: Some(retain),
            ..DeviceRetain::default()
        });
        let stream = BatchStream::of_command(&command);
        self.propose(
            ctx,
            group,
            stream,
            command.into_bytes(),
            move |this, ctx, (index, reply)| {
                let result = RetainReply::decode(reply)
                    .expect("a replica encoded it")
                    .result();
                let skipped = (result == retain_reply::Result::Unmatched).then_some(group);
                ctx.oracle.retained(message, device_version(index));
                this.route_acknowledged(ctx, message, skipped);
                this.end_retaining(ctx, message);
            },
        );
    }

    /// Replays the device topics of a filter. The committed state stands for a replica that has applied the ReadIndex.
    pub fn replay_devices(&mut self, ctx: &mut Ctx, conn: usize, filter: usize) {
        let declared = self.meta().device_patterns().declared();
        let groups = declared.groups_in(&topics::filter(filter)).into_iter();
        let bounds = Vec::from_iter(groups.map(|group| (group, ctx.oracle.groups[&group].index())));
        if !bounds.is_empty() {
            self.replay_page(ctx, conn, filter, bounds, None);
        }
    }

    /// Reads one message at a time, so that publishes and faults come between the pages.
    fn replay_page(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        filter: usize,
        bounds: Vec<(GroupId, u64)>,
        after: Option<String>,
    ) {
        let read = |(group, _): &(GroupId, u64)| {
            let set = ctx.oracle.groups[group].retained();
            let page = Page::read(*group, set, &topics::filter(filter), after.as_deref(), 1, 0);
            Page::decode(*group, page.encode())
        };
        let page = Page::merge(bounds.iter().map(read).collect(), 1);
        let bound = |group| {
            bounds
                .iter()
                .find(|(one, _)| *one == group)
                .map(|(_, index)| device_version(*index))
        };
        let found = page
            .found
            .iter()
            .filter(|one| Some(one.retained.index()) <= bound(one.group));
        let items = found.filter_map(|one| {
            let (topic, version) = (index_of_topic(one.retained.topic())?, one.retained.index());
            Some((topic, message_of(one.retained.payload())?, version))
        });
        ctx.oracle.replayed_items(conn, &Vec::from_iter(items));
        if page.next.is_some() {
            return self.later(ctx, ms(20), move |this, ctx| {
                this.replay_page(ctx, conn, filter, bounds, page.next)
            });
        }
        let of_topic = |topic| Some((topic, bound(self.owner_group(topic)?)?));
        ctx.oracle
            .replayed_up_to(conn, filter, (0..TOPICS.len()).filter_map(of_topic));
    }
}

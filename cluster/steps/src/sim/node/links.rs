//! Models the streams of the links, which break and reconnect, and interprets the steps at both ends.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};

use flotte_cluster_types::id::NodeRef;
use flotte_proto::{Forward, LinkFrame, LinkReply};

use super::incarnation::Incarnation;
use super::process::{Asker, Process, ms};
use crate::link::{Caller, Inbox, LIMITS, LinkTable, Sender};
use crate::sim::world::ctx::{Ctx, id_of};
use crate::sim::world::message::Message;
use crate::sim::world::net::Stream;
use crate::sim::world::topics::message_of;

/// The links of one incarnation.
pub struct Links {
    outgoing: LinkTable<RefCell<Link>>,
    inbox: Inbox,
    /// The accepted connections, by number.
    callers: BTreeMap<u64, Caller>,
    /// The frames that wait for the lease.
    pub held: VecDeque<(u64, LinkFrame)>,
}

struct Link {
    to: NodeRef,
    /// A waiter is the number of a placing.
    sender: Sender<u64>,
    /// The number of the current connection, or 0.
    connection: u64,
    /// The first reply of that connection has arrived.
    is_open: bool,
}

impl Links {
    pub fn new() -> Links {
        Links {
            outgoing: LinkTable::default(),
            inbox: Inbox::default(),
            callers: BTreeMap::new(),
            held: VecDeque::new(),
        }
    }
}

impl Process {
    pub fn forward(&mut self, ctx: &mut Ctx, to: NodeRef, forward: Forward, placing: u64) {
        let ((incarnation, meta), mut is_new) = (self.incarnation_and_meta(), false);
        let older = incarnation.links.outgoing.open(to, meta, || {
            is_new = true;
            RefCell::new(Link {
                to,
                sender: Sender::new(LIMITS),
                connection: 0,
                is_open: false,
            })
        });
        match incarnation.links.outgoing.get(to) {
            Some(link) => {
                ctx.oracle.linked(
                    incarnation.me,
                    to,
                    message_of(&forward.payload).unwrap_or(0),
                );
                link.borrow_mut().sender.push(forward, Some(placing));
            }
            None => self.one_enqueued(ctx, placing),
        }
        self.end_all(ctx, older);
        if is_new {
            self.connect_link(ctx, to);
        }
    }

    pub fn end_links(&mut self, ctx: &mut Ctx) {
        let (incarnation, meta) = self.incarnation_and_meta();
        incarnation.links.inbox.handle_meta(meta);
        let gone = incarnation.links.outgoing.handle_meta(meta);
        self.end_all(ctx, gone);
    }

    fn end_all(&mut self, ctx: &mut Ctx, links: impl IntoIterator<Item = RefCell<Link>>) {
        for link in links {
            for (placing, _) in link.into_inner().sender.end() {
                self.one_enqueued(ctx, placing);
            }
        }
    }

    fn link(&self, is_target: impl Fn(&Link) -> bool) -> Option<RefMut<'_, Link>> {
        let links = self.incarnation.as_ref()?.links.outgoing.iter();
        links.map(RefCell::borrow_mut).find(|link| is_target(link))
    }

    fn connect_link(&mut self, ctx: &mut Ctx, to: NodeRef) {
        let (me, number) = (self.incarnation().me, ctx.next_id());
        let Some(mut link) = self.link(|link| link.to == to && link.connection == 0) else {
            return;
        };
        link.connection = number;
        drop(link);
        let first = LinkFrame {
            to_incarnation: to.incarnation,
            ..LinkFrame::default()
        };
        ctx.send(
            self.idx,
            ctx.node_of(to.node),
            Stream::Link,
            Message::Connect(number, me, first),
        );
        self.later(ctx, ms(1_000), move |this, ctx| {
            this.disconnect(ctx, |link| link.connection == number && !link.is_open);
        });
    }

    fn disconnect(&mut self, ctx: &mut Ctx, is_target: impl Fn(&Link) -> bool) {
        let to = self.link(is_target).map(|mut link| {
            link.sender.handle_disconnected();
            (link.connection, link.is_open) = (0, false);
            link.to
        });
        if let Some(to) = to {
            self.later(ctx, ms(50), move |this, ctx| this.connect_link(ctx, to));
        }
    }

    pub fn link_broken(&mut self, ctx: &mut Ctx, node: usize) {
        self.disconnect(ctx, |link| link.to.node == id_of(node));
    }

    pub fn link_replied(&mut self, ctx: &mut Ctx, number: u64, reply: Option<LinkReply>) {
        let is_target = |link: &Link| link.connection == number;
        let Some(reply) = reply else {
            return self.disconnect(ctx, is_target);
        };
        let affected =
            self.link(is_target).map(
                |mut link| match std::mem::replace(&mut link.is_open, true) {
                    true => link.sender.handle_reply(&reply),
                    false => link.sender.handle_first_reply(&reply),
                },
            );
        for (placing, _) in affected.unwrap_or_default().0 {
            self.one_enqueued(ctx, placing);
        }
    }

    pub fn accept_link(&mut self, ctx: &mut Ctx, number: u64, sender: NodeRef, first: &LinkFrame) {
        let reply = self.me().and_then(|me| {
            let (Incarnation { links, .. }, meta) = self.incarnation_and_meta();
            let (caller, reply) = links.inbox.handle_connect(me, sender, first, meta).ok()?;
            links.callers.insert(number, caller);
            Some(reply)
        });
        self.reply_on_link(ctx, (ctx.node_of(sender.node), number), reply);
    }

    pub fn take_frame(&mut self, ctx: &mut Ctx, (from, number): Asker, frame: LinkFrame) {
        // A connection ends with the incarnation that accepted it.
        let links = self
            .incarnation
            .as_mut()
            .map(|incarnation| &mut incarnation.links);
        match links.filter(|links| links.callers.contains_key(&number)) {
            Some(links) => links.held.push_back((number, frame)),
            None => self.reply_on_link(ctx, (from, number), None),
        }
    }

    fn reply_on_link(&self, ctx: &mut Ctx, (to, number): Asker, reply: Option<LinkReply>) {
        ctx.send(
            self.idx,
            to,
            Stream::Link,
            Message::LinkReply(number, reply),
        );
    }

    pub fn pump_links(&mut self, ctx: &mut Ctx) {
        let (Some(me), idx) = (self.me(), self.idx) else {
            return;
        };
        while self.has_lease(ctx)
            && let Some((number, frame)) = self.incarnation().links.held.pop_front()
        {
            let (Links { inbox, callers, .. }, mut arrived) =
                (&mut self.incarnation().links, Vec::new());
            let (from, sender) = (&callers[&number], callers[&number].sender);
            let reply = inbox.handle_frame(from, frame, |forward, _| {
                arrived.push(forward);
                crate::link::Delivered::Enqueued
            });
            let reply =
                reply.and_then(|reply| from.complete(reply, || inbox.receiver.last(sender)));
            for forward in arrived {
                let message = message_of(&forward.payload).unwrap_or(0);
                ctx.oracle.arrived(sender, me, message);
                self.deliver_here(ctx, message, forward.outbox_key);
            }
            self.reply_on_link(ctx, (ctx.node_of(sender.node), number), reply);
        }
        for mut link in self
            .incarnation()
            .links
            .outgoing
            .iter()
            .map(RefCell::borrow_mut)
        {
            while link.is_open
                && let Some(frame) = link.sender.next_frame()
            {
                let frame = Message::Frame(link.connection, frame);
                ctx.send(idx, ctx.node_of(link.to.node), Stream::Link, frame);
            }
        }
    }
}

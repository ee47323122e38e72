//! Applies the Open of a CONNECT: sets the client's new owner, and handles the previous connection, session and will.

use flotte_cluster_types::id::NodeRef;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Limits, Open, OpenReply, StorageLimit};

use super::{Effects, GroupState, end_due, owner};
use crate::fences::FENCED_MS;
use crate::group::EndCause;
use crate::group::clients::{Client, usage_of};
use crate::group::sessions::SessionNo;
use crate::group::users::Usage;

impl GroupState {
    pub(super) fn open(
        &mut self,
        from: NodeRef,
        mut open: Open,
        effects: &mut Effects,
        budget: &mut usize,
    ) -> OpenReply {
        if let Some(refusal) = self.refusal(from, &open) {
            return refusal;
        }
        let is_foreign = self.is_foreign(&open);
        let mut client = self.new_client(from, &mut open);
        self.resume_sn(&open, is_foreign, &mut client);
        let full = self.reached(open.limits, &open.client, &client);
        if full != StorageLimit::None {
            return OpenReply {
                full: full.into(),
                ..OpenReply::default()
            };
        }
        // A user must not receive the messages queued for another user.
        open.clean |= is_foreign;
        self.last_epoch += 1;
        effects.openers.insert(from);
        let mut reply = OpenReply {
            epoch: self.last_epoch,
            ordered_topics: self.inherit_ordered_topics(&open.client, &client),
            older_ordered_topics: self.ordered_topics.summary(&open.client),
            ..OpenReply::default()
        };
        if let Some(mut old) = self.remove(&open.client) {
            self.await_report(&old);
            let reason = self.takeover_reason(from, &old);
            self.note_disconnected(&open.client, &mut old, reason, effects);
            // A connection of another user is not a reconnect, so it must not cancel a postponed will.
            old.will_after_s.take_if(|_| is_foreign);
            if self.is_over(&old) && old.expiry_s > 0 {
                self.note_loss(&open.client, &old, EndCause::Expired, effects);
            } else if is_foreign {
                let cause = EndCause::TakenBy(client.user.as_deref().map(str::to_owned));
                self.note_loss(&open.client, &old, cause, effects);
            }
            open.clean |= self.is_over(&old);
            self.take_over(from, &open, old, &mut client, &mut reply, effects);
        }
        if open.outbox_first {
            let (client, now) = (&open.client, self.time_ms);
            reply.outbox = self
                .outbox
                .leave_to_opener(client, now, self.sessions.level, budget);
        }
        if let (Some(limits), true, None) = (open.queue, open.expiry_s > 0, client.session) {
            client.session = Some(self.sessions.begin(&open.client, client.epoch, limits));
        }
        if let Some(node) = open.presence_node {
            self.note_connected(&open.client, &mut client, node, effects);
        }
        reply.durable = client.session.is_some();
        self.note_limits(&open.client, &client);
        self.clients.insert(&open.client, client);
        reply
    }

    /// Takes the will and the user out of `open`.
    fn new_client(&self, from: NodeRef, open: &mut Open) -> Client {
        let is_dated = self.sessions.level >= FeatureLevel::PRESENCE;
        Client {
            epoch: self.last_epoch + 1,
            home: Some(from),
            expiry_s: open.expiry_s,
            will: open.will.take().map(Box::new),
            offline_since_ms: None,
            will_after_s: None,
            user: open.user.take().map(Into::into),
            session: None,
            opened_by: from.node,
            unsettled_until_ms: 0,
            sn: None,
            opened_ms: if is_dated { self.time_ms } else { 0 },
            presence_node: None,
        }
    }

    /// Returns the reply if the client cannot be opened now, whatever the limits are.
    fn refusal(&self, from: NodeRef, open: &Open) -> Option<OpenReply> {
        let mut reply = OpenReply::default();
        if !self.gate.is_idle() {
            reply.restoring = true;
        } else if let Some(conflict) = self.conflict(from, open) {
            reply.conflict = conflict.epoch;
            if self.sessions.level >= FeatureLevel::DATED_CONFLICTS && conflict.opened_ms != 0 {
                reply.conflict_age_ms = self.time_ms.saturating_sub(conflict.opened_ms);
            }
        } else if self.is_foreign(open) && self.is_connected(&open.client) {
            reply.taken = true;
        } else if open.returning_only && !self.is_returning(open) {
            reply.full = StorageLimit::Disk.into();
        } else {
            return None;
        }
        Some(reply)
    }

    /// Tells whether the client has a durable session of its own. A clean start counts too, because it frees the queue.
    fn is_returning(&self, open: &Open) -> bool {
        let held = self.clients.get(&open.client);
        held.is_some_and(|held| held.session.is_some()) && !self.is_foreign(open)
    }

    /// Moves the session and the will from a client's old record to its new one, and reports the displaced nodes in the reply.
    fn take_over(
        &mut self,
        from: NodeRef,
        open: &Open,
        mut old: Client,
        client: &mut Client,
        reply: &mut OpenReply,
        effects: &mut Effects,
    ) {
        let is_at_home = old.expiry_s > 0 && old.home == Some(from) && open.queue.is_none();
        let elsewhere = old.owner().is_some_and(|owner| owner.node != from.node);
        if elsewhere {
            old.unsettled_until_ms = self.time_ms + FENCED_MS;
        }
        if self.hands_over(&old) {
            reply.unsettled_at = old.opened_by.0;
        }
        client.unsettled_until_ms = old.unsettled_until_ms;
        reply.overtakes = open.queue.is_some() && old.unsettled_until_ms > self.time_ms;
        self.fire_overdue_will(&open.client, &mut old, effects);
        client.session = self.resume(open, &mut old, effects);
        reply.session_present = !open.clean && is_at_home || client.session.is_some();
        reply.former = old.owner().map(|node| owner(node, old.epoch));
        if !reply.session_present {
            reply.former_home = old.home.map(|node| owner(node, old.epoch));
        }
        if let Some(home) = old.home.filter(|home| home.node != from.node) {
            self.leave_behind(home, &open.client, old.epoch, effects);
        }
        let drops_will = self.displace_will(from, open, old, effects);
        reply.drops_will = open.outbox_first && drops_will;
    }

    /// Tells whether a durable session cannot be resumed. Either it ends with the connection that is taken over, or it has
    /// expired and the leader has not committed its end yet [MQTT-4.1.0-2].
    pub(super) fn is_over(&self, old: &Client) -> bool {
        let has_expired = end_due(old).is_some_and(|due| due <= self.time_ms);
        old.session.is_some() && (old.expiry_s == 0 || has_expired)
    }

    /// Resumes the durable session for this connection, or ends the session.
    fn resume(
        &mut self,
        open: &Open,
        old: &mut Client,
        effects: &mut Effects,
    ) -> Option<SessionNo> {
        let Some(limits) = open.queue.filter(|_| !open.clean) else {
            self.end_session(old, effects);
            return None;
        };
        let session = old.session.take()?;
        let changed = self.sessions.connect(session, limits, self.index);
        effects.unwanted.extend(changed);
        Some(session)
    }

    /// Tells whether the client belongs to another user. This Open must not take over that user's connection.
    fn is_foreign(&self, open: &Open) -> bool {
        let held = self.clients.get(&open.client);
        let owner = held.and_then(|held| held.user.as_deref());
        open.owned && owner.is_some() && owner != open.user.as_deref()
    }

    /// Returns the storage limit that the group would exceed by adding this client, if any.
    pub(super) fn reached(
        &self,
        limits: Option<Limits>,
        id: &[u8],
        client: &Client,
    ) -> StorageLimit {
        let Some(limits) = limits else {
            return StorageLimit::None;
        };
        let had = |held: Option<&Client>| held.map_or(Usage::default(), |held| usage_of(id, held));
        let held = self.clients.get(id);
        let own = held.filter(|held| held.user == client.user);
        let (has, users) = (usage_of(id, client), self.clients.users());
        let of_user = users.of(client.user.as_deref());
        match has.fits(of_user, had(own), limits.user) {
            (false, _) => return StorageLimit::SessionsOfUser,
            (_, false) => return StorageLimit::BytesOfUser,
            _ => {}
        }
        match has.fits(users.all(), had(held), limits.all) {
            (false, _) => StorageLimit::Sessions,
            (_, false) => StorageLimit::Bytes,
            _ => StorageLimit::None,
        }
    }

    fn is_connected(&self, client: &[u8]) -> bool {
        self.clients.get(client).is_some_and(Client::is_connected)
    }

    /// An Open may be committed long after its CONNECT. It must not replace a newer connection at another node, so this returns
    /// that connection. Opens from the same node arrive in CONNECT order.
    fn conflict(&self, from: NodeRef, open: &Open) -> Option<&Client> {
        let held = self.clients.get(&open.client)?;
        let elsewhere = match held.session {
            Some(_) => held.opened_by != from.node,
            None => held.home.is_some_and(|home| home.node != from.node),
        };
        (elsewhere && held.epoch > open.displaces).then_some(held)
    }
}

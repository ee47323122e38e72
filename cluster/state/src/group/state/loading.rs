//! Applies the commands that restore the sessions and shared subscriptions of a backup. A restored client is offline.

use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::restore::Command;
use flotte_proto::{BackupQueued, BackupSession, QueueLimits, Restore, RestoreReply, RestoreStep};

use super::{GroupState, end_due};
use crate::backup::gate::{refused, step_of};
use crate::backup::message;
use crate::group::clients::Client;
use crate::group::sn::SnState;

/// One command removes sessions until they had about this many subscriptions and copies, so that apply stays fast.
const CLEARED_MAX: u64 = 20_000;

impl GroupState {
    /// Tells whether the group holds only a part of a backup. Its sessions must then be left alone.
    pub fn is_loading(&self) -> bool {
        self.gate.is_loading()
    }

    /// Tells whether a restore has begun and has not ended.
    pub fn is_restoring(&self) -> bool {
        !self.gate.is_idle()
    }

    pub(super) fn load(&mut self, from: NodeId, mut restore: Restore) -> RestoreReply {
        // Take the parts first: they must not stay behind a command that is refused.
        let message = match &mut restore.command {
            Some(Command::Queued(queued)) => queued.message.as_mut(),
            Some(Command::Retained(one)) => Some(one),
            _ => None,
        };
        if let Some(one) = message
            && !message::join(one, &mut self.assemblies, from, restore.assembly)
        {
            return refused();
        }
        let was_loading = self.is_loading();
        let is_empty = self.sessions.queue_count() == 0 && self.retained.is_empty();
        if !self.gate.admit(&restore, is_empty) {
            return refused();
        }
        let limits = restore.limits.unwrap_or_default();
        match (step_of(&restore), restore.command) {
            (Some(step), _) => {
                let mut cleared = 0;
                match step {
                    // Restored sessions get the epoch of BEGIN. Members of shared subscriptions name the epoch of SEAL. So
                    // another group's leader does not end a member because a replica here has not loaded its session yet.
                    RestoreStep::Begin => {
                        // Subscribers compare the epochs of presence events. No group has had a connect in each ms since 1970.
                        if self.sessions.level >= FeatureLevel::PRESENCE {
                            self.last_epoch = self.last_epoch.max(self.time_ms);
                        }
                        self.last_epoch += 1;
                        self.gate.set_epoch(self.last_epoch);
                    }
                    RestoreStep::Seal => self.last_epoch += u64::from(was_loading),
                    RestoreStep::Clear => {
                        self.clear_loaded();
                        cleared = self.retained.clear_loaded();
                    }
                    RestoreStep::Look | RestoreStep::Finish => {}
                }
                RestoreReply {
                    epoch: self.last_epoch,
                    retained: self.retained.len() as u64,
                    ..self.gate.reply(self.sessions.queue_count() + cleared)
                }
            }
            (None, Some(Command::Session(session))) => self.load_session(session, limits),
            (None, Some(Command::Share(share))) => {
                let shares = self.sessions.shares_mut().0;
                shares.load(&share, limits, self.index);
                RestoreReply::default()
            }
            (None, Some(Command::Queued(queued))) => self.load_queued(queued),
            (None, Some(Command::Retained(one))) => self
                .retained
                .load(one, self.time_ms)
                .unwrap_or_else(refused),
            (None, _) => refused(),
        }
    }

    /// Removes some sessions, and at last the shared subscriptions. All of them were restored: the group was empty before.
    fn clear_loaded(&mut self) {
        let (sessions, mut work) = (&self.sessions, 0);
        let held = self.clients.iter();
        let held = held.filter_map(|(id, client)| Some((id, sessions.holds(client.session?)?)));
        let some = held.take_while(|(_, holds)| {
            let has_capacity = work < CLEARED_MAX;
            work += 1 + holds.subscriptions + holds.messages;
            has_capacity
        });
        let ids: Vec<Bytes> = some.map(|(id, _)| Bytes::copy_from_slice(id)).collect();
        for id in &ids {
            if let Some(number) = self.remove(id).and_then(|client| client.session) {
                // No route was set for the filters of the session.
                self.sessions.end(number, self.index);
            }
        }
        // The next attempt loads these jobs again.
        self.sessions.drop_unsent_jobs();
        if ids.is_empty() {
            let (shares, counts) = self.sessions.shares_mut();
            shares.clear(counts);
        }
    }

    pub(super) fn load_session(
        &mut self,
        session: BackupSession,
        limits: QueueLimits,
    ) -> RestoreReply {
        let (id, mut reply) = (session.client.clone(), RestoreReply::default());
        if !session.continued {
            let since_ms = session.offline_since_ms.unwrap_or(u64::MAX);
            let mut client = Client {
                epoch: self.last_epoch,
                home: None,
                expiry_s: session.expiry_s,
                will: None,
                offline_since_ms: Some(since_ms.min(self.time_ms)),
                will_after_s: None,
                user: session.user.as_deref().map(Into::into),
                session: None,
                opened_by: NodeId::default(),
                unsettled_until_ms: 0,
                opened_ms: 0,
                presence_node: None,
                sn: (!session.topic_ids.is_empty()).then(|| {
                    let (will, topic_ids) = (None, session.topic_ids.clone());
                    Arc::new(SnState { will, topic_ids })
                }),
            };
            if self.clients.get(&id).is_some_and(|held| !held.is_trace()) {
                // The client has connected to this cluster with a clean start, which ends its former session.
                reply.displaced = 1;
            } else if end_due(&client).is_some_and(|due| due <= self.time_ms) {
                reply.expired = 1;
            } else {
                self.remove(&id);
                client.session = Some(self.sessions.load(&session, self.last_epoch, limits));
                // The timer keeps the id, and a slice would keep the whole log entry in memory.
                self.keep(Bytes::copy_from_slice(&id), client);
            }
        }
        if let Some(number) = self.clients.get(&id).and_then(|client| client.session) {
            for subscription in &session.subscriptions {
                self.sessions
                    .load_subscription(number, subscription, self.index);
            }
        }
        reply
    }

    fn load_queued(&mut self, queued: BackupQueued) -> RestoreReply {
        let clients = &self.clients;
        let session_of = |id: &[u8]| clients.get(id)?.session;
        self.sessions.load_copies(queued, session_of, self.time_ms)
    }
}

//! The broker's requests to the session groups: admit a client, close its connection, or end its session.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_proto::session_command::Command;
use flotte_proto::{Close, KeptLimit, Open, OpenReply, Purge, PurgeReply};
use futures::future::BoxFuture;
use prost::Message;
use tokio::sync::oneshot;

use super::{Cluster, DurableSession};
use crate::level::FeatureLevel;
use crate::port::Refused;
use crate::runtime::{Opening, Returned};

/// The arrival time of a CONNECT, and the highest epoch that this node had seen by then. Higher epochs are newer connections.
#[derive(Debug, Clone, Copy)]
pub struct Arrived {
    displaces: u64,
    at: Instant,
}

/// For this long after its arrival, a CONNECT may still displace a connection that its node had not seen yet.
const CONTEST: Duration = Duration::from_secs(2);

/// A committed CONNECT.
#[derive(Debug)]
pub struct Opened {
    /// Fences everything this connection commits.
    pub epoch: u64,
    /// The client resumes an existing session.
    pub session_present: bool,
    /// The incarnation that owns the connection.
    pub incarnation: u64,
    /// Set if previous connections left wills. Resolves once the wills are routed; the client's publishes must wait until then.
    /// An error means that they were not routed: the client connected elsewhere, or this incarnation ended.
    pub wills: Option<oneshot::Receiver<Result<(), Refused>>>,
    /// This CONNECT dropped a will that waited for the client's return. So the new will must be published if the client is
    /// rejected after all and does not return.
    pub drops_will: bool,
    /// The durable session, if the session group stores one.
    pub kept: Option<DurableSession>,
    /// Publishes of the client's previous connections may still be in flight: see [`flotte_proto::Origin`].
    pub overtakes: bool,
}

impl Cluster {
    /// Records the arrival of a client's CONNECT.
    pub fn arrived(&self, client: &[u8]) -> Arrived {
        let life = self.node.life();
        let seen = life.and_then(|life| self.node.last_epoch(life.group_of(client)));
        Arrived {
            displaces: seen.unwrap_or(0),
            at: Instant::now(),
        }
    }

    /// Commits a CONNECT and waits up to 500 ms for the client's previous connection to close. Once `wanted` returns false, no
    /// new proposal displaces a connection on another node. An earlier proposal may still be committed.
    pub async fn open(
        &self,
        open: Open,
        arrived: Arrived,
        wanted: impl Fn() -> bool,
    ) -> Result<Opened, Refused> {
        let life = self.life()?;
        let group = life.group_of(&open.client);
        let level = self.feature_level();
        let mut open = Open {
            up_index: life.up_index,
            displaces: if wanted() { arrived.displaces } else { 0 },
            wills_first: level >= FeatureLevel::RETURNED_WILLS,
            ..open
        };
        if level >= FeatureLevel::OWNED_CLIENTS {
            let user = open.user.as_deref();
            open.limits = Some(self.node.limits_of(&life, group, user));
        } else {
            (open.user, open.owned) = (None, false);
            open.will.iter_mut().for_each(|will| will.author = None);
        }
        open.queue.take_if(|_| level < FeatureLevel::KEPT_SESSIONS);
        let opening = Opening::begin(&life, group, &open);
        let (index, reply) = loop {
            let command = Command::Open(open.clone());
            let (index, reply) = life.propose_session(group, command).await?;
            let reply = OpenReply::decode(reply).map_err(|_| Refused::NotServing)?;
            if reply.taken {
                return Err(Refused::Taken);
            }
            if reply.full() != KeptLimit::None {
                return Err(Refused::Full(reply.full()));
            }
            if reply.conflict == 0 {
                break (index, reply);
            }
            if !wanted() || arrived.at.elapsed() >= CONTEST {
                return Err(Refused::Overtaken);
            }
            open.displaces = reply.conflict;
        };
        drop(opening);
        // Kick even if this CONNECT is no longer wanted: the committed Open has already displaced the previous connection.
        let former = life.kicks.former(group, &open.client, &reply).await;
        let kept = match reply.kept {
            true => {
                let (here, who) = ((&self.node, &life), (&open.client, reply.epoch));
                let reach = open.queue.map_or(0, |limits| limits.reach);
                let kept = DurableSession::open(here, (group, index), who, reach).await;
                // Close on failure. Otherwise the rejected client would count as connected, and its session would never expire.
                Some(kept.inspect_err(|_| drop(self.close(unopened(&open, &reply))))?)
            }
            false => None,
        };
        let wills = reply.wills.map(|wills| {
            let returned = Returned {
                node: Arc::clone(&self.node),
                life: Arc::clone(&life),
                group,
                client: open.client,
                epoch: reply.epoch,
            };
            returned.publish(wills, former)
        });
        Ok(Opened {
            wills,
            epoch: reply.epoch,
            session_present: reply.session_present,
            incarnation: life.me.incarnation,
            drops_will: reply.drops_will,
            overtakes: reply.overtakes,
            kept,
        })
    }

    /// Commits the end of a connection. Retries until the commit succeeds or this incarnation ends.
    pub fn close(&self, mut close: Close) -> BoxFuture<'static, Result<(), Refused>> {
        if self.feature_level() < FeatureLevel::KEPT_SESSIONS {
            (close.sent_end, close.unsettled) = (None, false);
        }
        let Some(life) = self.node.life() else {
            return Box::pin(async { Err(Refused::NotServing) });
        };
        let group = life.group_of(&close.client);
        // Propose pending acknowledgements first, so that acknowledged messages are not sent again.
        life.settle_now(group);
        let reply = life.propose_session(group, Command::Close(close));
        Box::pin(async move { reply.await.map(|_| ()) })
    }

    /// Ends a session as if it had expired; with `away`, only if its client is offline. Returns whether a session ended.
    pub async fn purge(&self, client: Bytes, away: bool) -> Result<bool, Refused> {
        self.end_session(Purge {
            client,
            away,
            epoch: 0,
        })
        .await
    }

    /// Ends a client's session if the client has been offline since the connection with this epoch.
    pub async fn purge_left(&self, client: Bytes, epoch: u64) -> Result<bool, Refused> {
        self.end_session(Purge {
            client,
            away: true,
            epoch,
        })
        .await
    }

    async fn end_session(&self, purge: Purge) -> Result<bool, Refused> {
        let life = self.life()?;
        let group = life.group_of(&purge.client);
        let reply = life.propose_session(group, Command::Purge(purge));
        let (_, reply) = reply.await?;
        let reply = PurgeReply::decode(reply).map_err(|_| Refused::NotServing)?;
        Ok(reply.found)
    }
}

/// Builds the Close for a committed connection whose session could not be read.
fn unopened(open: &Open, reply: &OpenReply) -> Close {
    Close {
        client: open.client.clone(),
        epoch: reply.epoch,
        discard_will: !reply.drops_will,
        sent_end: Some(0),
        ..Close::default()
    }
}

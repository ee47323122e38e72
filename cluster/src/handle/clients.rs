//! What the broker asks of the session groups: to let a client in, to end its connection or its session, and how much they keep.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_proto::session_command::Command;
use flotte_proto::{Close, KeptLimit, Open, OpenReply, Purge, PurgeReply};
use futures::future::BoxFuture;
use prost::Message;
use tokio::sync::oneshot;

use super::{Cluster, KeptSession, Refused};
use crate::level::FeatureLevel;
use crate::runtime::{Opening, Returned};

/// A CONNECT that arrived, and what this node had seen by then: a connection that another node opened later is newer.
#[derive(Debug, Clone, Copy)]
pub struct Arrived {
    displaces: u64,
    at: Instant,
}

/// So long after it arrived a CONNECT may still displace a connection that is newer than all that its node had seen then.
const CONTEST: Duration = Duration::from_secs(2);

/// A committed CONNECT.
#[derive(Debug)]
pub struct Opened {
    /// Fences everything this connection commits.
    pub epoch: u64,
    /// The session goes on: this node holds it.
    pub session_present: bool,
    /// Which start of the node it belongs to.
    pub incarnation: u64,
    /// Former connections of the client left wills. Resolves once these are on their ways; nothing that the client publishes may be
    /// routed before. An error: they are not, as the client is elsewhere or this start of the node is over.
    pub wills: Option<oneshot::Receiver<Result<(), Refused>>>,
    /// A will that waited for the client's return is dropped, so that the new one has to come if the client is not let in after all and
    /// stays away.
    pub drops_will: bool,
    /// The session, where its group keeps it.
    pub kept: Option<KeptSession>,
    /// What former connections of the client have published may still be on its way: see [`flotte_proto::Origin`].
    pub overtakes: bool,
}

impl Cluster {
    /// The CONNECT of a client arrived just now.
    pub fn arrived(&self, client: &[u8]) -> Arrived {
        let life = self.node.life();
        let seen = life.and_then(|life| self.node.last_epoch(life.group_of(client)));
        Arrived {
            displaces: seen.unwrap_or(0),
            at: Instant::now(),
        }
    }

    /// Commits a CONNECT and has the former connection of the client closed, waiting for that at most 500 ms. Once it is not
    /// `wanted` any more, nothing is proposed that would displace a connection elsewhere; what was proposed before may be
    /// committed nevertheless.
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
        // Whether it is still wanted or not: what it displaced is not the connection of its client any more.
        let former = life.kicks.former(group, &open.client, &reply).await;
        let kept = match reply.kept {
            true => {
                let (here, who) = ((&self.node, &life), (&open.client, reply.epoch));
                let reach = open.queue.map_or(0, |limits| limits.reach);
                let kept = KeptSession::open(here, (group, index), who, reach).await;
                // Else a client that is not let in would count as connected, and its session would never expire.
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

    /// Commits the end of a connection. It is retried until the group has it or this start of the node is no more.
    pub fn close(&self, mut close: Close) -> BoxFuture<'static, Result<(), Refused>> {
        if self.feature_level() < FeatureLevel::KEPT_SESSIONS {
            (close.sent_end, close.unsettled) = (None, false);
        }
        let Some(life) = self.node.life() else {
            return Box::pin(async { Err(Refused::NotServing) });
        };
        let group = life.group_of(&close.client);
        // What the client has acknowledged it is not sent again.
        life.settle_now(group);
        let reply = life.propose_session(group, Command::Close(close));
        Box::pin(async move { reply.await.map(|_| ()) })
    }

    /// Ends the session of a client as if its expiry had passed; with `away` only if it is not connected. False = there was none to end.
    pub async fn purge(&self, client: Bytes, away: bool) -> Result<bool, Refused> {
        self.end_session(Purge {
            client,
            away,
            epoch: 0,
        })
        .await
    }

    /// Ends the session of a client that is away since this connection.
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

/// The end of a connection that was committed, and whose session could not be read.
fn unopened(open: &Open, reply: &OpenReply) -> Close {
    Close {
        client: open.client.clone(),
        epoch: reply.epoch,
        discard_will: !reply.drops_will,
        sent_end: Some(0),
        ..Close::default()
    }
}

//! A kick orders a node to end a client's connection or session. Kicks use the control stream, or lease answers if that stream is
//! cut. A kick is retried until the node answers or is gone.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_proto::{Kick as WireKick, KickRequest, OpenReply, Owner, envelope};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::group::node_ref;
use crate::id::{GroupId, NodeRef};
use crate::meta::MetaMachine;
use crate::net::Network;
use crate::port::{Kick, Local};

/// How long CONNACK waits for the previous connection to close. After that, the epoch fences the previous connection.
const FORMER_WAIT: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_millis(100);
/// After this timeout, the kick is also relayed through lease answers.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of kicks that wait to be relayed.
const RELAYED_MAX: usize = 256;

/// The result of a kick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The node has executed the kick. It has proposed a Close, which reports how the connection ended.
    Ended,
    /// The target node is gone, or the local incarnation has ended.
    Gone,
}

/// The state of the kick for a previous connection.
#[derive(Debug)]
pub enum Former {
    /// The kick finished in time.
    Known(Answer),
    /// The node has not answered yet.
    Silent(JoinHandle<Answer>),
}

impl Former {
    /// Waits for the answer. A node that does not answer within `limit` counts as gone.
    pub async fn answer(self, limit: Duration) -> Answer {
        match self {
            Former::Known(answer) => answer,
            Former::Silent(closed) => match tokio::time::timeout(limit, closed).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) | Err(_) => Answer::Gone,
            },
        }
    }
}

/// Sends and executes kicks for one incarnation. Cheap to clone.
#[derive(Clone)]
pub struct Kicks {
    inner: Arc<Inner>,
}

struct Inner {
    me: NodeRef,
    network: Network,
    meta: Arc<MetaMachine>,
    local: Arc<dyn Local>,
    relay: Mutex<Relayed>,
    /// Wakes all tasks that wait for a relayed kick.
    relayed: Notify,
    /// Opens run on worker threads. Their kicks must outlive them, so kicks run on the cluster's runtime.
    runtime: tokio::runtime::Handle,
    shutdown: CancellationToken,
}

#[derive(Default)]
struct Relayed {
    /// Kicks for nodes that this node cannot reach.
    wanted: Vec<WireKick>,
    /// Relayed kicks that this node has executed. The next renewal reports them.
    done: Vec<WireKick>,
}

impl Kicks {
    pub(super) fn new(
        me: NodeRef,
        network: Network,
        meta: Arc<MetaMachine>,
        local: Arc<dyn Local>,
        shutdown: CancellationToken,
    ) -> Kicks {
        let (relay, relayed) = (Mutex::default(), Notify::new());
        let runtime = tokio::runtime::Handle::current();
        Kicks {
            inner: Arc::new(Inner {
                me,
                network,
                meta,
                local,
                relay,
                relayed,
                runtime,
                shutdown,
            }),
        }
    }

    /// Kicks the connection and session that a committed Open displaced. Waits only for the connection, with a timeout.
    pub async fn former(
        &self,
        group: GroupId,
        client: &Bytes,
        reply: &OpenReply,
    ) -> Option<Former> {
        if let Some(home) = reply.former_home {
            let elsewhere = reply
                .former
                .is_none_or(|former| former.node_id != home.node_id);
            if elsewhere {
                self.spawn(group, client, home, true);
            }
        }
        let former = reply.former?;
        let session = !reply.session_present;
        let mut closed = self.spawn(group, client, former, session);
        Some(match tokio::time::timeout(FORMER_WAIT, &mut closed).await {
            Ok(answer) => Former::Known(answer.unwrap_or(Answer::Gone)),
            Err(_) => Former::Silent(closed),
        })
    }

    /// Ends a session that a home still holds. The task finishes when the session or this incarnation has ended.
    pub fn end_session(
        &self,
        group: GroupId,
        client: &Bytes,
        home: NodeRef,
        epoch: u64,
    ) -> JoinHandle<Answer> {
        let home = Owner {
            node_id: home.node.0,
            incarnation: home.incarnation,
            epoch,
        };
        self.spawn(group, client, home, true)
    }

    fn spawn(
        &self,
        group: GroupId,
        client: &Bytes,
        owner: Owner,
        session: bool,
    ) -> JoinHandle<Answer> {
        let inner = Arc::clone(&self.inner);
        let client = client.clone();
        self.inner.runtime.spawn(async move {
            let shutdown = inner.shutdown.clone();
            let kick = inner.kick(group, client, owner, session);
            let answer = shutdown.run_until_cancelled(kick).await;
            answer.unwrap_or(Answer::Gone)
        })
    }

    /// The runtime for tasks that outlive their connection.
    pub(super) fn runtime(&self) -> &tokio::runtime::Handle {
        &self.inner.runtime
    }

    /// Returns the requested kicks and the executed kicks for the next renewal.
    pub(super) fn for_renewal(&self) -> (Vec<WireKick>, Vec<WireKick>) {
        let mut relay = self.inner.relay.lock();
        (relay.wanted.clone(), std::mem::take(&mut relay.done))
    }

    /// Handles a lease answer. This node must execute `kicks`; `kicked` lists the kicks that were executed.
    pub(super) fn handle_lease(&self, kicks: Vec<WireKick>, kicked: Vec<WireKick>) {
        for kick in kicks {
            let inner = Arc::clone(&self.inner);
            let order = Kick {
                client: kick.client.clone(),
                epoch: kick.epoch,
                session: kick.session,
            };
            let done = move || {
                let mut relay = inner.relay.lock();
                if relay.done.len() < RELAYED_MAX {
                    relay.done.push(kick);
                }
            };
            self.inner.local.kick(order, Box::new(done));
        }
        if !kicked.is_empty() {
            self.inner
                .relay
                .lock()
                .wanted
                .retain(|wanted| !kicked.contains(wanted));
            self.inner.relayed.notify_waiters();
        }
    }
}

impl Inner {
    /// Resolves when the owner has executed the kick or is gone.
    async fn kick(&self, group: GroupId, client: Bytes, owner: Owner, session: bool) -> Answer {
        let node = node_ref(owner);
        if node == self.me {
            let (done, closed) = tokio::sync::oneshot::channel();
            let order = Kick {
                client,
                epoch: owner.epoch,
                session,
            };
            self.local.kick(
                order,
                Box::new(move || {
                    let _ = done.send(());
                }),
            );
            let _ = closed.await;
            return Answer::Ended;
        }
        let kick = WireKick {
            group: group.0,
            client,
            epoch: owner.epoch,
            node_id: owner.node_id,
            incarnation: owner.incarnation,
            session,
        };
        let mut answer = Answer::Gone;
        // An incarnation that the local replica does not know yet is newer, so it does not count as gone.
        while !self.meta.read().is_gone(node) {
            let request = envelope::Body::KickRequest(KickRequest {
                kick: Some(kick.clone()),
            });
            if let Ok(envelope::Body::KickResponse(_)) =
                self.network.call(node.node, request, CALL_TIMEOUT).await
            {
                answer = Answer::Ended;
                break;
            }
            if self.relayed(&kick).await {
                answer = Answer::Ended;
                break;
            }
        }
        self.relay.lock().wanted.retain(|wanted| *wanted != kick);
        answer
    }

    /// Queues a kick for relaying and waits briefly. Returns true if a lease answer confirmed the kick.
    async fn relayed(&self, kick: &WireKick) -> bool {
        let answered = self.relayed.notified();
        let first = {
            let mut relay = self.relay.lock();
            let first = !relay.wanted.contains(kick);
            if first && relay.wanted.len() < RELAYED_MAX {
                relay.wanted.push(kick.clone());
            }
            first
        };
        let _ = tokio::time::timeout(RETRY, answered).await;
        !first && !self.relay.lock().wanted.contains(kick)
    }
}

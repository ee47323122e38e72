//! Commits a CONNECT as an Open and watches the socket meanwhile. If the client leaves, the Open is not retried. If the Open
//! commits anyway, a Close undoes it.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use flotte_cluster::handle::QueueOwner;
use flotte_cluster::handle::{Opened, Refused};
use flotte_cluster::wire::{Open, QueueLimits, StorageLimit};
use flotte_mqtt::reason::ReasonCode;
use metrics::counter;
use tokio::time::Instant;
use tracing::debug;

use super::admit::{Admitted, gets_trial};
use super::arrival::Arrival;
use crate::admission::Refusal;
use crate::connection::{gateway, read_some};
use crate::session::Wake;
use crate::state::PendingConnect;

/// How many bytes after CONNECT are buffered during the handshake. The rest stays in the socket.
pub(super) const REST_BYTES_MAX: usize = 64 << 10;
/// How long the handshake continues after the client closes its sending side, because the client may still read. After this time
/// it has most likely connected elsewhere.
pub(super) const ENDED_MS: u64 = 500;
/// How many times a CONNECT waits for the usual limit, while its group is slow but has its majority.
const WAITS_MAX: u32 = 4;

/// The state of a client that waits for its CONNACK.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientState {
    Here,
    /// The client closed its sending side. It has left, or it only reads.
    Ended,
    /// The client exceeded the buffer budget.
    TooMuch,
    /// The connection is lost, or the wait is over.
    Gone,
}

/// An Open in flight.
type Opening = Pin<Box<dyn Future<Output = Result<Opened, Refused>>>>;

impl Arrival {
    /// Commits the CONNECT. Returns `None` on failure, after sending the reason to a client that still waits.
    pub(in crate::connection) async fn commit(
        &self,
        admitted: &Admitted,
        rest: &mut BytesMut,
        pending: &mut PendingConnect,
    ) -> Option<Opened> {
        let shared = &self.worker.shared;
        // The queue of such a client would be dropped as denied.
        if !admitted.connect.clean_start && self.is_uncovered(admitted) {
            let why = "no rule covers the client, so its session would lose its messages: store its user, or set `acl.default`";
            self.refuse_because(admitted.connect.version, ReasonCode::NotAuthorized, why);
            return None;
        }
        let state = Rc::new(Cell::new(ClientState::Here));
        let mut opening = self.propose(admitted, &state);
        // A drain may have started during authentication. From here on, a drain waits for this Open.
        if let Some(elsewhere) = shared.departures.reason() {
            shared.registry.open_failed(&admitted.client);
            self.refuse(admitted.connect.version, elsewhere);
            return None;
        }
        let answer = self
            .answer(admitted, &mut opening, &state, rest, pending)
            .await;
        if let Some(Ok(opened)) = answer {
            return Some(opened);
        }
        let known = state.replace(ClientState::Gone);
        if answer.is_none() {
            shared.undo_open(admitted.client.as_bytes().clone(), opening);
        }
        shared.registry.open_failed(&admitted.client);
        match known {
            ClientState::Gone => {
                debug!("client disconnected before CONNACK");
                self.note_refused("gone", "the client left before it got an answer");
                counter!("flotte_connects_total", "result" => "gone").increment(1);
            }
            ClientState::TooMuch => {}
            ClientState::Here | ClientState::Ended => {
                let refused = answer.and_then(Result::err);
                self.refuse_open(admitted, refused.unwrap_or(Refused::TimedOut));
            }
        }
        None
    }

    /// Tells whether a client has no rights only because `auth.cluster` was turned on before its user was stored.
    fn is_uncovered(&self, admitted: &Admitted) -> bool {
        let (shared, subject) = (&self.worker.shared, &admitted.subject);
        let acl = &shared.config.acl;
        shared.auth.has_cluster_users()
            && (acl.file.is_none() && acl.default.is_none())
            && (subject.account.is_none() && subject.own_rules.is_none())
    }

    fn refuse_open(&self, admitted: &Admitted, refused: Refused) {
        let version = admitted.connect.version;
        let user = admitted.subject.username.as_deref();
        match refused {
            Refused::Taken => self.refuse_for(version, Refusal::Foreign, user),
            // A node whose own disk is full gives the same reason.
            Refused::Full(StorageLimit::Disk) => {
                self.refuse_because(
                    version,
                    ReasonCode::ServerUnavailable,
                    "the disks of its session group are full",
                );
            }
            Refused::NotServing | Refused::TimedOut | Refused::Overtaken => {
                self.refuse(version, ReasonCode::ServerUnavailable);
            }
            Refused::Full(limit) => self.refuse_for(version, Refusal::Storage(limit), user),
        }
    }

    /// Builds the Open. It is retried until the client leaves or sends a newer CONNECT to this node.
    fn propose(&self, admitted: &Admitted, state: &Rc<Cell<ClientState>>) -> Opening {
        let shared = &self.worker.shared;
        let number = shared.registry.opening(&admitted.client);
        let listener = &self.listener.config;
        let open = Open {
            client: admitted.client.as_bytes().clone(),
            clean: admitted.connect.clean_start,
            expiry_s: admitted.expiry_s,
            will: admitted.will.clone(),
            user: admitted.subject.username.as_deref().map(Into::into),
            owned: shared.config.session.belongs_to_user,
            queue: Some(self.queue_limits(admitted)),
            sn: listener
                .is_sn()
                .then(|| gateway::kept_will(&self.worker.shared, admitted, listener)),
            presence_node: self
                .wants_presence()
                .then(|| shared.cluster().nodes().node_name()),
            ..Open::default()
        };
        let (shared, state) = (shared.clone(), Rc::clone(state));
        let (client, arrived) = (admitted.client.clone(), admitted.arrived);
        Box::pin(async move {
            let survey = shared.cluster().clients().survey(&open, arrived).await;
            // The Opens of one node must enter the log in the order of their CONNECTs.
            let is_passed = survey.has_waited && !shared.registry.is_latest(&client, number);
            if state.get() == ClientState::Gone || is_passed {
                return Err(Refused::Overtaken);
            }
            let is_wanted =
                || state.get() == ClientState::Here && shared.registry.is_latest(&client, number);
            let has_will = open.will.is_some();
            let trial = || !has_will && is_wanted() && gets_trial(&shared, &client);
            shared
                .cluster()
                .clients()
                .open(open, survey, &is_wanted, trial)
                .await
        })
    }

    pub(super) fn wants_presence(&self) -> bool {
        self.worker.shared.config.sys.presence && self.bridging.is_none()
    }

    /// The limits of the client's durable queue during this connection.
    fn queue_limits(&self, admitted: &Admitted) -> QueueLimits {
        let shared = &self.worker.shared;
        let limits = shared.limits.read().clone();
        let owner = QueueOwner::Client {
            id: admitted.client.as_str(),
            user: admitted.subject.username.as_deref(),
        };
        let asked = admitted.connect.properties.receive_maximum();
        let asked: u16 = asked.map_or(u16::MAX, Into::into);
        let (queue, window) = match &self.bridging {
            Some(bridge) => (bridge.queue, asked),
            None => (
                shared.cluster().queues().queue_limits(owner, limits.queue),
                asked.min(limits.outbound.inflight_max),
            ),
        };
        QueueLimits {
            unreceived_max: window.into(),
            ..queue
        }
    }

    /// Waits for the result of the Open and watches the socket. Returns `None` if it gave up waiting.
    async fn answer(
        &self,
        admitted: &Admitted,
        opening: &mut Opening,
        state: &Cell<ClientState>,
        rest: &mut BytesMut,
        pending: &mut PendingConnect,
    ) -> Option<Result<Opened, Refused>> {
        let (shared, mut waits) = (&self.worker.shared, 1);
        let limit = tokio::time::sleep(shared.barrier_max());
        tokio::pin!(limit);
        let mut reads = true;
        loop {
            // Poll the socket before the Open: a client that has already left must not take over another connection.
            tokio::select! {
                biased;
                wake = self.signal.wait() => if wake.has(Wake::TIMER) {
                    return None;
                },
                read = read_some(&self.socket, &self.worker), if reads => match read {
                    Ok(0) => {
                        state.set(ClientState::Ended);
                        reads = false;
                        let soon = Instant::now() + Duration::from_millis(ENDED_MS);
                        let sooner = limit.deadline().min(soon);
                        limit.as_mut().reset(sooner);
                    }
                    Ok(bytes) => {
                        if !self.buffer_read(bytes, rest, pending) {
                            state.set(ClientState::TooMuch);
                            return None;
                        }
                        reads = rest.len() < REST_BYTES_MAX;
                    }
                    Err(_) => {
                        state.set(ClientState::Gone);
                        return None;
                    }
                },
                answer = &mut *opening => return Some(answer),
                () = &mut limit => {
                    // A refused client would only come back and join the end of the same queue.
                    let is_slow = shared.cluster().clients().may_group_commit(admitted.client.as_bytes());
                    if !reads || !is_slow || waits == WAITS_MAX {
                        return None;
                    }
                    waits += 1;
                    limit.as_mut().reset(Instant::now() + shared.barrier_max());
                }
            }
        }
    }
}

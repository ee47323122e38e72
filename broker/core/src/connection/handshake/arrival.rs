//! The state that the steps of a handshake share.

use std::cell::OnceCell;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use flotte_auth::acl::Rights;
use flotte_mqtt::{ByteStr, ClientId};
use flotte_transport::{ForwardedFor, Socket};
use tracing::Span;

use super::admit::Admitted;
use crate::admission::{Refusal, TRIAL_MS};
use crate::connection::guard::ConnectionGuard;
use crate::connection::renewal::Renewal;
use crate::connection::{Bridging, Deadline, Rare, Worker};
use crate::session::Signal;
use crate::state::ListenerInfo;

/// A socket whose handshake is not finished.
pub(in crate::connection) struct Arrival {
    pub(in crate::connection) worker: Rc<Worker>,
    pub(in crate::connection) socket: Arc<Socket>,
    pub(in crate::connection) signal: Arc<Signal>,
    /// `None` if the listener rejected the client: it does not count as a connection.
    pub(in crate::connection) counted: Option<ConnectionGuard>,
    /// Set if the client will be rejected, whatever its CONNECT contains.
    pub(super) refusal: Option<Refusal>,
    /// Set for a bridge of this node.
    pub(super) bridging: Option<Box<Bridging>>,
    pub(in crate::connection) deadline: Deadline,
    /// The socket's peer at first. Behind a proxy it is the client's address by the time CONNECT is read.
    pub(in crate::connection) peer: SocketAddr,
    /// Set if the peer is trusted to send `X-Forwarded-For`.
    pub(super) forwarded: Option<Arc<ForwardedFor>>,
    /// The verified common name in the PROXY header.
    pub(super) proxy_identity: Option<Box<str>>,
    pub(in crate::connection) listener: Arc<ListenerInfo>,
    /// The client's maximum packet size, once CONNECT is read.
    pub(super) packet_bytes_max: usize,
    /// The client id from CONNECT; empty until then.
    pub(super) claimed: ByteStr,
    /// The client id from the login, if CONNECT has none.
    pub(super) of_token: OnceCell<ClientId>,
    /// When the socket was accepted, and later when its CONNECT was read.
    pub(in crate::connection) began: Instant,
}

impl Arrival {
    /// The client id that CONNECT or the login has named so far. It may be empty.
    pub(in crate::connection) fn named(&self) -> &str {
        let of_token = self.of_token.get();
        of_token.map_or(self.claimed.as_str(), ClientId::as_str)
    }

    /// The state of the new connection that most connections do not need.
    pub(super) fn rare_state(&self, admitted: &Admitted) -> Option<Box<Rare>> {
        let renewal = Renewal::new(self, admitted);
        let may_expire = admitted.subject.ends_at_ms.is_some() || renewal.is_some();
        let rights = may_expire.then(|| Rights::new(Arc::clone(&admitted.subject)));
        let mut rare = Rare::new(
            self.listener.config.mountpoint.clone(),
            rights,
            Span::current(),
        );
        if renewal.is_some() {
            rare.get_or_insert_default().renewal = renewal;
        }
        if admitted.is_bridge() {
            rare.get_or_insert_default().is_bridge = true;
        }
        if admitted.is_on_trial {
            rare.get_or_insert_default().trial_ends_ms =
                NonZeroU64::new(self.worker.wheel.now_ms() + TRIAL_MS);
        }
        rare
    }
}

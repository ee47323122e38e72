//! The transport between nodes: one control stream and one link stream for each ordered pair.
//!
//! A *control stream* (caller -> callee) carries the caller's requests and the callee's responses for all groups, multiplexed by
//! call number. One task for each peer keeps it open and reconnects with backoff. A *link stream* is passed directly to the link
//! module. It has its own connection, so a full link never delays consensus. Both streams begin with a handshake in which each
//! side checks the identity of the other.
//!
//! The transport does not interpret requests: a [`Handler`] answers them.

mod backoff;
mod calls;
mod connection;
mod connector;
mod diagnosis;
mod disk_copies;
mod first_message;
mod identity;
mod inbox;
mod last_ips;
mod link;
mod listener;
mod names;
mod network;
mod outbox;
mod pace;
mod peer;
mod pings;
mod service;
mod tls;
mod window;

#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

pub use calls::Answer;
pub use diagnosis::Diagnosis;
pub use disk_copies::{DiskVerdict, JournalEnds};
use flotte_cluster_process::tls::Tls;
use flotte_cluster_types::id::NodeId;
use flotte_proto::envelope::Body;
use flotte_proto::{Envelope, Hello, ProbeRequest, ProbeResponse};
use futures::future::BoxFuture;
pub use identity::{Claims, Identity, PROTOCOL, PeerIdentity, check};
pub use last_ips::{LastIps, address_without_dns};
pub use link::{InboundLink, OutboundLink};
pub use names::{NameError, Names};
pub use network::Network;
use outbox::OutboxLimits;

/// Limits and timeouts of the transport.
#[derive(Clone, Debug)]
pub struct NetConfig {
    /// The resolver for the host names of nodes.
    pub names: Names,
    pub tls: Option<Tls>,
    /// Timeout for name resolution, connect and handshake together.
    pub connect_timeout: Duration,
    /// A caller pings a peer that has been silent for this long. In a large cluster it pings unused peers less often.
    pub keep_alive_interval: Duration,
    /// A connection is closed if a ping is not answered within this time.
    pub keep_alive_timeout: Duration,
    /// Envelopes that may wait on one stream.
    pub queue_envelopes_max: usize,
    /// Bytes that may wait on one stream.
    pub queue_bytes_max: usize,
    /// Size at which a frame is full.
    pub frame_bytes: usize,
    /// Largest single request or answer.
    pub message_bytes_max: usize,
    /// Limit for calls in flight to one peer.
    pub calls_max: usize,
    /// Limit for concurrent consensus requests from one peer.
    pub raft_requests_max: usize,
    /// Limit for concurrent lease renewals from one peer.
    pub renewals_max: usize,
    /// Limit for all other concurrent requests from one peer.
    pub requests_max: usize,
}

impl Default for NetConfig {
    fn default() -> Self {
        Self {
            names: Names::system(),
            tls: None,
            connect_timeout: Duration::from_secs(2),
            keep_alive_interval: Duration::from_secs(1),
            keep_alive_timeout: Duration::from_secs(2),
            queue_envelopes_max: 4_096,
            queue_bytes_max: 16 << 20,
            frame_bytes: 256 << 10,
            message_bytes_max: 64 << 20,
            calls_max: 4_096,
            raft_requests_max: 1_024,
            renewals_max: 64,
            requests_max: 256,
        }
    }
}

impl NetConfig {
    fn outbox_limits(&self) -> OutboxLimits {
        OutboxLimits {
            envelopes_max: self.queue_envelopes_max,
            bytes_max: self.queue_bytes_max,
            frame_bytes: self.frame_bytes,
            envelope_bytes_max: self.message_bytes_max,
        }
    }

    /// The largest frame a peer can send: a nearly full frame plus one message of maximum size.
    fn frame_bytes_max(&self) -> usize {
        self.message_bytes_max + self.frame_bytes + 1_024
    }
}

/// The error text for a request that was added in a later version. All versions must use exactly this text.
const UNKNOWN_REQUEST: &str = "this is no request that the node knows";

/// Maximum number of members. Each member has a control stream to every other member.
pub const MEMBERS_MAX: usize = 256;

/// The suffix of a temporary rejection, which ends once the node has joined. It is not logged as a warning.
pub const NO_MEMBER_YET: &str = "is no member of this cluster yet";

/// Whether a request may wait for others. Whatever its priority, a large request or response waits for room on the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The request and its response are sent at once.
    Now,
    /// The request and its response may wait briefly to share a frame with other messages.
    MayWait,
    /// Like `MayWait`, for replicated payloads. Their bytes without a response are limited.
    Bulk,
}

impl Priority {
    fn envelope(self, call: u64, body: Body) -> Box<Envelope> {
        Box::new(Envelope {
            call,
            body: Some(body),
            may_wait: self != Self::Now,
            is_one_way: false,
        })
    }
}

/// Handles the requests of peers.
pub trait Handler: Send + Sync + 'static {
    /// Answers a request. It is called in the order of arrival on a stream and must not block. The returned futures run
    /// concurrently, so work that depends on the order must be done before this method returns. For a one-way request, only that work runs.
    fn handle(&self, from: &PeerIdentity, request: Body) -> BoxFuture<'static, Body>;

    /// Decides whether to accept a peer whose protocol, id and cluster have been checked. The error is sent to the peer. Called
    /// again for open control streams whenever this node's own claims change.
    fn accept(&self, hello: &Hello) -> Result<(), String>;

    /// Decides whether to accept this incarnation of a peer, whichever side connected. A peer that runs on an older copy of its
    /// disk must be rejected, because it has lost data that it acknowledged.
    fn check_incarnation(&self, _hello: &Hello) -> Result<(), String> {
        Ok(())
    }

    /// The control stream to an incarnation has just been closed or reset. Not called for a timeout.
    fn stream_broke(&self, _id: NodeId, _incarnation: u64) {}

    /// Tells whether a node is a known member of this cluster. The connections of members are never evicted.
    fn is_member(&self, _id: NodeId) -> bool {
        true
    }

    /// Receives the messages of a link. The stream ends when the future completes.
    fn link(&self, from: PeerIdentity, link: InboundLink) -> BoxFuture<'static, ()>;

    /// Answers a node that looks for a cluster. The caller need not be a member.
    fn probe(&self, request: ProbeRequest) -> BoxFuture<'static, ProbeResponse>;
}

/// Why the transport did not start.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    #[error("cannot listen on {bind}: {source}")]
    Bind { bind: SocketAddr, source: io::Error },
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// There is no stream to the peer, or it ended: the request may or may not have been handled.
    #[error("the peer cannot be reached")]
    Unreachable,
    /// No answer in time: the request may or may not have been handled.
    #[error("no answer in time")]
    Timeout,
    /// One side rejected the other side's handshake.
    #[error("refused: {0}")]
    Refused(String),
    /// The peer's version does not know the request.
    #[error("the peer's version does not support this request")]
    Unknown,
    /// The peer could not handle the request.
    #[error("the peer answers: {0}")]
    Remote(String),
}

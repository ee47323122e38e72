//! The reasons why a connection ends, and their names in metrics and in the log.

use flotte_cluster::handle::Refused;
use flotte_mqtt::reason::ReasonCode;
use flotte_transport::{LayerError, Socket};

use crate::notices::Cause;

/// Why a connection ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// DISCONNECT 0x00: the will is discarded.
    Disconnected {
        /// The new session expiry, if the DISCONNECT has one.
        expiry_s: Option<u32>,
    },
    /// DISCONNECT 0x04: the will must be published.
    DisconnectedWithWill {
        /// The new session expiry, if the DISCONNECT has one.
        expiry_s: Option<u32>,
    },
    /// The socket closed or failed.
    Lost,
    /// The client violated the protocol or a limit, or a request timed out. The client receives this reason code.
    Refused(ReasonCode),
    /// A packet could not be decoded. The client receives this reason code, and the log has the details.
    Unreadable(ReasonCode),
    /// Another connection took over the session.
    TakenOver,
    /// The broker disconnects the client with this reason code.
    SentAway(ReasonCode),
    /// The node is draining. The client is told to use another node once the cluster knows of the move.
    Moved,
    /// The node's incarnation has ended, and the cluster already knows.
    Reset,
}

/// An [`End`] in words, for the events of a client.
pub(in crate::connection) struct Explanation {
    pub(in crate::connection) reason: &'static str,
    /// The name of the reason in EMQX.
    pub(in crate::connection) emqx_reason: &'static str,
    pub(in crate::connection) text: String,
}

/// The reason code for a client whose request the cluster rejected.
pub(in crate::connection) fn reason_of(refused: Refused) -> ReasonCode {
    match refused {
        Refused::Overtaken => ReasonCode::SessionTakenOver,
        _ => ReasonCode::UseAnotherServer,
    }
}

/// A rejection can reveal a takeover before the kick arrives. It must not become `SentAway`, which would drop the will.
impl From<Refused> for End {
    fn from(refused: Refused) -> End {
        match refused {
            Refused::Overtaken => End::TakenOver,
            _ => End::SentAway(ReasonCode::UseAnotherServer),
        }
    }
}

impl End {
    /// Tells whether the connection ends because this node cannot serve it. The client should reconnect to any node.
    pub(super) fn is_node_side(&self) -> bool {
        match self {
            End::Moved => true,
            End::SentAway(reason) | End::Refused(reason) => matches!(
                reason,
                ReasonCode::UseAnotherServer | ReasonCode::ImplementationSpecificError
            ),
            _ => false,
        }
    }

    pub(in crate::connection) fn label(&self) -> &'static str {
        match self {
            End::Disconnected { .. } => "client",
            End::DisconnectedWithWill { .. } => "client_with_will",
            End::Lost => "lost",
            End::Refused(ReasonCode::KeepAliveTimeout) => "keep_alive",
            End::Refused(_) if self.is_node_side() => "sent_away",
            End::Refused(_) | End::Unreadable(_) => "protocol",
            End::TakenOver => "taken_over",
            End::SentAway(ReasonCode::MaximumConnectTime) => "login_expired",
            End::SentAway(ReasonCode::Banned) => "banned",
            End::SentAway(_) => "sent_away",
            End::Moved => "moved",
            End::Reset => "reset",
        }
    }

    /// The cause to log, if any.
    pub(super) fn notice(&self) -> Option<Cause> {
        Some(match self {
            End::Refused(ReasonCode::ImplementationSpecificError) => {
                Cause::SentAway("the cluster did not accept a publish in time")
            }
            End::Refused(ReasonCode::UseAnotherServer) => {
                Cause::SentAway("a subscription did not reach all nodes in time")
            }
            End::SentAway(ReasonCode::UseAnotherServer) => {
                Cause::SentAway("this node has had no lease for too long")
            }
            End::Reset => Cause::SentAway("this incarnation of the node has ended"),
            End::SentAway(ReasonCode::AdministrativeAction) => Cause::Closed("by an operator"),
            End::SentAway(ReasonCode::NotAuthorized) => Cause::Closed(
                "the user or certificate is no longer valid, or may not use this client identifier",
            ),
            End::SentAway(ReasonCode::MaximumConnectTime) => Cause::Closed("the login has expired"),
            End::SentAway(reason) | End::Refused(reason) => Cause::Closed(reason.name()),
            End::Moved => Cause::Closed("this node is moving clients to other nodes"),
            End::TakenOver => Cause::Closed("another connection has the same client identifier"),
            // The client left by itself, or the decode error is already logged.
            End::Disconnected { .. }
            | End::DisconnectedWithWill { .. }
            | End::Lost
            | End::Unreadable(_) => return None,
        })
    }

    /// `is_blocked` tells whether the socket was full, and `silence_max_ms` is the keep-alive timeout.
    #[rustfmt::skip]
    pub(super) fn explain(&self, socket: &Socket, is_blocked: bool, silence_max_ms: u64) -> Explanation {
        use ReasonCode as R;
        let of = |reason, emqx_reason, text| Explanation { reason, emqx_reason, text };
        let (reason, emqx_reason, text) = match *self {
            End::Disconnected { .. } => ("client", "normal", "the client sent DISCONNECT"),
            End::DisconnectedWithWill { .. } => ("client_with_will", "normal", "the client sent a DISCONNECT that keeps its will"),
            End::Lost => match socket.failure() {
                Some(LayerError::Tls(why) | LayerError::WebSocket(why)) => {
                    return of("lost", "tcp_closed", format!("the connection broke: {why}"));
                }
                None => ("lost", "tcp_closed", "the connection closed without DISCONNECT"),
            },
            End::TakenOver => {
                ("taken_over", "takenover", "another connection has the same client identifier, or the session was purged")
            }
            End::Moved => ("moved", "use_another_server", "the node sent the client to another node, to drain or to rebalance"),
            End::Reset => ("reset", "internal_error", "the cluster declared the node down, and the node closed all connections"),
            End::Refused(code) | End::SentAway(code) | End::Unreadable(code) => match code {
                R::KeepAliveTimeout if is_blocked => ("keep_alive", "keepalive_timeout", "the client stopped reading"),
                R::KeepAliveTimeout => {
                    let seconds = silence_max_ms as f64 / 1_000.0;
                    let text = format!("the client sent nothing for {seconds} s, one and a half times its keep alive");
                    return of("keep_alive", "keepalive_timeout", text);
                }
                R::AdministrativeAction => ("kicked", "kicked", "an operator closed the connection"),
                R::Banned => ("banned", "banned", "an operator banned the client"),
                R::MaximumConnectTime => ("login_expired", "expired", "the login has expired"),
                R::NotAuthorized if matches!(self, End::Refused(_)) => {
                    ("not_authorized", "not_authorized", "a publish was refused, and `mqtt.acl_refused` is \"disconnect\"")
                }
                R::NotAuthorized => {
                    ("not_authorized", "not_authorized", "the login, the certificate or the client identifier is no longer allowed")
                }
                R::UseAnotherServer => ("sent_away", "use_another_server", "the node did not reach the other nodes in time"),
                R::ImplementationSpecificError => ("sent_away", "internal_error", "the cluster did not accept a publish in time"),
                R::QuotaExceeded => ("quota", "quota_exceeded", "the client did not read its answers or left a message open, or the disk is full"),
                _ => return of("protocol", "protocol_error", format!("the client broke a rule of MQTT or a limit: {}", code.name())),
            },
        };
        of(reason, emqx_reason, text.to_owned())
    }
}

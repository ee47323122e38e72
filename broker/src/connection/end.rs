//! The ways in which a connection ends, and what metrics and log call them.

use flotte_cluster::handle::Refused;
use flotte_mqtt::reason::ReasonCode;

use crate::notices::Cause;

/// Why a connection ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// DISCONNECT 0x00: the will goes with it.
    Disconnected {
        /// A new session expiry, if it named one.
        expiry_s: Option<u32>,
    },
    /// DISCONNECT 0x04: the will is to be published.
    DisconnectedWithWill {
        /// A new session expiry, if it named one.
        expiry_s: Option<u32>,
    },
    /// The socket closed or failed.
    Lost,
    /// The client broke the protocol, or a limit; it is told this.
    Refused(ReasonCode),
    /// It sent what cannot be read; it is told this, and the log has more.
    Unreadable(ReasonCode),
    /// Another connection has its session.
    TakenOver,
    /// This node sends it away; it is told this.
    SentAway(ReasonCode),
    /// The node drains, and the cluster knows that this client goes: it is told to use another node.
    Moved,
    /// This start of the node is over: the cluster knows.
    Reset,
}

/// What a client hears when the cluster refuses something of its connection.
pub(super) fn reason_of(refused: Refused) -> ReasonCode {
    match refused {
        Refused::Overtaken => ReasonCode::SessionTakenOver,
        _ => ReasonCode::UseAnotherServer,
    }
}

/// A refusal may tell of a takeover before the kick does. The client is not sent away then: that would drop its will.
impl From<Refused> for End {
    fn from(refused: Refused) -> End {
        match refused {
            Refused::Overtaken => End::TakenOver,
            _ => End::SentAway(ReasonCode::UseAnotherServer),
        }
    }
}

impl End {
    /// Whether this node could not go on serving the client, which is to return, here or elsewhere.
    pub(super) fn is_for_us(&self) -> bool {
        match self {
            End::Moved => true,
            End::SentAway(reason) | End::Refused(reason) => matches!(
                reason,
                ReasonCode::UseAnotherServer | ReasonCode::ImplementationSpecificError
            ),
            _ => false,
        }
    }

    /// The label of the metric.
    pub(super) fn label(&self) -> &'static str {
        match self {
            End::Disconnected { .. } => "client",
            End::DisconnectedWithWill { .. } => "client_with_will",
            End::Lost => "lost",
            End::Refused(ReasonCode::KeepAliveTimeout) => "keep_alive",
            End::Refused(_) if self.is_for_us() => "sent_away",
            End::Refused(_) | End::Unreadable(_) => "protocol",
            End::TakenOver => "taken_over",
            End::SentAway(_) => "sent_away",
            End::Moved => "moved",
            End::Reset => "reset",
        }
    }

    /// What the log has to say of it.
    pub(super) fn notice(&self) -> Option<Cause> {
        Some(match self {
            End::Refused(ReasonCode::ImplementationSpecificError) => {
                Cause::SentAway("the cluster did not take a publish in time")
            }
            End::Refused(ReasonCode::UseAnotherServer) => {
                Cause::SentAway("not all nodes knew of a subscription in time")
            }
            End::SentAway(ReasonCode::UseAnotherServer) => {
                Cause::SentAway("this node has had no lease to serve for too long")
            }
            End::Reset => Cause::SentAway("this start of the node is over"),
            End::SentAway(ReasonCode::AdministrativeAction) => Cause::Closed("an operator did it"),
            End::SentAway(ReasonCode::NotAuthorized) => Cause::Closed(
                "its user or certificate is there no more, or may not use its client identifier",
            ),
            End::SentAway(reason) | End::Refused(reason) => Cause::Closed(reason.name()),
            End::Moved => Cause::Closed("this node sends its clients away"),
            End::TakenOver => Cause::Closed("another connection has the same client identifier"),
            // Its own wish, or it is gone; what cannot be read has a line already.
            End::Disconnected { .. }
            | End::DisconnectedWithWill { .. }
            | End::Lost
            | End::Unreadable(_) => return None,
        })
    }
}

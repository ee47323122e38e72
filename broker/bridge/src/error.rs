//! Why a connection of a bridge failed.

use flotte_config::SetupError;
use flotte_mqtt::reason::ReasonCode;

/// The failure of one connection. The bridge always tries again.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Setup(#[from] SetupError),
    #[error(transparent)]
    Connection(#[from] flotte_client::Error),
    #[error("unexpected packet")]
    Unexpected,
    #[error("the subscription to {0} was refused: {1}")]
    Subscription(String, ReasonCode),
    #[error("{0} at the CONNECT; check `version`, `bridge_flag` and the login")]
    AtConnect(flotte_client::Error),
    #[error(
        "a message was not acknowledged, although later packets were; if the remote broker limits the rate, set `publish_rate`"
    )]
    Unacknowledged,
    #[error(
        "the remote broker keeps refusing or ignoring messages, so they wait; check its quotas and rules"
    )]
    Stalled,
    #[error("the disk was full, so the remote broker must send its messages again")]
    Skipped,
    #[error("this node has no lease")]
    NoLease,
    /// The error concerns the bridge's session in this cluster.
    #[error("the local session failed: {0}")]
    Local(Box<Error>),
}

impl Error {
    pub fn local(error: impl Into<Error>) -> Error {
        Error::Local(Box::new(error.into()))
    }
}

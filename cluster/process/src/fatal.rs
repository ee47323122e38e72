//! The failures that end a node, and the signal that reports them.

use std::sync::Arc;

use tokio::sync::watch;

/// The beginning of the problem that the status reports after a failed recovery. Released commands look for these words.
pub const RECOVERY_FAILED: &str = "the recovery failed, and this node is unchanged";

/// Why the process has to end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FatalError {
    /// The disk failed, so pending writes may be lost.
    #[error("{0}")]
    Disk(String),
    /// A file is damaged, and the next start makes it again.
    #[error("{0}")]
    Rebuildable(String),
    /// This version cannot interpret stored or committed data, or the state built from that data cannot be trusted.
    #[error("{0}")]
    State(String),
    /// The cluster does not accept this node as a member.
    #[error("the cluster refuses this node: {0}")]
    Refused(String),
}

/// Raised when the node cannot continue and the process must exit. Clones share the signal. Only the first reason is kept.
#[derive(Clone, Debug)]
pub struct FatalSignal {
    reason: Arc<watch::Sender<Option<FatalError>>>,
}

impl FatalSignal {
    /// Creates a signal that is not raised.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        Self {
            reason: Arc::new(watch::Sender::new(None)),
        }
    }

    /// Signals that the process must exit.
    pub fn raise(&self, death: FatalError) {
        self.reason.send_if_modified(|reason| {
            if reason.is_some() {
                return false;
            }
            tracing::error!(reason = %death, "the node cannot continue");
            *reason = Some(death);
            true
        });
    }

    /// Whether, and why, the process has to end.
    pub fn reason(&self) -> Option<FatalError> {
        self.reason.borrow().clone()
    }

    /// Resolves with the reason once raised.
    pub async fn raised(&self) -> FatalError {
        let mut watch = self.reason.subscribe();
        if let Ok(reason) = watch.wait_for(Option::is_some).await
            && let Some(death) = reason.clone()
        {
            return death;
        }
        // Never reached, because `self` keeps the sender alive.
        std::future::pending().await
    }
}

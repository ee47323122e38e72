//! Runs [`Gathering`] for all proposers of an incarnation: one timer releases the commands that their queues hold.

use std::sync::Arc;

use flotte_cluster_process::task::spawn_until;
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_steps::proposer::{Gathering, Patience, Queue, Verdict};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct Gatherer(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Notified when the windows begin.
    begun: Notify,
}

#[derive(Debug)]
struct State {
    gathering: Gathering,
    /// The queue of each held command.
    holding: Vec<Arc<Queue>>,
}

impl Gatherer {
    /// Starts the timer's task. It ends on `shutdown`.
    pub fn start(shutdown: &CancellationToken) -> Self {
        let state = State {
            gathering: Gathering::new(Instant::now().into_std()),
            holding: Vec::new(),
        };
        let gatherer = Self(Arc::new(Shared {
            state: Mutex::new(state),
            begun: Notify::new(),
        }));
        spawn_until(shutdown, gatherer.clone().run());
        gatherer
    }

    /// Follows the number of members. Never returns while the node runs.
    pub async fn follow_members(self, meta: Arc<MetaMachine>) {
        let mut membership = meta.membership();
        loop {
            let is_alone = meta.read().members().len() == 1;
            self.0.state.lock().gathering.is_alone = is_alone;
            if membership.changed().await.is_err() {
                return;
            }
        }
    }

    /// Releases a command now or later. The queue must hold it already, so that no release comes before it.
    pub(super) fn schedule(&self, queue: &Arc<Queue>, patience: Patience, bytes: usize) {
        let (mut state, now) = (self.0.state.lock(), Instant::now().into_std());
        let others = match state.gathering.handle_command(patience, bytes, now) {
            Verdict::Hold => return state.holding.push(Arc::clone(queue)),
            Verdict::SendAll => std::mem::take(&mut state.holding),
            Verdict::Send => Vec::new(),
            Verdict::SendAndBegin => {
                self.0.begun.notify_one();
                Vec::new()
            }
        };
        drop(state);
        others.iter().chain([queue]).for_each(|one| one.release());
    }

    async fn run(self) {
        loop {
            let Some(end) = self.0.state.lock().gathering.end() else {
                self.0.begun.notified().await;
                continue;
            };
            sleep_until(end.into()).await;
            let mut state = self.0.state.lock();
            state.gathering.handle_end(Instant::now().into_std());
            let holding = std::mem::take(&mut state.holding);
            drop(state);
            holding.iter().for_each(|queue| queue.release());
        }
    }
}

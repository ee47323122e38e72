//! Batches ReadIndex requests to the meta group. One round is in flight at a time, for all requests made before it started.

use std::time::Duration;

use flotte_cluster_net::{Network, Priority};
use flotte_cluster_process::task::Tasks;
use flotte_cluster_raft::Group;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::{ReadIndexRequest, envelope, read_index_response};
use tokio::sync::{mpsc, oneshot};

const QUEUE: usize = 4_096;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(20);

type Waiter = oneshot::Sender<u64>;

/// A handle to the ReadIndex task. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Reads {
    asks: mpsc::Sender<Waiter>,
}

impl Reads {
    /// Starts the task, which ends with the incarnation.
    pub fn start(me: NodeId, network: Network, meta: Group, tasks: &Tasks) -> Reads {
        let (asks, waiting) = mpsc::channel(QUEUE);
        tasks.spawn(run(me, network, meta, waiting));
        Reads { asks }
    }

    /// Returns a meta index that the leader confirmed in a quorum round that started after this call.
    pub async fn read_index(&self) -> Result<u64, Refused> {
        let (ask, answer) = oneshot::channel();
        self.asks.send(ask).await.map_err(|_| Refused::NotServing)?;
        answer.await.map_err(|_| Refused::NotServing)
    }
}

async fn run(me: NodeId, network: Network, meta: Group, mut waiting: mpsc::Receiver<Waiter>) {
    while let Some(first) = waiting.recv().await {
        let mut asked = vec![first];
        while let Ok(next) = waiting.try_recv() {
            asked.push(next);
        }
        let index = loop {
            match read_index(me, &network, &meta).await {
                Some(index) => break index,
                None => tokio::time::sleep(RETRY).await,
            }
        };
        for ask in asked {
            let _ = ask.send(index);
        }
    }
}

/// Returns an index that the group's leader confirmed in a quorum round that started after this call, or `None` on failure.
pub async fn read_index(me: NodeId, network: &Network, group: &Group) -> Option<u64> {
    let leader = group.status().leader?;
    if leader == me {
        return group.read_index(Priority::Now).await.ok();
    }
    ask_read_index(network, leader, group.id()).await
}

/// Asks another node for a ReadIndex. Returns `None` unless that node leads the group and has a quorum.
pub async fn ask_read_index(network: &Network, leader: NodeId, group: GroupId) -> Option<u64> {
    let request = envelope::Body::ReadIndexRequest(ReadIndexRequest { group: group.0 });
    match network.call(leader, request, CALL_TIMEOUT).await {
        Ok(envelope::Body::ReadIndexResponse(response)) => match response.result? {
            read_index_response::Result::Index(index) => Some(index),
            read_index_response::Result::NotLeader(_) => None,
        },
        _ => None,
    }
}

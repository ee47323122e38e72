//! Questions whose answer must be newer than the call, and that concurrent callers share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotte_cluster_steps::barrier::{ASK_TIMEOUT, RETRY};
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_proto::AppliedRequest;
use flotte_proto::envelope::Body;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

/// The rounds of one node.
#[derive(Default)]
pub struct AllRounds {
    read_indexes: Mutex<BTreeMap<GroupId, Arc<Rounds<u64>>>>,
    routed: Rounds<()>,
}

impl AllRounds {
    /// The ReadIndex rounds of a group.
    pub fn of(&self, group: GroupId) -> Arc<Rounds<u64>> {
        Arc::clone(self.read_indexes.lock().entry(group).or_default())
    }
}

/// Callers that come during a round share the next one.
#[derive(Default)]
pub struct Rounds<T> {
    begun: AtomicU64,
    /// The last finished round: its number and its result. Held during a round.
    last: tokio::sync::Mutex<Option<(u64, T)>>,
}

impl<T: Copy> Rounds<T> {
    /// Returns the result of a round that began after this call. Runs `round` if no other caller does. Cancel safe.
    pub async fn join(&self, round: impl Future<Output = T>) -> T {
        let earlier = self.begun.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if let Some((number, result)) = *last
            && number > earlier
        {
            return result;
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        last.insert((number, round.await)).1
    }
}

/// Waits until the Up nodes have enqueued all retained messages that they have proposed so far. The barrier cannot do that for
/// device topics: it goes by the meta index, which stands still while only devices publish. The caller limits the wait.
pub async fn routed(node: &Node, incarnation: &Incarnation) {
    let up = || Vec::from_iter(node.meta.read().up_members().map(|(one, _)| one));
    let round = async {
        join_all(
            up().into_iter()
                .map(|one| ask_routed(node, incarnation, one)),
        )
        .await;
    };
    node.devices.rounds.routed.join(round).await;
}

async fn ask_routed(node: &Node, incarnation: &Incarnation, asked: NodeRef) {
    if asked.node == node.id {
        return incarnation.routings.wait().await;
    }
    let limit = ASK_TIMEOUT + incarnation.routings.wait_max;
    while node.meta.read().is_up(asked) {
        let request = Body::AppliedRequest(AppliedRequest {
            index: 0,
            routed: true,
        });
        match node.network.call(asked.node, request, limit).await {
            Ok(Body::AppliedResponse(_)) => return,
            _ => sleep(RETRY).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn callers_that_come_during_a_round_share_the_next_one() {
        let (rounds, (finish, finished)) = (Rounds::default(), oneshot::channel());
        let join = |result| rounds.join(async move { result });
        let mut first = pin!(rounds.join(async { finished.await.unwrap_or(0) }));
        let (mut second, mut third) = (pin!(join(2)), pin!(join(3)));
        assert!(futures::poll!(&mut first).is_pending());
        assert!(futures::poll!(&mut second).is_pending());
        assert!(futures::poll!(&mut third).is_pending());
        finish.send(1).expect("the round waits");
        assert_eq!([first.await, second.await, third.await], [1, 2, 2]);
        assert_eq!(join(4).await, 4);
    }
}

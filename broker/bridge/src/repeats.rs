//! Keeps a repeated message from replacing a newer retained one at the remote broker. That broker may have refused it and taken the
//! newer one, and only the previous holder of the bridge has seen that. So a repeat keeps its retain flag only if this cluster still
//! retains its payload.

use std::task::{Context, Poll, ready};

use flotte_cluster::handle::Cluster;
use flotte_mqtt::packet::Publish;
use flotte_mqtt::topic::TopicFilter;
use futures::future::{BoxFuture, FutureExt};
use tokio::time::timeout;

/// Checks one message of the local session at a time. The later ones must wait.
pub struct Repeats<'a> {
    cluster: &'a Cluster,
    check: Option<BoxFuture<'a, (Publish, bool)>>,
    /// A group did not answer. Further checks could hold up the bridge for as long, each.
    has_timed_out: bool,
}

impl<'a> Repeats<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        Repeats {
            cluster,
            check: None,
            has_timed_out: false,
        }
    }

    pub fn is_busy(&self) -> bool {
        self.check.is_some()
    }

    pub fn must_check(&self, message: &Publish) -> bool {
        message.dup && message.retain && !self.has_timed_out
    }

    /// The flag stays if the group of the topic is silent: the message is more likely the newest.
    pub fn check(&mut self, mut message: Publish) {
        let cluster = self.cluster;
        self.check = Some(Box::pin(async move {
            let answer = timeout(cluster.barrier_max(), is_retained(cluster, &message)).await;
            message.retain = answer != Ok(Some(false));
            (message, answer.is_err())
        }));
    }

    /// Returns the checked message.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Publish> {
        let Some(check) = &mut self.check else {
            return Poll::Pending;
        };
        let (message, has_timed_out) = ready!(check.poll_unpin(cx));
        (self.check, self.has_timed_out) = (None, has_timed_out);
        Poll::Ready(message)
    }
}

async fn is_retained(cluster: &Cluster, message: &Publish) -> Option<bool> {
    let filter = TopicFilter::parse(message.topic.clone()).ok()?;
    cluster.read_index().await.ok()?;
    let mut bounds = cluster.retained_bounds(&filter);
    cluster.fix_bounds(&mut bounds).await;
    let page = cluster.read_retained(&filter, &bounds, None, 1).await;
    let found = page.found.first();
    Some(found.map_or(message.payload.is_empty(), |one| {
        one.retained.payload() == message.payload
    }))
}

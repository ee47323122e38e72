//! Keeps one pump running for each lane that this node leads, or sends for its leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster::handle::Cluster;
use flotte_cluster::tick;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tracing::error;

use crate::outages::Outages;
use crate::plan::{Plan, Surroundings};
use crate::pump::Assignment;
use crate::skips::Skips;
use crate::stand_ins::StandIns;
use crate::stored::settings_of;

/// The threads of the pumps, so that encoding and TLS never delay consensus. They start with the first pump.
struct Threads(Option<Runtime>);

impl Threads {
    fn runtime(&mut self, count: usize) -> Option<&Runtime> {
        if self.0.is_none() {
            let built = Builder::new_multi_thread()
                .worker_threads(count)
                .thread_name("sinks")
                .enable_all()
                .build();
            self.0 = built
                .inspect_err(|error| error!(%error, "cannot start the threads of the sinks"))
                .ok();
        }
        self.0.as_ref()
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs the sinks on this many threads, until the future is dropped. Without sinks, it never wakes.
pub async fn run(
    cluster: Cluster,
    outages: Arc<Outages>,
    stand_ins: Arc<StandIns>,
    skips: Arc<Skips>,
    node: Surroundings,
    thread_count: usize,
) {
    let (mut threads, mut tick) = (Threads(None), tick::interval(tick::SLOW));
    let (mut running, mut pumps) = (
        BTreeMap::<Bytes, Arc<Assignment>>::new(),
        FuturesUnordered::new(),
    );
    loop {
        running
            .values()
            .filter(|one| !one.is_valid())
            .for_each(|one| one.stop.cancel());
        let sinks = cluster.sinks().all();
        skips.keep(&sinks);
        for sink in sinks {
            let vacant = sink.lanes().iter().filter(|id| !running.contains_key(*id));
            let led = Vec::from_iter(
                vacant
                    .flat_map(|id| cluster.sinks().lane(id))
                    .filter(|lane| stand_ins.must_send(lane)),
            );
            for lane in led {
                let Some(runtime) = threads.runtime(thread_count) else {
                    break;
                };
                let sibling = running.values().find(|one| Arc::ptr_eq(&one.sink, &sink));
                let plan = sibling.map_or_else(
                    || Arc::new(settings_of(&sink).and_then(|all| Plan::new(all, node.clone()))),
                    |one| Arc::clone(&one.plan),
                );
                let (id, stop) = (lane.id.clone(), CancellationToken::new());
                let one = Arc::new(Assignment {
                    cluster: cluster.clone(),
                    outages: Arc::clone(&outages),
                    stand_ins: Arc::clone(&stand_ins),
                    skips: Arc::clone(&skips),
                    sink: Arc::clone(&sink),
                    plan,
                    lane,
                    stop,
                });
                running.insert(id.clone(), Arc::clone(&one));
                pumps.push(runtime.spawn(async move { one.run().await }).map(|_| id));
            }
        }
        tokio::select! {
            () = cluster.sinks().changed() => {}
            _ = tick.tick(), if cluster.sinks().exist() => {}
            Some(id) = pumps.next() => if let Some(ended) = running.remove(&id) {
                ended.lane.unwatch();
                outages.end(&id);
                // A pump that fails at once must not keep this thread busy.
                if ended.is_valid() {
                    tick.tick().await;
                }
            }
        }
    }
}

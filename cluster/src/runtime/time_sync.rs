//! Runs [`TimeSync`] for a local replica, answers the time requests of other nodes, and stores the lead of the wall clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_net::{Network, Priority};
use flotte_cluster_process::clock::{boot_instant, wall_ms};
use flotte_cluster_process::fatal::FatalError;
use flotte_cluster_process::task::spawn_until;
use flotte_cluster_process::tick;
use flotte_cluster_raft::Group;
use flotte_cluster_state::state_time::sync::{CALL_TIMEOUT, Event, Order, TimeSync};
use flotte_cluster_state::state_time::{StateTime, without_lead};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::envelope::Body;
use flotte_proto::{TimeRequest, TimeResponse};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::node::Node;

/// How often the lead is measured. If the node ends sooner after its clock was set, the change counts as an outage.
const LEAD_EVERY: Duration = tick::SLOW;

/// Starts a task that obtains the group's state time. The task ends once the replica carries the time, or on `stop`.
pub fn sync_time(node: &Node, group: Group, time: Arc<StateTime>, stop: &CancellationToken) {
    let (me, network, silent_max) = (node.id, node.network.clone(), node.config.node_down_after);
    let lead_ms = stored_lead_ms(node, group.id());
    time.set_lead_ms(lead_ms);
    spawn_until(stop, async move {
        let mut status = group.watch();
        loop {
            let mut sync = TimeSync::new(me, status.borrow_and_update().clone(), silent_max);
            let mut events = FuturesUnordered::from_iter([async { Event::Start }.boxed()]);
            loop {
                let event = tokio::select! {
                    Some(event) = events.next() => event,
                    changed = status.wait_for(|now| sync.is_outdated(now)) => if changed.is_ok() { break } else { return },
                };
                let clock_ms = without_lead(wall_ms(), lead_ms);
                for order in sync.handle(event, clock_ms, boot_instant()) {
                    events.push(match order {
                        Order::CatchUp => catch_up(&group).map(Event::CaughtUp).boxed(),
                        Order::Ask(peer) => ask(&network, peer, group.id()).boxed(),
                        Order::After(delay, event) => sleep(delay).map(|()| event).boxed(),
                        Order::WhenApplied(index, event) => applied(&group, index, event).boxed(),
                        Order::Carry(stamp) => return time.carry(stamp),
                        Order::Jump(stamp, silent) => {
                            log_jump(&group, time.now_ms(), stamp.ms_at(boot_instant()), &silent);
                            return time.carry(stamp);
                        }
                    });
                }
            }
        }
    });
}

/// Answers another node's request for a group's state time. Returns `None` without a local replica.
pub fn time_of(node: &Node, id: GroupId) -> Option<TimeResponse> {
    let applied = node.group(id)?.applied();
    let time = match id {
        GroupId::META => Arc::clone(node.meta.time()),
        _ => Arc::clone(node.machine_of(id)?.time()),
    };
    let clock_ms = without_lead(wall_ms(), stored_lead_ms(node, id));
    Some(time.response(applied, clock_ms, boot_instant()))
}

/// Stores how far the wall clock is ahead of each local replica, whenever that changes.
pub async fn store_clock_leads(node: Arc<Node>) {
    let (mut ticks, mut unstored) = (tick::interval(LEAD_EVERY), BTreeMap::new());
    loop {
        ticks.tick().await;
        let (machines, wall_ms, now) = (node.machines(), wall_ms(), boot_instant());
        let times = machines.iter().map(|one| (one.group(), one.time()));
        for (group, time) in times.chain([(GroupId::META, node.meta.time())]) {
            let Some(lead_ms) = time.measure_lead(wall_ms, now) else {
                continue;
            };
            unstored.insert(group, lead_ms);
            if group == GroupId::META {
                info!(
                    lead_ms,
                    "the lead of the wall clock over state time has changed: expiry ignores it"
                );
            }
        }
        if unstored.is_empty() {
            continue;
        }
        let stored = node.store.clock_leads().and_then(|mut leads| {
            leads.extend(&unstored);
            node.store.set_clock_leads(&leads)
        });
        match stored {
            Ok(()) => unstored.clear(),
            // The next tick retries the write.
            Err(e) if e.is_full() => {}
            Err(e) => return node.die(FatalError::Disk(e.to_string())),
        }
    }
}

fn stored_lead_ms(node: &Node, group: GroupId) -> u64 {
    let leads = node.store.clock_leads().unwrap_or_default();
    leads.get(&group).copied().unwrap_or(0)
}

async fn catch_up(group: &Group) -> bool {
    match group.read_index(Priority::Now).await {
        Ok(index) => group.wait_applied(index).await.is_ok(),
        Err(_) => false,
    }
}

async fn applied(group: &Group, index: u64, event: Event) -> Event {
    match group.wait_applied(index).await {
        Ok(()) => event,
        Err(_) => std::future::pending().await,
    }
}

async fn ask(network: &Network, node: NodeId, group: GroupId) -> Event {
    let request = Body::TimeRequest(TimeRequest { group: group.0 });
    match network.call(node, request, CALL_TIMEOUT).await {
        Ok(Body::TimeResponse(response)) => Event::Answer(node, Some(response)),
        _ => Event::Answer(node, None),
    }
}

fn log_jump(group: &Group, from_ms: u64, clocks_ms: u64, silent: &[NodeId]) {
    let silent: Vec<String> = silent.iter().map(|id| group.name_of(*id)).collect();
    let group = group.id();
    if from_ms == 0 {
        debug!(%group, clocks_ms, "new group: state time starts from the voters' clocks");
    } else if silent.is_empty() && group != GroupId::META {
        // The meta group already logs this at info level for all groups.
        debug!(%group, from_ms, clocks_ms, "all replicas were down");
    } else if silent.is_empty() {
        info!(%group, from_ms, clocks_ms, "all replicas were down: state time continues from the voters' clocks");
    } else {
        warn!(%group, from_ms, clocks_ms, ?silent, "all reachable replicas have restarted: state time continues from their clocks");
    }
}

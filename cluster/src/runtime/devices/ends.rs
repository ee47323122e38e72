//! Finds out when a gone incarnation was last alive. Any one node may have missed that, for example because it has restarted. So
//! the node asks all others, and takes the latest sign of life.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotte_cluster_process::task::spawn_until;
use flotte_cluster_steps::devices as steps;
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_proto::envelope::Body;
use flotte_proto::{AliveRequest, AliveResponse};
use futures::future::join_all;
use parking_lot::Mutex;

use crate::runtime::node::Node;

/// Other nodes may have failed together with the gone one. The wills wait for them at most this long.
const ANSWER_MAX: Duration = Duration::from_millis(300);
/// The most incarnations whose end is remembered. A forgotten one is asked for again.
const ENDS_MAX: usize = 1_024;

/// What a node knows about the ends of incarnations.
#[derive(Default)]
pub struct Ends {
    /// The signs of life that the network does not keep, with their incarnations: renewals, and the last streams of removed nodes.
    signs: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
    /// The last broken stream to each node: its incarnation, and this node's state time at that moment.
    breaks: Mutex<BTreeMap<NodeId, (u64, u64)>>,
    /// The latest of those times.
    last_break_ms: AtomicU64,
    /// The ends in the state time of the meta group. `None` while the question is open.
    dated: Mutex<BTreeMap<NodeRef, Option<u64>>>,
}

impl Ends {
    pub fn note_sign(&self, of: NodeRef, at: Instant) {
        let (mut signs, sign) = (self.signs.lock(), (of.incarnation, at));
        let known = signs.entry(of.node).or_insert(sign);
        *known = sign.max(*known);
    }

    pub fn note_break(&self, of: NodeRef, now_ms: u64) {
        self.breaks.lock().insert(of.node, (of.incarnation, now_ms));
        self.last_break_ms.fetch_max(now_ms, Ordering::Relaxed);
    }

    /// The time of a new retained message. It follows all broken streams, although a late entry can set the state time back.
    pub fn after_breaks(&self, now_ms: u64) -> u64 {
        now_ms.max(self.last_break_ms.load(Ordering::Relaxed) + 1)
    }
}

/// When the connections of a gone incarnation ended, in the state time of the meta group. 0 in a cluster without patterns.
/// Returns `None` until the other nodes have answered.
pub fn ended_ms(node: &Arc<Node>, gone: NodeRef) -> Option<u64> {
    if node.meta.read().device_patterns().declared().is_empty() {
        return Some(0);
    }
    let mut dated = node.devices.ends.dated.lock();
    if let Some(known) = dated.get(&gone) {
        return *known;
    }
    if dated.len() >= ENDS_MAX {
        dated.clear();
    }
    dated.insert(gone, None);
    let asking = Arc::clone(node);
    spawn_until(&node.shutdown, async move {
        let ended_ms = date(&asking, gone).await;
        (asking.devices.ends.dated.lock()).insert(gone, Some(ended_ms));
    });
    None
}

/// Answers the question of [`ended_ms`].
pub fn answer(node: &Node, asked: AliveRequest) -> AliveResponse {
    let id = NodeId(asked.node_id);
    let noted = node.devices.ends.signs.lock().get(&id).copied();
    let noted = noted.filter(|(incarnation, _)| *incarnation == asked.incarnation);
    let signs = [
        noted.map(|(_, at)| at.elapsed()),
        node.network.alive_ago(id, asked.incarnation),
    ];
    let ago = signs.into_iter().flatten().min();
    let ago_ms = ago.map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX));
    let broke = node.devices.ends.breaks.lock().get(&id).copied();
    let broke_ms = broke.and_then(|(of, at_ms)| (of == asked.incarnation).then_some(at_ms));
    AliveResponse { ago_ms, broke_ms }
}

async fn date(node: &Node, gone: NodeRef) -> u64 {
    let asked = AliveRequest {
        node_id: gone.node.0,
        incarnation: gone.incarnation,
    };
    let (now_ms, own) = (node.meta.time().now_ms(), answer(node, asked));
    let mut others = Vec::from_iter(node.meta.read().up_members().map(|(one, _)| one.node));
    others.retain(|id| *id != node.id && *id != gone.node);
    let ask = async |id| match (node.network.call(id, Body::AliveRequest(asked), ANSWER_MAX)).await
    {
        Ok(Body::AliveResponse(response)) => response,
        _ => AliveResponse::default(),
    };
    let mut answers = join_all(others.into_iter().map(ask)).await;
    answers.push(own);
    let (alive_ms, meta) = (steps::alive_ms(now_ms, &answers), node.meta.read());
    let member = meta.members().get(&gone.node);
    member.map_or(alive_ms.unwrap_or(now_ms), |one| {
        steps::ended_ms(one, alive_ms, meta.open_since_ms())
    })
}

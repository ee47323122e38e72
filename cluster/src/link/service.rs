//! The outgoing links of one incarnation. They transport messages and never make routing decisions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_net::{Network, OutboundLink};
use flotte_cluster_process::log_limit::LogLimit;
use flotte_cluster_process::task::spawn;
use flotte_cluster_process::tick;
use flotte_cluster_process::waiters::Waiters;
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_steps::lease::Lease;
use flotte_cluster_steps::link::{
    Affected, Forwarded, LIMITS, LinkLimits, LinkTable, Pushed, Queued, Sender, SizeClass,
};
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_proto::{Forward, LinkFrame, LinkReply};
use futures::FutureExt as _;
use metrics::counter;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, info, info_span};

use super::meter::Meter;
use super::pace::Pace;

/// When a node is gone, its waiters are notified in batches of this size.
const NOTIFIED_AT_ONCE: usize = 256;
/// How often progress is reported to publishers that wait behind other publishers' large messages.
const WAITING: Duration = Duration::from_secs(1);
/// Pause between attempts to connect.
const RETRY: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// In a large cluster, a link closes its connection after a whole period without a frame, which saves its pings.
const IDLE_PERIOD: Duration = Duration::from_secs(20);

/// A waiter for a QoS 1/2 publish that was forwarded to another node.
pub trait ForwardWaiter: Send + Sync {
    /// Called once for each target node. For a share pick it is called again, with [`Forwarded::Lost`], if the node fails before the
    /// member acknowledges the message. Must not block.
    fn forwarded(&self, node: NodeRef, forwarded: Forwarded);
    /// Called instead of [`ForwardWaiter::forwarded`] by the link's own task. It may write to a client while `lease` is held.
    fn forwarded_by_reply(&self, node: NodeRef, forwarded: Forwarded, _lease: &Lease) {
        self.forwarded(node, forwarded);
    }
    /// Called when more of a large message has arrived at the target node. Must not block.
    fn progressed(&self) {}
}

/// All outgoing links of one incarnation.
pub struct Links {
    network: Network,
    meta: Arc<MetaMachine>,
    lease: Arc<Lease>,
    /// Lock it after the meta state.
    peers: RwLock<LinkTable<Arc<Peer>>>,
    /// Worker threads push messages, but the link tasks run on the cluster's runtime.
    runtime: tokio::runtime::Handle,
    shutdown: CancellationToken,
}

/// Waits until a QoS 1/2 message is enqueued.
type Waiter = Arc<dyn ForwardWaiter>;

struct Peer {
    node: NodeRef,
    lease: Arc<Lease>,
    sender: Mutex<Sender<Waiter>>,
    meter: Meter,
    /// Signals that there is something to send.
    work: Notify,
    /// Signals that a full queue has capacity again, or that the link has ended.
    capacity: Waiters,
    ended: CancellationToken,
    /// When progress was last reported to the waiters in the queue for large messages.
    notified: Mutex<Option<Instant>>,
}

impl Links {
    pub fn new(
        network: Network,
        meta: Arc<MetaMachine>,
        lease: Arc<Lease>,
        shutdown: CancellationToken,
    ) -> Self {
        Links {
            network,
            meta,
            lease,
            peers: RwLock::default(),
            runtime: tokio::runtime::Handle::current(),
            shutdown,
        }
    }

    /// Queues a message on the link to one incarnation of a node. Creates the link if needed.
    pub fn push(
        &self,
        to: NodeRef,
        message: Forward,
        waiter: Option<Arc<dyn ForwardWaiter>>,
    ) -> Pushed {
        if let Some(peer) = self.peer(to) {
            let mut sender = peer.sender.lock();
            if !peer.ended.is_cancelled() {
                let pushed = sender.push(message, waiter);
                drop(sender);
                peer.work.notify_one();
                return pushed;
            }
        }
        if let Some(waiter) = waiter {
            waiter.forwarded(to, Forwarded::NodeGone);
        }
        Pushed::Dropped
    }

    /// Waits until a queue of the link has capacity, or the link has ended.
    pub async fn capacity(&self, to: NodeRef, class: SizeClass) {
        let Some(peer) = self.peers.read().get(to).cloned() else {
            return;
        };
        peer.capacity
            .until(|| peer.ended.is_cancelled() || !peer.sender.lock().handle_waiting(class))
            .await;
    }

    /// Handles a membership change: ends the links to gone nodes and notifies their waiters.
    pub fn handle_members(&self) {
        let meta = self.meta.read();
        let gone = self.peers.write().handle_meta(&meta);
        drop(meta);
        gone.iter().for_each(|peer| peer.end());
    }

    /// Ends all links.
    pub fn end(&self) {
        let peers = std::mem::take(&mut *self.peers.write());
        peers.iter().for_each(|peer| peer.end());
    }

    /// The backlog of each link, for metrics.
    pub fn queued(&self) -> Vec<(NodeId, Queued)> {
        let queued = |peer: &Arc<Peer>| (peer.node.node, peer.sender.lock().queued());
        self.peers.read().iter().map(queued).collect()
    }

    fn peer(&self, to: NodeRef) -> Option<Arc<Peer>> {
        let known = self.peers.read().get(to).cloned();
        if known.is_some() || self.shutdown.is_cancelled() {
            return known;
        }
        let meta = self.meta.read();
        let older = self.peers.write().open(to, &meta, || {
            let peer = Peer::new(
                to,
                LIMITS,
                Arc::clone(&self.lease),
                self.shutdown.child_token(),
            );
            let task = run(Arc::clone(&peer), self.network.clone());
            let span = info_span!("link", to = meta.name_of(to.node));
            self.runtime.spawn(task.instrument(span).boxed());
            peer
        });
        drop(meta);
        older.inspect(|older| older.end());
        self.peers.read().get(to).cloned()
    }
}

impl Peer {
    fn new(
        node: NodeRef,
        limits: LinkLimits,
        lease: Arc<Lease>,
        ended: CancellationToken,
    ) -> Arc<Peer> {
        Arc::new(Peer {
            node,
            lease,
            sender: Mutex::new(Sender::new(limits)),
            meter: Meter::new(node.node),
            work: Notify::new(),
            capacity: Waiters::default(),
            ended,
            notified: Mutex::default(),
        })
    }

    fn end(&self) {
        self.ended.cancel();
        let waiters = self.sender.lock().end();
        self.capacity.wake();
        let node = self.node;
        if waiters.len() <= NOTIFIED_AT_ONCE {
            waiters
                .into_iter()
                .for_each(|(waiter, forwarded)| waiter.forwarded(node, forwarded));
            return;
        }
        // Each shared delivery must find another member. Yield in between, so that other tasks on this thread can run.
        spawn(async move {
            for (number, (waiter, forwarded)) in waiters.into_iter().enumerate() {
                waiter.forwarded(node, forwarded);
                if number % NOTIFIED_AT_ONCE == 0 {
                    tokio::task::yield_now().await;
                }
            }
        });
    }

    /// Tells whether nothing waits to be sent, and no reply is due.
    fn is_idle(&self) -> bool {
        let queued = self.sender.lock().queued();
        queued.messages == 0 && queued.unsettled == 0
    }

    fn poll_frame(&self) -> Option<LinkFrame> {
        let mut sender = self.sender.lock();
        let frame = sender.next_frame();
        // QoS 0 is never acknowledged, so the capacity that it frees must be detected here.
        let has_capacity = sender.poll_capacity();
        drop(sender);
        if has_capacity {
            self.capacity.wake();
        }
        frame
    }

    /// Passes a reply to `step`, releases the lock, and notifies the affected waiters.
    fn settle(
        &self,
        reply: &LinkReply,
        step: fn(&mut Sender<Waiter>, &LinkReply) -> Affected<Waiter>,
    ) {
        self.meter.acknowledged(reply.acked);
        let mut sender = self.sender.lock();
        let (forwarded, progressed) = step(&mut sender, reply);
        let (untracked, has_capacity) = (sender.poll_untracked(), sender.poll_capacity());
        let waiting = if sender.has_moved() && self.notifies_waiting() {
            sender.poll_waiting()
        } else {
            Vec::new()
        };
        drop(sender);
        waiting.iter().for_each(|waiter| waiter.progressed());
        progressed.iter().for_each(|waiter| waiter.progressed());
        if untracked > 0 {
            counter!("flotte_share_unkept_total").increment(untracked);
        }
        for (waiter, forwarded) in forwarded {
            waiter.forwarded_by_reply(self.node, forwarded, &self.lease);
        }
        if has_capacity {
            self.capacity.wake();
        }
    }

    /// Rate-limits the progress reports to waiting publishers, because there may be many of them.
    fn notifies_waiting(&self) -> bool {
        let mut notified = self.notified.lock();
        let is_due = notified.is_none_or(|at| at.elapsed() >= WAITING);
        if is_due {
            *notified = Some(Instant::now());
        }
        is_due
    }
}

async fn run(peer: Arc<Peer>, network: Network) {
    let ended = peer.ended.clone();
    let (mut pause, mut lines) = (RETRY, LogLimit::default());
    let forever = async {
        loop {
            match network.open_link(peer.node.node).await {
                Ok(stream) => {
                    let why = converse(&peer, &network, stream, &mut pause).await;
                    peer.sender.lock().handle_disconnected();
                    peer.meter.disconnected();
                    let Some(why) = why else {
                        while peer.is_idle() {
                            peer.work.notified().await;
                        }
                        continue;
                    };
                    if let Some(times) = lines.handle((), Instant::now()) {
                        info!(times, %why, "link lost");
                    }
                }
                Err(e) => debug!(error = %e, "cannot open the link yet"),
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
    };
    ended.run_until_cancelled(forever).await;
    // Notify the waiters of any push that raced with the end of the link.
    peer.end();
}

/// Sends frames and handles replies. Returns the reason why the stream failed, or `None` if it is idle and must close.
async fn converse(
    peer: &Peer,
    network: &Network,
    mut stream: OutboundLink,
    pause: &mut Duration,
) -> Option<String> {
    if stream.peer.incarnation != peer.node.incarnation {
        let incarnation = stream.peer.incarnation;
        return Some(format!("the node is in its incarnation {incarnation} now"));
    }
    let first = LinkFrame {
        to_incarnation: peer.node.incarnation,
        ..LinkFrame::default()
    };
    if stream.frames.send(first).await.is_err() {
        return Some("closed".into());
    }
    match stream.replies.message().await {
        Ok(Some(reply)) if !reply.refused.is_empty() => return Some(reply.refused),
        Ok(Some(reply)) => peer.settle(&reply, Sender::handle_first_reply),
        Ok(None) => return Some("closed".into()),
        Err(status) => return Some(status.message().to_owned()),
    }
    *pause = RETRY;
    let (mut pace, mut periods, mut was_used) = (Pace::new(), tick::interval(IDLE_PERIOD), true);
    loop {
        tokio::select! {
            reply = stream.replies.message() => match reply {
                Ok(Some(reply)) => peer.settle(&reply, Sender::handle_reply),
                Ok(None) => return Some("closed".into()),
                Err(status) => return Some(status.message().to_owned()),
            },
            sent = send_waiting(peer, &stream.frames, &mut pace) => {
                if !sent {
                    return Some("closed".into());
                }
                was_used = true;
            }
            _ = periods.tick() => {
                // QoS 0 has no reply. Its frames may still wait in the stream, if the peer does not read.
                let is_flushed = stream.frames.capacity() == stream.frames.max_capacity();
                if !std::mem::take(&mut was_used) && is_flushed && peer.is_idle() && network.is_large() {
                    return None;
                }
            }
        }
    }
}

/// Waits for capacity in the stream, then for something to send, and sends one frame. Cancel safe: a frame is taken from the
/// sender only when it is handed over.
async fn send_waiting(peer: &Peer, frames: &mpsc::Sender<LinkFrame>, pace: &mut Pace) -> bool {
    pace.ready().await;
    let Ok(permit) = frames.reserve().await else {
        return false;
    };
    loop {
        let changed = peer.work.notified();
        if let Some(frame) = peer.poll_frame() {
            peer.meter.sent(&frame);
            pace.sent(&frame);
            permit.send(frame);
            return true;
        }
        changed.await;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_cluster_net::{Claims, Identity, NetConfig};
    use flotte_cluster_state::meta::a_founded_machine;

    use super::*;
    use crate::runtime::Inbound;

    #[derive(Default)]
    struct Notified(Mutex<Vec<(NodeRef, Forwarded)>>);

    impl ForwardWaiter for Notified {
        fn forwarded(&self, node: NodeRef, forwarded: Forwarded) {
            self.0.lock().push((node, forwarded));
        }
    }

    async fn network(shutdown: &CancellationToken) -> Network {
        let bind = ([127, 0, 0, 1], 0).into();
        let claims = Claims {
            cluster_id: 1,
            incarnation: 1,
        };
        let identity = Arc::new(Identity::new(NodeId(1), "n1", "127.0.0.1:1", claims));
        let listener = Network::bind(bind).await.unwrap();
        let handler = Arc::new(Inbound::default());
        Network::start(
            NetConfig::default(),
            listener,
            identity,
            handler,
            shutdown.clone(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_continues_once_sent_qos_0_has_freed_capacity() {
        let shutdown = CancellationToken::new();
        let meta = Arc::new(a_founded_machine(2));
        let links = Links::new(
            network(&shutdown).await,
            meta,
            Arc::default(),
            shutdown.clone(),
        );
        let to = NodeRef {
            node: NodeId(3),
            incarnation: 0,
        };
        let limits = LinkLimits {
            messages: 8,
            ..LIMITS
        };
        let peer = Peer::new(to, limits, Arc::default(), CancellationToken::new());
        links
            .peers
            .write()
            .open(to, &links.meta.read(), || Arc::clone(&peer));
        while links.push(to, Forward::default(), None) == Pushed::Accepted {}
        let waiter = || Some(Arc::new(Notified::default()) as Arc<dyn ForwardWaiter>);
        let full = links.push(to, Forward::default(), waiter());
        assert_eq!(full, Pushed::Full(SizeClass::Main));
        let mut capacity = Box::pin(links.capacity(to, SizeClass::Main));
        assert!(futures::poll!(capacity.as_mut()).is_pending(), "it is full");
        assert!(peer.poll_frame().is_some());
        let in_time = tokio::time::timeout(Duration::from_secs(60), capacity).await;
        assert!(
            in_time.is_ok(),
            "nothing was acknowledged, and all was sent"
        );
        shutdown.cancel();
    }

    #[tokio::test]
    async fn a_push_that_comes_after_the_down_of_its_node_waits_for_nothing() {
        let shutdown = CancellationToken::new();
        // Node 2 is a member that will never be Up with incarnation 0. Node 3 is not known yet, so it is not gone.
        let meta = Arc::new(a_founded_machine(2));
        let links = Links::new(
            network(&shutdown).await,
            meta,
            Arc::default(),
            shutdown.clone(),
        );
        let (gone, on_its_way) = (NodeId(2), NodeId(3));
        for node in [gone, on_its_way] {
            let to = NodeRef {
                node,
                incarnation: 0,
            };
            let notified = Arc::new(Notified::default());
            links.push(to, Forward::default(), Some(notified.clone()));
            let answer = notified.0.lock().first().copied();
            let expected = (node == gone).then_some((to, Forwarded::NodeGone));
            assert_eq!(answer, expected, "{node}");
        }
        assert_eq!(links.queued().len(), 1, "no link to what is gone");
        shutdown.cancel();
    }
}

//! Nodes in one process, each with a journal and snapshots of its own, over real connections.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_journal::{Journal, JournalConfig};
use flotte_cluster_net::{
    Claims, Handler, Identity, InboundLink, NetConfig, Network, PeerIdentity, Priority,
};
use flotte_cluster_process::fatal::FatalSignal;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::machine::{Fatal, FrozenState, Machine, RestoreError};
use flotte_cluster_types::replica::{GroupStatus, ProposeError, Role};
use flotte_proto::envelope::Body;
use flotte_proto::raft_request::Request;
use flotte_proto::raft_response::Response;
use flotte_proto::{Hello, ProbeRequest, ProbeResponse, RaftResponse};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio_util::sync::CancellationToken;

use crate::{Group, GroupConfig, Host, NodeInfo, SnapshotStore, SubmitError};

pub const GROUP: GroupId = GroupId(1);
pub const LIMIT: Duration = Duration::from_secs(30);

/// Keeps all entries, and replies with how many there are.
#[derive(Default)]
pub struct Ledger {
    entries: Mutex<Vec<Bytes>>,
    /// A task of the test counts its turns here.
    pub turns: AtomicU64,
}

/// Stops the node, as an unknown command does.
pub const POISON: &[u8] = b"poison";
/// Makes the machine panic.
pub const BUG: &[u8] = b"bug";
/// Takes a while to apply.
pub const HEAVY: &[u8] = b"heavy";
/// As [`HEAVY`], and then waits for a change of [`Ledger::turns`]. Stops the node if none comes.
pub const AWAITS_A_TURN: &[u8] = b"awaits a turn";
const HEAVY_TIME: Duration = Duration::from_millis(10);

impl Ledger {
    pub fn entries(&self) -> Vec<Bytes> {
        self.entries.lock().clone()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.lock().len()
    }

    fn copies_of(&self, entry: &str) -> usize {
        let entries = self.entries.lock();
        entries
            .iter()
            .filter(|held| held[..] == *entry.as_bytes())
            .count()
    }

    fn await_a_turn(&self) -> Result<(), Fatal> {
        let (start, before) = (Instant::now(), self.turns.load(Ordering::Relaxed));
        while self.turns.load(Ordering::Relaxed) == before {
            if start.elapsed() >= LIMIT {
                return Err(Fatal("no other task got a turn".to_owned()));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

impl Machine for Ledger {
    fn apply(&self, _: u64, _: u64, entry: Bytes) -> Result<Bytes, Fatal> {
        assert_ne!(entry, BUG);
        if entry == POISON {
            return Err(Fatal("an unknown command".to_owned()));
        }
        if entry == HEAVY || entry == AWAITS_A_TURN {
            std::thread::sleep(HEAVY_TIME);
        }
        if entry == AWAITS_A_TURN {
            self.await_a_turn()?;
        }
        let mut entries = self.entries.lock();
        entries.push(entry);
        Ok(entries.len().to_string().into())
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        Box::new(Frozen(self.entries()))
    }

    fn live_bytes(&self) -> u64 {
        let entries = self.entries.lock();
        entries.iter().map(|entry| 4 + entry.len() as u64).sum()
    }

    fn restore(&self, _: u64, data: &mut dyn Read) -> Result<(), RestoreError> {
        let mut entries = Vec::new();
        let mut length = [0; 4];
        while data.read(&mut length[..1])? == 1 {
            data.read_exact(&mut length[1..])?;
            let mut entry = vec![0; u32::from_le_bytes(length) as usize];
            data.read_exact(&mut entry)?;
            entries.push(Bytes::from(entry));
        }
        *self.entries.lock() = entries;
        Ok(())
    }
}

struct Frozen(Vec<Bytes>);

impl FrozenState for Frozen {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        for entry in self.0 {
            out.write_all(&(entry.len() as u32).to_le_bytes())?;
            out.write_all(&entry)?;
        }
        Ok(())
    }
}

/// Hands consensus requests to the one group.
#[derive(Default)]
struct Router {
    group: RwLock<Option<Group>>,
    chunks: Arc<Chunks>,
}

/// Counts and delays the snapshot chunks that arrive at a node.
#[derive(Default)]
pub struct Chunks {
    pub bytes: AtomicU64,
    pub arrived: tokio::sync::Notify,
    /// Answers wait while a test holds the write lock.
    pub gate: tokio::sync::RwLock<()>,
    /// The chunks before this offset pass the gate.
    pub gated_from: AtomicU64,
}

impl Handler for Router {
    fn handle(&self, from: &PeerIdentity, request: Body) -> BoxFuture<'static, Body> {
        let group = self.group.read().clone();
        match (request, group) {
            (Body::RaftRequest(request), Some(group)) => {
                let Some(Request::Snapshot(chunk)) = &request.request else {
                    return group
                        .handle(from.node_id, request)
                        .map(Body::RaftResponse)
                        .boxed();
                };
                let (chunks, bytes) = (Arc::clone(&self.chunks), chunk.data.len() as u64);
                chunks.bytes.fetch_add(bytes, Ordering::Relaxed);
                chunks.arrived.notify_one();
                let is_gated = chunk.offset >= chunks.gated_from.load(Ordering::Relaxed);
                let answer = group.handle(from.node_id, request);
                Box::pin(async move {
                    if is_gated {
                        drop(chunks.gate.read().await);
                    }
                    Body::RaftResponse(answer.await)
                })
            }
            _ => {
                let response = RaftResponse {
                    group: GROUP.0,
                    response: Some(Response::Failed("no such group".to_owned())),
                };
                futures::future::ready(Body::RaftResponse(response)).boxed()
            }
        }
    }

    fn accept(&self, _: &Hello) -> Result<(), String> {
        Ok(())
    }

    fn link(&self, _: PeerIdentity, _: InboundLink) -> BoxFuture<'static, ()> {
        futures::future::ready(()).boxed()
    }

    fn probe(&self, _: ProbeRequest) -> BoxFuture<'static, ProbeResponse> {
        futures::future::ready(ProbeResponse::default()).boxed()
    }
}

/// A running node.
pub struct Node {
    pub id: NodeId,
    pub group: Group,
    pub machine: Arc<Ledger>,
    pub fatal: FatalSignal,
    pub network: Network,
    pub address: SocketAddr,
    pub journal: Journal,
    pub host: Host,
    shutdown: CancellationToken,
    router: Arc<Router>,
}

impl Node {
    /// Starts a node from the data in `dir`. Port 0 picks a free port.
    pub async fn start(id: u64, dir: &Path, config: GroupConfig, port: u16) -> Self {
        Self::start_in(id, dir, config, port, 7).await
    }

    pub async fn start_in(
        id: u64,
        dir: &Path,
        config: GroupConfig,
        port: u16,
        cluster_id: u64,
    ) -> Self {
        let id = NodeId(id);
        let claims = Claims {
            cluster_id,
            incarnation: 1,
        };
        let router = Arc::new(Router::default());
        let shutdown = CancellationToken::new();
        let bind = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let handler = Arc::clone(&router) as Arc<dyn Handler>;
        let bound = Network::bind(bind).await.unwrap();
        let address = bound.local_addr();
        let identity = Identity::new(id, &id.to_string(), &address.to_string(), claims);
        let identity = Arc::new(identity);
        let net_config = NetConfig {
            keep_alive_timeout: LIMIT,
            ..NetConfig::default()
        };
        let network = Network::start(net_config, bound, identity, handler, shutdown.clone());
        let journal_config = JournalConfig {
            segment_bytes: 1 << 20,
            ..JournalConfig::default()
        };
        let journal = Journal::open(&dir.join("journal"), journal_config).unwrap();
        let host = Host {
            node_id: id,
            journal: journal.clone(),
            snapshots: SnapshotStore::open(&dir.join("snapshots")).unwrap(),
            network: network.clone(),
            fatal: FatalSignal::new(),
            commits: Arc::default(),
        };
        let machine = Arc::new(Ledger::default());
        let group = Group::start(GROUP, config, machine.clone(), &host)
            .await
            .unwrap();
        *router.group.write() = Some(group.clone());
        Self {
            id,
            group,
            machine,
            fatal: host.fatal.clone(),
            host,
            network,
            address,
            journal,
            shutdown,
            router,
        }
    }

    /// Stops the node without notifying its peers. Closes the journal, so that the next start can open it.
    pub async fn kill(self) {
        self.shutdown.cancel();
        self.group.shutdown().await;
        self.router.group.write().take();
        self.network.stopped().await;
        self.journal.shutdown();
    }

    pub fn chunks(&self) -> Arc<Chunks> {
        Arc::clone(&self.router.chunks)
    }

    /// From now on nothing can be written.
    pub fn break_journal(&self) {
        self.journal.shutdown();
    }

    pub fn knows(&self, other: NodeId, address: SocketAddr) {
        self.network.set_peer(other, &address.to_string(), 0);
    }
}

/// Nodes 1, 2, ... with their directories.
pub struct Cluster {
    pub nodes: BTreeMap<u64, Node>,
    pub config: GroupConfig,
    dirs: BTreeMap<u64, TempDir>,
    addresses: BTreeMap<u64, SocketAddr>,
    /// Sockets that are bound to these addresses and never listen. So no other test gets the port of a stopped node.
    reservations: Vec<TcpSocket>,
}

/// Short timeouts for tests that need elections. The leader may change at any time.
pub fn quick() -> GroupConfig {
    GroupConfig {
        heartbeat_ms: 50,
        election_min_ms: 150,
        election_max_ms: 300,
        ..GroupConfig::meta()
    }
}

/// Long timeouts, so that a stalled thread costs no leader its role.
pub fn steady() -> GroupConfig {
    GroupConfig {
        election_min_ms: 4_000,
        election_max_ms: 5_000,
        ..quick()
    }
}

impl Cluster {
    /// Nodes that know each other, without a group yet.
    pub async fn start(count: u64, config: GroupConfig) -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            config,
            dirs: BTreeMap::new(),
            addresses: BTreeMap::new(),
            reservations: Vec::new(),
        };
        for id in 1..=count {
            cluster.add(id).await;
        }
        cluster
    }

    /// Three nodes with a group of all of them.
    pub async fn founded(config: GroupConfig) -> Self {
        let cluster = Self::start(3, config).await;
        cluster.found(&[1, 2, 3]).await;
        cluster
    }

    /// As [`Self::founded`], but waits for no election timeout: the only candidate starts when it can reach all voters.
    pub async fn led(config: GroupConfig) -> Self {
        let cluster = Self::start(3, config).await;
        let start = Instant::now();
        for from in cluster.nodes.values() {
            for to in cluster.nodes.values().filter(|to| to.id != from.id) {
                while !from.network.connected(to.id) {
                    assert!(start.elapsed() < LIMIT, "not connected");
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        }
        let members = cluster.members(&[1, 2, 3]);
        cluster.nodes[&1].group.initialize(members).await.unwrap();
        cluster
    }

    /// A new node, known to all others.
    pub async fn add(&mut self, id: u64) {
        self.dirs.insert(id, tempfile::tempdir().unwrap());
        let reservation = TcpSocket::new_v4().unwrap();
        reservation.set_reuseaddr(true).unwrap();
        reservation.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        self.addresses.insert(id, reservation.local_addr().unwrap());
        self.reservations.push(reservation);
        self.run(id).await;
    }

    /// Starts a node with its directory and its address.
    pub async fn run(&mut self, id: u64) {
        let port = self.addresses[&id].port();
        let node = Node::start(id, self.dirs[&id].path(), self.config.clone(), port).await;
        self.nodes.insert(id, node);
        for node in self.nodes.values() {
            for (id, address) in &self.addresses {
                node.knows(NodeId(*id), *address);
            }
        }
    }

    pub async fn kill(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().kill().await;
    }

    pub fn dir(&self, id: u64) -> &Path {
        self.dirs[&id].path()
    }

    fn members(&self, voters: &[u64]) -> BTreeMap<NodeId, NodeInfo> {
        voters
            .iter()
            .map(|id| (NodeId(*id), self.info(*id)))
            .collect()
    }

    pub async fn found(&self, voters: &[u64]) {
        let members = self.members(voters);
        for id in voters {
            // Every voter may initialize. Later calls can fail because the group already exists.
            let _ = self.nodes[id].group.initialize(members.clone()).await;
        }
    }

    pub fn info(&self, id: u64) -> NodeInfo {
        NodeInfo {
            name: format!("n{id}"),
            advertise: self.addresses[&id].to_string(),
        }
    }

    /// Waits for a leader that can answer a read.
    pub async fn leader(&self) -> &Node {
        self.read().await.0
    }

    /// Waits for a leader that can answer a read. Returns it with its read index.
    pub async fn read(&self) -> (&Node, u64) {
        let start = Instant::now();
        loop {
            for node in self.nodes.values() {
                if !node.group.is_leader() {
                    continue;
                }
                if let Ok(index) = node.group.read_index(Priority::Now).await {
                    return (node, index);
                }
            }
            assert!(start.elapsed() < LIMIT, "no leader: {:?}", self.statuses());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub fn statuses(&self) -> Vec<GroupStatus> {
        self.nodes
            .values()
            .map(|node| node.group.status())
            .collect()
    }

    /// Retries at the current leader until the entry is applied, exactly once.
    pub async fn propose(&self, entry: &str) {
        let (start, mut before) = (Instant::now(), None);
        loop {
            let (leader, index) = self.read().await;
            let applied = tokio::time::timeout(LIMIT, leader.group.wait_applied(index)).await;
            assert!(matches!(applied, Ok(Ok(()))), "{:?}", self.statuses());
            // A new leader may have committed an attempt that failed at the old one.
            let copies = leader.machine.copies_of(entry);
            if copies > *before.get_or_insert(copies) {
                return;
            }
            match propose_at(leader, entry).await {
                Ok(_) => return,
                Err(error) => assert!(start.elapsed() < LIMIT, "{error:?}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until all running nodes hold `count` entries, and checks that the entries are equal.
    pub async fn agree(&self, count: usize) {
        let start = Instant::now();
        while self.nodes.values().any(|node| node.machine.len() != count) {
            let lengths: Vec<usize> = self.nodes.values().map(|n| n.machine.len()).collect();
            let late = start.elapsed() >= LIMIT;
            assert!(!late, "{count} expected: {lengths:?} {:?}", self.statuses());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut states = self.nodes.values().map(|node| node.machine.entries());
        let first = states.next().unwrap();
        assert!(states.all(|state| state == first), "the states differ");
    }

    pub async fn stop(self) {
        for node in self.nodes.into_values() {
            node.kill().await;
        }
    }
}

pub async fn propose_at(node: &Node, entry: &str) -> Result<Bytes, ProposeError> {
    match node.group.submit(Bytes::from(entry.to_owned())).await {
        Ok(pending) => pending.await,
        Err(SubmitError::NotLeader(leader)) => Err(ProposeError::NotLeader(leader)),
        Err(error) => panic!("{error}"),
    }
}

/// Waits for a state of a node's group.
pub async fn until(node: &Node, what: &str, condition: impl FnMut(&GroupStatus) -> bool) {
    let mut watch = node.group.watch();
    let reached = tokio::time::timeout(LIMIT, watch.wait_for(condition)).await;
    assert!(
        reached.is_ok(),
        "timed out: {what}; {:?}",
        node.group.status()
    );
}

pub fn is_follower(status: &GroupStatus) -> bool {
    status.role == Role::Follower && status.leader.is_some()
}

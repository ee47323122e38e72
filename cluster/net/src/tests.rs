//! Two and three nodes in one process, over real connections.
#![allow(clippy::unwrap_used)]

use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_proto::envelope::Body;
use flotte_proto::node_client::NodeClient;
use flotte_proto::{
    AppliedRequest, AppliedResponse, Forward, Hello, KickRequest, KickResponse, LinkFrame,
    LinkReply, ProbeRequest, ProbeResponse, RaftRequest, RaftResponse, ReadIndexRequest,
    RenewRequest, RenewResponse,
};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt as _};
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{pause, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::Endpoint;

use super::*;

const LIMIT: Duration = Duration::from_secs(10);

/// Answers in ways the tests can tell apart.
#[derive(Default)]
struct Echo {
    /// Groups of the consensus requests, in the order of the calls.
    arrived: Mutex<Vec<u32>>,
    /// Node ids that are not accepted.
    unwanted: Mutex<Vec<u64>>,
    /// Nodes with this id or higher are accepted, but not known as members.
    unknown: Mutex<Option<u64>>,
    /// Kicks wait while a test holds the write lock. Each waiting kick holds a clone.
    gate: Arc<tokio::sync::RwLock<()>>,
    /// What a probe learns about this node.
    hello: Mutex<Option<Hello>>,
}

impl Handler for Echo {
    fn handle(&self, from: &PeerIdentity, request: Body) -> BoxFuture<'static, Body> {
        let from = from.node_id.0;
        match request {
            Body::AppliedRequest(AppliedRequest { index, .. }) => {
                let index = index + from;
                futures::future::ready(Body::AppliedResponse(AppliedResponse { index })).boxed()
            }
            Body::RenewRequest(_) => {
                futures::future::ready(Body::RenewResponse(RenewResponse::default())).boxed()
            }
            Body::RaftRequest(RaftRequest { group, .. }) => {
                self.arrived.lock().push(group);
                let response = RaftResponse {
                    group,
                    ..RaftResponse::default()
                };
                futures::future::ready(Body::RaftResponse(response)).boxed()
            }
            Body::KickRequest(_) => {
                let gate = Arc::clone(&self.gate);
                Box::pin(async move {
                    drop(gate.read().await);
                    Body::KickResponse(KickResponse::default())
                })
            }
            _ => futures::future::pending().boxed(),
        }
    }

    fn accept(&self, hello: &Hello) -> Result<(), String> {
        if self.unwanted.lock().contains(&hello.node_id) {
            return Err(format!("node {} was forgotten", hello.node_id));
        }
        Ok(())
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.unknown.lock().is_none_or(|lowest| id.0 < lowest)
    }

    fn link(&self, _: PeerIdentity, mut link: InboundLink) -> BoxFuture<'static, ()> {
        async move {
            while let Ok(Some(frame)) = link.frames.next().await {
                let acked = frame.messages.last().map_or(0, |message| message.sequence);
                let reply = LinkReply {
                    acked,
                    ..LinkReply::default()
                };
                if link.replies.send(reply).await.is_err() {
                    return;
                }
            }
        }
        .boxed()
    }

    fn probe(&self, request: ProbeRequest) -> BoxFuture<'static, ProbeResponse> {
        let grant_holder = request.hello.map_or(0, |hello| hello.node_id);
        futures::future::ready(ProbeResponse {
            grant_holder,
            hello: self.hello.lock().clone(),
            ..ProbeResponse::default()
        })
        .boxed()
    }
}

/// With these settings, a stall of the machine ends no connection.
fn steady_config() -> NetConfig {
    NetConfig {
        keep_alive_timeout: LIMIT,
        ..NetConfig::default()
    }
}

struct TestNode {
    id: NodeId,
    network: Network,
    handler: Arc<Echo>,
    address: SocketAddr,
    shutdown: CancellationToken,
}

impl TestNode {
    async fn start(id: u64, cluster_id: u64, incarnation: u64) -> Self {
        Self::start_with(id, cluster_id, incarnation, steady_config()).await
    }

    async fn start_with(id: u64, cluster_id: u64, incarnation: u64, config: NetConfig) -> Self {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Self::start_at(any, id, cluster_id, incarnation, config).await
    }

    async fn start_at(
        bind: SocketAddr,
        id: u64,
        cluster_id: u64,
        incarnation: u64,
        config: NetConfig,
    ) -> Self {
        let claims = Claims {
            cluster_id,
            incarnation,
        };
        let handler = Arc::new(Echo::default());
        let shutdown = CancellationToken::new();
        let bound = Network::bind(bind).await.unwrap();
        let address = bound.local_addr();
        let name = format!("n{id}");
        let identity = Identity::new(NodeId(id), &name, &address.to_string(), claims);
        let network = Network::start(
            config,
            bound,
            Arc::new(identity),
            Arc::clone(&handler) as Arc<dyn Handler>,
            shutdown.clone(),
        );
        Self {
            id: NodeId(id),
            network,
            handler,
            address,
            shutdown,
        }
    }

    fn knows(&self, other: &TestNode) {
        self.network
            .set_peer(other.id, &other.address.to_string(), 0);
    }

    async fn ask(&self, to: NodeId, index: u64) -> Result<u64, CallError> {
        let request = Body::AppliedRequest(AppliedRequest {
            index,
            routed: false,
        });
        match self.network.call(to, request, LIMIT).await? {
            Body::AppliedResponse(response) => Ok(response.index),
            other => panic!("unexpected answer {other:?}"),
        }
    }

    async fn stop(self) {
        self.shutdown.cancel();
        tokio::time::timeout(LIMIT, self.network.stopped())
            .await
            .expect("all tasks end");
    }
}

/// Waits for a condition, at most for [`LIMIT`].
async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < LIMIT, "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The socket never listens. It keeps other tests from getting the port while a node is stopped.
fn reserved_address() -> (TcpSocket, SocketAddr) {
    let reservation = TcpSocket::new_v4().unwrap();
    reservation.set_reuseaddr(true).unwrap();
    reservation.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = reservation.local_addr().unwrap();
    (reservation, address)
}

async fn connected(from: &TestNode, to: &TestNode) {
    until("connected", || from.network.connected(to.id)).await;
}

#[tokio::test]
async fn calls_are_answered_and_name_their_caller() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    assert_eq!(a.ask(b.id, 0).await, Err(CallError::Unreachable));
    a.knows(&b);
    b.knows(&a);
    connected(&a, &b).await;
    connected(&b, &a).await;
    assert_eq!(a.ask(b.id, 100).await, Ok(101));
    assert_eq!(b.ask(a.id, 100).await, Ok(102));
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn requests_are_handed_over_in_the_order_they_were_sent() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    a.knows(&b);
    connected(&a, &b).await;
    let mut answers = Vec::new();
    for group in 0..500 {
        let request = Body::RaftRequest(RaftRequest {
            group,
            ..RaftRequest::default()
        });
        answers.push(
            a.network
                .send(b.id, request, LIMIT, Priority::Now)
                .await
                .unwrap(),
        );
    }
    for (group, answer) in answers.into_iter().enumerate() {
        match answer.wait().await.unwrap() {
            Body::RaftResponse(response) => assert_eq!(response.group as usize, group),
            other => panic!("unexpected answer {other:?}"),
        }
    }
    assert_eq!(*b.handler.arrived.lock(), (0..500).collect::<Vec<u32>>());
}

#[tokio::test]
async fn a_one_way_request_keeps_its_place_among_the_others() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    let request = |group| {
        Body::RaftRequest(RaftRequest {
            group,
            ..RaftRequest::default()
        })
    };
    assert!(!a.network.notify(b.id, request(0), Priority::Bulk));
    a.knows(&b);
    connected(&a, &b).await;
    a.network
        .send(b.id, request(1), LIMIT, Priority::Bulk)
        .await
        .unwrap();
    assert!(a.network.notify(b.id, request(2), Priority::Bulk));
    a.network.call(b.id, request(3), LIMIT).await.unwrap();
    assert_eq!(*b.handler.arrived.lock(), [1, 2, 3]);
}

#[tokio::test]
async fn a_slow_request_holds_up_no_other() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    a.knows(&b);
    connected(&a, &b).await;
    let held = b.handler.gate.write().await;
    let slow = Body::KickRequest(KickRequest::default());
    let slow = a
        .network
        .send(b.id, slow, LIMIT, Priority::Now)
        .await
        .unwrap();
    until("the kick waits", || Arc::strong_count(&b.handler.gate) > 1).await;
    assert_eq!(a.ask(b.id, 1).await, Ok(2));
    drop(held);
    assert!(matches!(slow.wait().await, Ok(Body::KickResponse(_))));
}

#[tokio::test]
async fn too_many_requests_are_answered_busy_but_consensus_and_leases_continue() {
    let config = NetConfig {
        requests_max: 2,
        ..NetConfig::default()
    };
    let a = TestNode::start(1, 7, 1).await;
    let b = TestNode::start_with(2, 7, 1, config).await;
    a.knows(&b);
    connected(&a, &b).await;
    // These are never answered.
    let hang = || Body::ReadIndexRequest(ReadIndexRequest::default());
    let _first = a
        .network
        .send(b.id, hang(), LIMIT, Priority::Now)
        .await
        .unwrap();
    let _second = a
        .network
        .send(b.id, hang(), LIMIT, Priority::Now)
        .await
        .unwrap();
    match a.ask(b.id, 1).await {
        Err(CallError::Remote(text)) => assert!(text.contains("busy"), "{text}"),
        other => panic!("unexpected {other:?}"),
    }
    let consensus = Body::RaftRequest(RaftRequest::default());
    assert!(a.network.call(b.id, consensus, LIMIT).await.is_ok());
    let renewal = Body::RenewRequest(RenewRequest::default());
    assert!(a.network.call(b.id, renewal, LIMIT).await.is_ok());
}

#[tokio::test]
async fn a_node_knows_who_has_a_stream_to_it() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    let mut callers = b.network.caller_changes();
    a.knows(&b);
    connected(&a, &b).await;
    let of_a = callers.wait_for(|_| b.network.is_called_by(a.id));
    tokio::time::timeout(LIMIT, of_a).await.unwrap().unwrap();
    assert!(!a.network.is_called_by(b.id), "streams are one-way");
    a.network.remove_peer(b.id);
    let gone = callers.wait_for(|_| !b.network.is_called_by(a.id));
    tokio::time::timeout(LIMIT, gone).await.unwrap().unwrap();
}

#[tokio::test]
async fn no_answer_ends_in_a_timeout() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    a.knows(&b);
    connected(&a, &b).await;
    let hang = Body::ReadIndexRequest(ReadIndexRequest::default());
    let limit = Duration::from_millis(50);
    assert_eq!(
        a.network.call(b.id, hang, limit).await,
        Err(CallError::Timeout)
    );
}

#[tokio::test]
async fn a_stopped_peer_fails_calls_at_once_and_comes_back() {
    let (_reservation, address) = reserved_address();
    let a = TestNode::start(1, 7, 1).await;
    let b = TestNode::start_at(address, 2, 7, 1, steady_config()).await;
    a.knows(&b);
    connected(&a, &b).await;
    let hang = Body::ReadIndexRequest(ReadIndexRequest::default());
    let in_flight = a
        .network
        .send(b.id, hang, LIMIT, Priority::Now)
        .await
        .unwrap();
    b.stop().await;
    assert_eq!(in_flight.wait().await, Err(CallError::Unreachable));
    until("down", || !a.network.connected(NodeId(2))).await;
    assert_eq!(a.ask(NodeId(2), 1).await, Err(CallError::Unreachable));
    let again = TestNode::start_at(address, 2, 7, 2, NetConfig::default()).await;
    connected(&a, &again).await;
    assert_eq!(a.ask(NodeId(2), 1).await, Ok(2));
}

#[tokio::test]
async fn a_peer_of_another_cluster_is_refused_in_both_directions() {
    let (a, b) = (
        TestNode::start(1, 0xa, 1).await,
        TestNode::start(2, 0xb, 1).await,
    );
    a.knows(&b);
    b.knows(&a);
    for (from, to) in [(&a, &b), (&b, &a)] {
        refused(from, to, "000000000000000b").await;
        refused(from, to, "000000000000000a").await;
    }
}

async fn refused(from: &TestNode, to: &TestNode, needle: &str) {
    let start = Instant::now();
    loop {
        match from.ask(to.id, 1).await {
            Err(CallError::Refused(text)) => {
                assert!(text.contains(needle), "{text}");
                return;
            }
            other => assert!(start.elapsed() < LIMIT, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn another_node_at_the_address_is_an_error_that_names_both() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    a.network.set_peer(NodeId(3), &b.address.to_string(), 0);
    let start = Instant::now();
    loop {
        match a.ask(NodeId(3), 1).await {
            Err(CallError::Refused(text)) => {
                assert!(
                    text.contains("0000000000000002") && text.contains("0000000000000003"),
                    "{text}"
                );
                break;
            }
            other => assert!(start.elapsed() < LIMIT, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // With the correct address, the connection succeeds.
    let c = TestNode::start(3, 7, 1).await;
    a.knows(&c);
    connected(&a, &c).await;
}

/// A new node has taken over an address. Attempts to reach the previous node there must not end the stream to the new node.
#[tokio::test]
async fn a_handshake_that_is_meant_for_another_node_ends_no_stream() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    a.knows(&b);
    connected(&a, &b).await;
    let former = NodeId(3);
    let changes = a.network.changes();
    for round in 0..5 {
        a.network.set_peer(former, &b.address.to_string(), 0);
        let is_refused = || {
            let asked = a.network.session_of(former);
            matches!(asked, Err(CallError::Refused(_)))
        };
        until("another node answers", is_refused).await;
        a.network.remove_peer(former);
        assert_eq!(a.ask(b.id, 1).await, Ok(2), "round {round}");
    }
    assert!(
        !changes.has_changed().unwrap(),
        "the stream to the new one ended"
    );
}

#[tokio::test]
async fn nodes_without_a_cluster_open_no_streams_and_those_of_another_one_lose_theirs() {
    let (a, b) = (
        TestNode::start(1, 0, 1).await,
        TestNode::start(2, 0xa, 1).await,
    );
    a.knows(&b);
    let changes = a.network.changes();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(a.ask(b.id, 1).await, Err(CallError::Unreachable));
    assert!(!changes.has_changed().unwrap(), "no attempt is made");
    a.network.identity().set_cluster_id(0xa);
    connected(&a, &b).await;
    b.network.identity().set_cluster_id(0xb);
    refused(&a, &b, "000000000000000b").await;
}

#[tokio::test]
async fn a_new_incarnation_is_known_to_the_peer() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    a.knows(&b);
    b.knows(&a);
    connected(&a, &b).await;
    connected(&b, &a).await;
    let known = |from: &TestNode, to: NodeId| {
        let peers = from.network.peers();
        peers.iter().any(|(id, up)| *id == to && *up) && from.network.incarnation_of(to) == Some(2)
    };
    b.network.identity().set_incarnation(2);
    until("known", || known(&a, NodeId(2))).await;
    assert_eq!(a.ask(NodeId(2), 1).await, Ok(2));
}

#[tokio::test]
async fn a_node_that_is_not_accepted_learns_why() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    b.handler.unwanted.lock().push(1);
    a.knows(&b);
    refused(&a, &b, "node 1 was forgotten").await;
    b.handler.unwanted.lock().clear();
    connected(&a, &b).await;
}

#[tokio::test]
async fn a_clone_is_found_while_its_original_is_between_two_streams() {
    let (_reservation, address) = reserved_address();
    let a = TestNode::start(1, 7, 1).await;
    let b = TestNode::start_at(address, 2, 7, 1, steady_config()).await;
    a.knows(&b);
    connected(&a, &b).await;
    b.handler.unwanted.lock().push(1);
    a.network.identity().set_incarnation(2);
    refused(&a, &b, "node 1 was forgotten").await;
    let original = b.network.identity().hello();
    let copy = Hello {
        process: original.process ^ 1,
        advertise: "127.0.0.1:1".to_owned(),
        ..original.clone()
    };
    *b.handler.hello.lock() = Some(original);
    let verdict = a.network.disk_verdict(&copy).await;
    assert!(
        matches!(&verdict, DiskVerdict::Copy(found) if found.is_clone),
        "{verdict:?}"
    );

    // The stream did not end in silence, so a listener that never answers is no paused process.
    b.stop().await;
    let _silent = TcpListener::bind(address).await.unwrap();
    assert_eq!(a.network.disk_verdict(&copy).await, DiskVerdict::Own);
}

#[tokio::test]
async fn links_carry_frames_and_acknowledgements() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    a.knows(&b);
    let mut link = a.network.open_link(b.id).await.unwrap();
    assert_eq!(link.peer.node_id, b.id);
    for sequence in 1..=20 {
        let frame = LinkFrame {
            messages: vec![Forward {
                sequence,
                ..Forward::default()
            }],
            ..LinkFrame::default()
        };
        link.frames.send(frame).await.unwrap();
        assert_eq!(
            link.replies.message().await.unwrap().unwrap().acked,
            sequence
        );
    }
    // A node of another cluster rejects links too.
    let c = TestNode::start(3, 8, 1).await;
    a.knows(&c);
    assert!(matches!(
        a.network.open_link(c.id).await,
        Err(CallError::Refused(_))
    ));
}

#[tokio::test]
async fn a_probe_needs_no_membership() {
    let (a, b) = (
        TestNode::start(1, 0xa, 1).await,
        TestNode::start(2, 0xb, 1).await,
    );
    let request = ProbeRequest {
        hello: Some(a.network.identity().hello()),
        ..ProbeRequest::default()
    };
    let answer = a
        .network
        .probe(&b.address.to_string(), request, LIMIT)
        .await
        .unwrap();
    assert_eq!(answer.grant_holder, 1);
    let nobody = a
        .network
        .probe("127.0.0.1:1", ProbeRequest::default(), LIMIT)
        .await;
    assert_eq!(nobody, Err(CallError::Unreachable));
}

#[tokio::test]
async fn large_messages_pass_and_oversize_ones_fail_alone() {
    let config = || NetConfig {
        message_bytes_max: 8 << 20,
        ..NetConfig::default()
    };
    let a = TestNode::start_with(1, 7, 1, config()).await;
    let b = TestNode::start_with(2, 7, 1, config()).await;
    a.knows(&b);
    connected(&a, &b).await;
    let kick = |size: usize| {
        let kick = flotte_proto::Kick {
            client: vec![0; size].into(),
            ..Default::default()
        };
        Body::KickRequest(KickRequest { kick: Some(kick) })
    };
    assert!(a.network.call(b.id, kick(7 << 20), LIMIT).await.is_ok());
    match a.network.call(b.id, kick(9 << 20), LIMIT).await {
        Err(CallError::Remote(text)) => assert!(text.contains("limit"), "{text}"),
        other => panic!("unexpected {other:?}"),
    }
    assert_eq!(a.ask(b.id, 1).await, Ok(2));
}

/// The transport works from a runtime other than its own.
#[test]
fn calls_may_come_from_another_runtime() {
    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    }
    fn assert_send<F: Future + Send>(future: F) -> F {
        future
    }
    let home = runtime();
    let (a, b) = home.block_on(async {
        let nodes = (
            TestNode::start(1, 7, 1).await,
            TestNode::start(2, 7, 1).await,
        );
        nodes.0.knows(&nodes.1);
        connected(&nodes.0, &nodes.1).await;
        nodes
    });
    let other = runtime();
    assert_eq!(other.block_on(assert_send(a.ask(b.id, 1))), Ok(2));
    home.shutdown_background();
    other.shutdown_background();
}

/// An older node cannot decode the body of a newer request. All versions report this with the same text.
#[tokio::test]
async fn a_request_of_a_later_version_is_reported_as_unknown() {
    let (a, b) = (
        TestNode::start(1, 7, 1).await,
        TestNode::start(2, 7, 1).await,
    );
    a.knows(&b);
    connected(&a, &b).await;
    assert_eq!(UNKNOWN_REQUEST, "this is no request that the node knows");
    let no_request = Body::KickResponse(KickResponse::default());
    let answer = a.network.call(b.id, no_request, LIMIT).await;
    assert!(matches!(answer, Err(CallError::Unknown)), "{answer:?}");
}

/// Starts a node whose pings do not time out when the test advances the clock.
async fn patient(id: u64) -> TestNode {
    let config = NetConfig {
        keep_alive_timeout: Duration::from_secs(3_600),
        ..NetConfig::default()
    };
    TestNode::start_with(id, 7, 1, config).await
}

/// Opens a link as node `id` on the given connection, and returns the replies.
async fn link_of(id: u64, channel: tonic::transport::Channel) -> Streaming<LinkReply> {
    let claims = Claims {
        cluster_id: 7,
        incarnation: 1,
    };
    let hello = LinkFrame {
        hello: Some(Identity::new(NodeId(id), "caller", "127.0.0.1:1", claims).hello()),
        ..LinkFrame::default()
    };
    let frames = futures::stream::iter([hello]).chain(futures::stream::pending());
    let opened = NodeClient::new(channel).link(frames).await;
    let mut replies = opened.unwrap().into_inner();
    let first = replies.message().await.unwrap().unwrap();
    assert!(first.hello.is_some(), "{first:?}");
    replies
}

async fn ends(replies: &mut Streaming<LinkReply>) {
    let end = timeout(LIMIT, replies.message()).await;
    assert!(!matches!(end.expect("it ends"), Ok(Some(_))));
}

#[tokio::test]
async fn an_unknown_caller_that_never_reads_is_disconnected() {
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const PING: [u8; 17] = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
    let node = patient(2).await;
    let mut deaf = TcpStream::connect(node.address).await.unwrap();
    deaf.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .await
        .unwrap();
    deaf.write_all(&SETTINGS).await.unwrap();
    let pings = PING.repeat(10_000);
    // Send pings until the replies fill all buffers and the node stops reading.
    while let Ok(written) = timeout(Duration::from_millis(500), deaf.write_all(&pings)).await {
        written.unwrap();
    }
    pause();
    let closed = async { while deaf.write_all(&pings).await.is_ok() {} };
    let closed = timeout(Duration::from_secs(60), closed).await;
    assert!(closed.is_ok(), "the connection was never closed");
}

#[tokio::test]
async fn a_newer_link_of_a_node_ends_the_older_one() {
    let node = patient(2).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address)).unwrap();
    let mut older = link_of(1, endpoint.connect().await.unwrap()).await;
    let mut newer = link_of(1, endpoint.connect().await.unwrap()).await;
    ends(&mut older).await;
    assert!(newer.message().now_or_never().is_none(), "open");
}

#[tokio::test]
async fn a_connection_stays_no_longer_than_its_stream() {
    let node = patient(2).await;
    let proxy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = proxy.local_addr().unwrap();
    let mut to = TcpStream::connect(node.address).await.unwrap();
    let closed = tokio::spawn(async move {
        let (mut from, _) = proxy.accept().await.unwrap();
        copy_bidirectional(&mut from, &mut to).await
    });
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let mut older = link_of(1, channel.clone()).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address)).unwrap();
    let _newer = link_of(1, endpoint.connect().await.unwrap()).await;
    ends(&mut older).await;
    pause();
    let closed = timeout(Duration::from_secs(60), closed).await;
    assert!(closed.is_ok(), "the connection was never closed");
    drop(channel);
}

#[tokio::test]
async fn non_members_evict_only_each_other() {
    const COUNT: u64 = 300;
    let (a, b) = (TestNode::start(1, 7, 1).await, patient(2).await);
    *b.handler.unknown.lock() = Some(100);
    a.knows(&b);
    connected(&a, &b).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", b.address)).unwrap();
    let mut links = Vec::new();
    for id in 100..100 + COUNT {
        links.push(link_of(id, endpoint.connect().await.unwrap()).await);
    }
    ends(&mut links[0]).await;
    assert!(links[299].message().now_or_never().is_none(), "open");
    assert!(a.network.connected(b.id), "a member was evicted");
}

/// A node with many peers that never answer their handshake.
async fn in_a_large_cluster(peers: u64, interval: Duration) -> (TestNode, TcpListener) {
    let config = NetConfig {
        // A wire accepts only one connection.
        connect_timeout: LIMIT,
        keep_alive_interval: interval,
        // The wait has two halves. One stall of the shared thread can use up only one of them.
        keep_alive_timeout: Duration::from_secs(1),
        ..NetConfig::default()
    };
    let node = TestNode::start_with(1, 7, 1, config).await;
    let mute = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = mute.local_addr().unwrap().to_string();
    (100..100 + peers).for_each(|id| node.network.set_peer(NodeId(id), &address, 0));
    (node, mute)
}

/// Connects two nodes by a wire. After `cut`, the wire stays open and carries nothing.
async fn wire(from: &TestNode, to: &TestNode, cut: &CancellationToken) {
    let proxy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let (address, cut) = (proxy.local_addr().unwrap().to_string(), cut.clone());
    let mut far = TcpStream::connect(to.address).await.unwrap();
    tokio::spawn(async move {
        let (mut near, _) = proxy.accept().await.unwrap();
        cut.run_until_cancelled(copy_bidirectional(&mut near, &mut far))
            .await;
        std::future::pending::<()>().await;
    });
    from.network.set_peer(to.id, &address, 0);
    connected(from, to).await;
}

#[tokio::test]
async fn a_large_cluster_finds_the_cut_of_an_unused_stream() {
    let (a, _mute) = in_a_large_cluster(5, Duration::from_millis(50)).await;
    let (b, cut) = (patient(2).await, CancellationToken::new());
    wire(&a, &b, &cut).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(a.network.connected(b.id), "the pings were answered");
    cut.cancel();
    until("the cut is found", || !a.network.connected(b.id)).await;
}

#[tokio::test]
async fn a_large_cluster_pings_seldom_until_one_call_finds_a_cut() {
    // An unused stream is pinged after 18 seconds. That is later than `LIMIT` allows for finding the other cut.
    let (a, _mute) = in_a_large_cluster(118, Duration::from_millis(300)).await;
    let (b, c, cut) = (patient(2).await, patient(3).await, CancellationToken::new());
    wire(&a, &b, &cut).await;
    wire(&a, &c, &cut).await;
    cut.cancel();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(a.network.connected(b.id), "nothing was sent");
    assert_eq!(a.ask(b.id, 0).await, Err(CallError::Unreachable));
    until("the other cut is found", || !a.network.connected(c.id)).await;
}

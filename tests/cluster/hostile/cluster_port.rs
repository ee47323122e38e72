//! Non-members and invalid requests on the cluster port. The nodes must keep running and must be able to restart.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_proto::envelope::Body;
use flotte_proto::node_client::NodeClient;
use flotte_proto::probe_request::Ask;
use flotte_proto::{
    Batch, BatchReply, ControlFrame, Envelope, Hello, ProbeRequest, ProbeResponse, ProposeRequest,
    batch_reply, propose_response,
};
use flotte_tests::{Broker, Cluster, Launch, block_on, until};
use futures::stream;
use tokio::sync::mpsc;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use super::Bystanders;

/// Long enough for an answer on a busy machine.
const PATIENCE: Duration = Duration::from_secs(10);
/// An empty field 99, which is not a known command.
const UNKNOWN_COMMAND: &[u8] = &[0x9a, 0x06, 0x00];

async fn dial(port: SocketAddr) -> NodeClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{port}")).expect("an address");
    NodeClient::new(
        endpoint
            .connect()
            .await
            .expect("the port takes connections"),
    )
}

/// The `Hello` that a node gives to any caller.
async fn hello_of(port: SocketAddr) -> Hello {
    let answer = ask(port, stranger(&Hello::default()), Ask::Nothing).await;
    answer.hello.expect("a node")
}

/// Sends a probe, which needs no membership.
async fn ask(port: SocketAddr, hello: Hello, ask: Ask) -> ProbeResponse {
    let request = ProbeRequest {
        hello: Some(hello),
        ask: ask.into(),
        ..ProbeRequest::default()
    };
    let answer = dial(port).await.probe(request).await;
    answer.expect("an answer").into_inner()
}

/// The `Hello` of a caller that is compatible with `node` but belongs to no cluster.
fn stranger(node: &Hello) -> Hello {
    Hello {
        cluster_id: 0,
        node_id: 4_711,
        incarnation: 1,
        name: "stranger".into(),
        advertise: "127.0.0.1:1".into(),
        protocol: 4,
        process: 1,
        ..node.clone()
    }
}

/// A control stream of a caller.
struct Control {
    hello: Hello,
    requests: mpsc::Sender<ControlFrame>,
    answers: Streaming<ControlFrame>,
}

impl Control {
    /// Opens a stream. The error is the node's reason for refusing it.
    async fn open(port: SocketAddr, hello: Hello) -> Result<Self, String> {
        let (requests, mut queue) = mpsc::channel(4);
        let first = frame(Body::Hello(hello.clone()));
        requests.send(first).await.expect("queue capacity");
        let frames = stream::poll_fn(move |cx| queue.poll_recv(cx));
        let opened = dial(port).await.control(frames).await;
        let mut control = Self {
            hello,
            requests,
            answers: opened.map_err(|status| status.to_string())?.into_inner(),
        };
        match control.answer().await {
            Some(Body::Hello(_)) => Ok(control),
            Some(Body::Refused(why)) => Err(why),
            other => Err(format!("{other:?}")),
        }
    }

    /// The next answer, or `None` if the stream ended.
    async fn answer(&mut self) -> Option<Body> {
        let frame = tokio::time::timeout(PATIENCE, self.answers.message()).await;
        let frame = frame.expect("an answer or an end in time").ok()??;
        frame.envelopes.into_iter().next()?.body
    }

    /// Proposes one command in the name of a node.
    async fn propose(&mut self, from: u64, group: u32, command: &'static [u8]) -> Option<Body> {
        let batch = Batch {
            node_id: from,
            incarnation: self.hello.incarnation,
            // A number that the member has used would get the stored reply.
            sequence: 1_000_000,
            commands: vec![command.into()],
            ..Batch::default()
        };
        let batch = Some(batch);
        let request = Body::ProposeRequest(ProposeRequest {
            group,
            batch,
            first: false,
        });
        self.requests.send(frame(request)).await.ok()?;
        self.answer().await
    }
}

fn frame(body: Body) -> ControlFrame {
    let envelope = Envelope {
        call: 1,
        body: Some(body),
        ..Envelope::default()
    };
    ControlFrame {
        envelopes: vec![envelope],
        ..ControlFrame::default()
    }
}

/// The node's reason for refusing a control stream to this caller.
async fn refusal(port: SocketAddr, hello: Hello) -> String {
    let opened = Control::open(port, hello).await;
    opened.err().expect("the control stream is refused")
}

#[test]
fn non_member_gets_no_control_stream() {
    block_on(async {
        let mut node = Launch::new("port").start();
        let mut bystanders = Bystanders::at(&node).await;
        let theirs = hello_of(node.cluster()).await;
        let without_a_cluster = stranger(&theirs);
        let why = refusal(node.cluster(), without_a_cluster.clone()).await;
        assert!(why.contains("belongs to no cluster"), "{why}");
        let of_the_cluster = Hello {
            cluster_id: theirs.cluster_id,
            ..without_a_cluster.clone()
        };
        let why = refusal(node.cluster(), of_the_cluster).await;
        assert!(why.contains("is no member of this cluster"), "{why}");
        let oversized = Hello {
            name: "x".repeat(1 << 20),
            ..without_a_cluster
        };
        let why = refusal(node.cluster(), oversized).await;
        assert!(why.contains("a first message of more than"), "{why}");
        bystanders.check().await;
        drop(bystanders);
        node.kill9();
        node.restart();
    });
}

/// A cluster member ignores founding grants. The test moves its state away, so writing a grant would stop the node.
#[test]
fn founding_probes_do_not_make_a_member_write_to_disk() {
    block_on(async {
        let mut node = Launch::new("release").start();
        let mut bystanders = Bystanders::at(&node).await;
        let caller = stranger(&hello_of(node.cluster()).await);
        let state = node.data_dir().join("state/db");
        let away = node.data_dir().join("state/away");
        std::fs::rename(&state, &away).expect("it is there");
        let answer = ask(node.cluster(), caller.clone(), Ask::Release).await;
        assert_eq!(answer.refused, "");
        let answer = ask(node.cluster(), caller, Ask::Grant).await;
        assert!(answer.refused.contains("belongs to a cluster"));
        std::fs::rename(&away, &state).expect("it is there");
        bystanders.check().await;
        drop(bystanders);
        node.kill9();
        node.restart();
    });
}

/// A replaced member is refused for ever. So the replacement must really answer at the address that it advertises.
#[test]
fn forged_probe_cannot_replace_a_restarting_member() {
    block_on(async {
        let mut cluster = Cluster::start_steady();
        let member = hello_of(cluster.nodes[2].cluster()).await;
        cluster.nodes[2].stop();
        let others = [cluster.nodes[0].cluster(), cluster.nodes[1].cluster()];
        // Advertise an address where nothing listens, then the address of another node.
        for advertise in ["127.0.0.1:1".to_owned(), others[0].to_string()] {
            let newcomer = Hello {
                name: member.name.clone(),
                advertise,
                ..stranger(&member)
            };
            let mut refused = Vec::new();
            for node in others {
                refused.push(ask(node, newcomer.clone(), Ask::Join).await.refused);
            }
            let by_leader = refused.iter().any(|why| why.contains("does not answer at"));
            assert!(by_leader, "{refused:?}");
        }
        cluster.nodes[2].restart();
    });
}

/// Members know each other's feature level, so an unknown command is a bug or an attack.
#[test]
fn leader_refuses_an_unknown_command() {
    block_on(async {
        let mut cluster = Cluster::start_steady();
        let mut bystanders = Bystanders::at(&cluster.nodes[0]).await;
        // Impersonate the second node. This ends that node's own stream, which then reconnects.
        let member = hello_of(cluster.nodes[1].cluster()).await;
        let others = [&cluster.nodes[0], &cluster.nodes[2]];
        let mut refused = 0;
        for node in others {
            for group in 0..=8 {
                refused += u32::from(is_refused(node, &member, group).await);
            }
        }
        eprintln!("{refused} groups are led by the two");
        assert!(refused > 0, "the second node leads all groups");
        bystanders.check().await;
        drop(bystanders);
        for node in &mut cluster.nodes {
            node.kill9();
        }
        for node in &mut cluster.nodes {
            node.respawn();
        }
        cluster.wait_ready();
    });
}

/// Proposes an unknown command. Returns true if the node refuses it as leader, false if it does not lead the group.
async fn is_refused(node: &Broker, member: &Hello, group: u32) -> bool {
    let response = loop {
        // Retry if the real member reconnects and replaces this stream.
        let control = Control::open(node.cluster(), member.clone()).await;
        let mut control = control.expect("the caller is accepted as a member");
        match control.propose(4_711, group, UNKNOWN_COMMAND).await {
            Some(Body::Error(why)) => assert!(why.contains("speaks for itself alone"), "{why}"),
            Some(other) => panic!("{other:?}"),
            None => continue,
        }
        let answer = control
            .propose(member.node_id, group, UNKNOWN_COMMAND)
            .await;
        match answer {
            Some(Body::ProposeResponse(response)) => break response,
            Some(other) => panic!("{other:?}"),
            None => continue,
        }
    };
    match response.result {
        Some(propose_response::Result::Reply(BatchReply {
            index: 0,
            result: Some(batch_reply::Result::Refused(why)),
        })) => {
            assert!(why.contains("command 99"), "{why}");
            true
        }
        Some(propose_response::Result::NotLeader(_)) => false,
        other => panic!("{other:?}"),
    }
}

/// Opens more connections than the port allows. They speak HTTP/2 and answer pings, but send no request.
#[test]
fn idle_http2_connections_do_not_lock_out_members() {
    const COUNT: usize = 1_500;
    block_on(async {
        let mut cluster = Cluster::start_steady();
        let mut bystanders = Bystanders::at(&cluster.nodes[0]).await;
        cluster.nodes[2].kill9();
        let before = open_files(&cluster.nodes[0]);
        let mut knocking = Vec::with_capacity(COUNT);
        for _ in 0..COUNT {
            knocking.push(dial(cluster.nodes[0].cluster()).await);
        }
        cluster.nodes[2].restart();
        hello_of(cluster.nodes[0].cluster()).await;
        bystanders.check().await;
        let limit = Duration::from_secs(30);
        until(limit, "idle connections are closed", || async {
            (open_files(&cluster.nodes[0]) < before + 20).then_some(())
        })
        .await;
        bystanders.check().await;
        drop(knocking);
    });
}

fn open_files(node: &Broker) -> usize {
    let files = std::fs::read_dir(format!("/proc/{}/fd", node.pid()));
    files.expect("the node runs").count()
}

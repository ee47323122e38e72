//! Peers that hold sockets open and send nothing use up the node's file descriptors. This must not affect the journal, cluster
//! links, monitoring or well-behaved clients.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use flotte_tests::broker::{STOP_LIMIT, fresh_dir};
use flotte_tests::client::websocket::WebSocket;
use flotte_tests::cluster::wait_node_ready;
use flotte_tests::tls::Authority;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Retries, Version, admin, block_on, connect, fresh, publish,
    until,
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::JoinSet;

/// Payload size of the messages that fill the journal.
const PAYLOAD_BYTES: usize = 1_000_000;
/// Enough messages to need three journal segments of 16 MiB.
const MESSAGES: u16 = 50;
/// Delay before a closed socket is opened again.
const COME_AGAIN: Duration = Duration::from_millis(500);
/// Logged when no file descriptors are left for more clients.
const SHORT: &str = "no more clients can be accepted";
/// Logged when the node cannot open its own files.
const WAITS: &str = "the node cannot open its own files, and waits";

#[derive(Clone)]
enum Port {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

/// Opens `sockets` silent connections to each port, and reopens any that the node closes. Dropping the result closes them all.
fn silence(ports: &[Port], sockets: u64) -> JoinSet<()> {
    let mut lanes = JoinSet::new();
    for port in ports {
        for _ in 0..sockets {
            let port = port.clone();
            lanes.spawn(async move {
                loop {
                    // Wait until the node closes the socket.
                    let _ = match &port {
                        Port::Tcp(address) => match TcpStream::connect(address).await {
                            Ok(mut stream) => stream.read_u8().await,
                            Err(error) => Err(error),
                        },
                        Port::Unix(path) => match UnixStream::connect(path).await {
                            Ok(mut stream) => stream.read_u8().await,
                            Err(error) => Err(error),
                        },
                    };
                    tokio::time::sleep(COME_AGAIN).await;
                }
            });
        }
    }
    lanes
}

/// Publishes enough to make the journal open new segments.
async fn fill_journal(client: &mut Client) {
    client.patience = Duration::from_secs(60);
    for number in 1..=MESSAGES {
        let message = publish("kept").payload(vec![b'x'; PAYLOAD_BYTES]);
        client.publish(message.retain().qos1(number)).await;
    }
}

/// Asks up to three times, as a probe of Kubernetes does. On a busy machine this thread can stall between connecting and sending.
/// The node then rightly takes its connection for a silent one.
fn check_monitoring(node: &Broker) {
    for path in ["/healthz", "/metrics"] {
        let answer = (0..3).find_map(|_| admin::get(node.admin(), path));
        let code = answer.map(|(code, _)| code);
        assert_eq!(code, Some(200), "{path}\n{}", node.log());
    }
}

async fn says(node: &Broker, words: &str) {
    until(STOP_LIMIT, words, async || node.logged(words).then_some(())).await;
}

/// Retries CONNECT until the node accepts it, as a well-behaved client does.
async fn let_in(node: &Broker) -> Client {
    let (begin, mut retries) = (Instant::now(), Retries::at(node.mqtt()));
    loop {
        let mut client = Client::dial(node.mqtt(), Version::V5).await;
        if client.try_send(connect(fresh("h"))).await.is_ok()
            && let Ok(Some(answer)) = client.next_or_end().await
            && answer.reason() == 0
        {
            eprintln!("let in after {:?}", begin.elapsed());
            return client;
        }
        retries.count("not accepted");
        let waits = begin.elapsed();
        assert!(waits < Duration::from_secs(5), "not let in\n{}", node.log());
    }
}

async fn silence_at_every_port(files_max: u64) {
    let path = fresh_dir("silence").join("mqtt.sock");
    let node = Launch::new("silence")
        .open_files_max(files_max)
        .env("FLOTTE_LIMITS__MAX_CONNECTIONS", 100_000)
        .env("FLOTTE_LISTENER__WS__BIND", "127.0.0.1:0")
        .env("FLOTTE_LISTENER__UNIX__BIND", path.display())
        .start();
    node.wait_logged("limits.max_connections is 100000, but");
    let mut client = Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await;
    let tcp = [
        node.mqtt(),
        node.listener("ws"),
        node.admin(),
        node.cluster(),
    ];
    let unix = [path, node.data_dir().join("admin.sock")];
    let ports: Vec<Port> = tcp.map(Port::Tcp).into_iter().collect();
    let ports = [ports, unix.map(Port::Unix).into_iter().collect()].concat();
    // Across all ports, this is twice the node's limit of open files.
    let silence = silence(&ports, files_max / 3);
    says(&node, SHORT).await;
    fill_journal(&mut client).await;
    check_monitoring(&node);
    for _ in 0..10 {
        let_in(&node).await.leave().await;
    }
    let short = admin::metric(node.admin(), "flotte_open_files_short");
    assert_eq!(short, Some(1.0));
    assert!(!node.logged(WAITS), "{}", node.log());
    drop(silence);
    until(STOP_LIMIT, "free descriptors", async || {
        (admin::metric(node.admin(), "flotte_open_files_short") == Some(0.0)).then_some(())
    })
    .await;
    client.fence().await;
}

#[test]
fn node_limited_to_256_files_survives_silent_sockets_on_every_port() {
    block_on(silence_at_every_port(256));
}

#[test]
fn node_limited_to_1024_files_survives_silent_sockets_on_every_port() {
    block_on(silence_at_every_port(1_024));
}

#[test]
fn clients_are_refused_at_the_file_limit_until_one_disconnects() {
    block_on(async {
        let node = Launch::new("full").open_files_max(150).start();
        let mut clients = Vec::new();
        let refused = loop {
            let mut client = Client::dial(node.mqtt(), Version::V5).await;
            client.send(connect(fresh("c"))).await;
            match client.recv_kind(2).await.reason() {
                0 => clients.push(client),
                reason => break reason,
            }
        };
        assert_eq!(refused, 0x97, "{}", node.log());
        assert!(clients.len() >= 50, "only {} clients fit", clients.len());
        node.wait_logged(SHORT);
        // Silent sockets must not evict a connected client.
        let silence = silence(&[Port::Tcp(node.mqtt())], 100);
        fill_journal(&mut clients[0]).await;
        for client in &mut clients {
            client.fence().await;
        }
        drop(silence);
        // The metric reports the shortage even while no client tries to connect.
        clients[0].expect_silence(Duration::from_secs(6)).await;
        let short = admin::metric(node.admin(), "flotte_open_files_short");
        assert_eq!(short, Some(1.0));
        clients.pop().expect("there are some").leave().await;
        let_in(&node).await.leave().await;
    });
}

#[test]
fn half_closed_connections_do_not_block_new_clients() {
    block_on(async {
        let node = Launch::new("over").open_files_max(150).start();
        let mut over = Vec::new();
        for _ in 0..150 {
            let mut stream = TcpStream::connect(node.mqtt()).await.expect("it is open");
            // No packet of MQTT begins like this.
            let _ = stream.write_all(&[0, 0]).await;
            // The node closes its side, but the client's side stays open.
            let _ = stream.read_to_end(&mut Vec::new()).await;
            over.push(stream);
        }
        Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await;
    });
}

#[test]
fn admin_port_refuses_a_large_body() {
    let node = Launch::new("body").start();
    let body = "x".repeat(100 << 10).into();
    let answer = admin::post(node.admin(), "/api/v1/reload", &body);
    let (status, text) = answer.expect("an answer");
    assert_eq!(status, 413, "{text}");
    assert!(text.contains("64 KiB"), "{text}");
}

fn check_silence_under(limit: &str) {
    const CLIENTS_MAX: usize = 5;
    block_on(async {
        let node = Launch::new("limited").env(limit, CLIENTS_MAX).start();
        let mut silent = Vec::new();
        for _ in 0..CLIENTS_MAX {
            silent.push(Client::dial(node.mqtt(), Version::V5).await);
        }
        let mut clients = Vec::new();
        for _ in 0..CLIENTS_MAX {
            clients.push(let_in(&node).await);
        }
        for client in &mut silent {
            client.expect_closed().await;
        }
        let mut late = Client::dial(node.mqtt(), Version::V5).await;
        late.send(connect(fresh("c"))).await;
        late.expect_refused(&[0x97]).await;
        for client in &mut clients {
            client.fence().await;
        }
    });
}

#[test]
fn silent_sockets_are_evicted_at_the_node_connection_limit() {
    check_silence_under("FLOTTE_LIMITS__MAX_CONNECTIONS");
}

#[test]
fn silent_sockets_are_evicted_at_the_listener_connection_limit() {
    check_silence_under("FLOTTE_LISTENER__MQTT__MAX_CONNECTIONS");
}

/// Opens silent connections one by one, so that the newest evict the oldest.
async fn crowd(address: SocketAddr) {
    let mut silent = Vec::new();
    for _ in 0..10 {
        silent.push(Client::dial(address, Version::V5).await);
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    silent[0].expect_closed().await;
}

/// Proxies one client to `to`. Holds back the node's first response while [`crowd`] runs against `crowded`.
async fn long_way(to: SocketAddr, crowded: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("it is bound");
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.expect("a client");
        let mut node = TcpStream::connect(to).await.expect("it is open");
        let mut first = vec![0; 16 << 10];
        let bytes = client.read(&mut first).await.expect("first bytes");
        node.write_all(&first[..bytes]).await.expect("it is open");
        node.readable().await.expect("an answer");
        crowd(crowded).await;
        // The client sees any error, so it can be ignored here.
        let _ = tokio::io::copy_bidirectional(&mut client, &mut node).await;
    });
    address
}

#[test]
fn silent_sockets_do_not_evict_clients_during_a_handshake() {
    block_on(async {
        let authority = Authority::new();
        let path = |name: &str| authority.path(name).display().to_string();
        let node = Launch::new("crowd")
            .env("FLOTTE_LIMITS__MAX_CONNECTIONS", 5)
            .env("FLOTTE_LISTENER__WS__BIND", "127.0.0.1:0")
            .env("FLOTTE_LISTENER__MQTTS__BIND", "127.0.0.1:0")
            .env("FLOTTE_LISTENER__MQTTS__TLS__CERT", path("server.pem"))
            .env("FLOTTE_LISTENER__MQTTS__TLS__KEY", path("server.key"))
            .start();
        let far = long_way(node.listener("ws"), node.mqtt()).await;
        let client = WebSocket::dial(far).await.into_client(Version::V5);
        client.accepted(connect(fresh("ws"))).await.leave().await;
        let far = long_way(node.listener("mqtts"), node.mqtt()).await;
        let client = authority.client_at(far, None, Version::V5).await;
        client.accepted(connect(fresh("tls"))).await.leave().await;
    });
}

#[test]
fn evicted_connection_is_not_also_accepted() {
    block_on(async {
        let node = Launch::new("one")
            .env("FLOTTE_LIMITS__MAX_CONNECTIONS", 1)
            .start();
        for _ in 0..20 {
            let mut clients = vec![Client::dial(node.mqtt(), Version::V5).await];
            // Wait until the connection is old enough to be evicted.
            tokio::time::sleep(Duration::from_millis(60)).await;
            // The node sees the first client's CONNECT and the second connection at the same time.
            node.pause();
            clients.push(Client::dial(node.mqtt(), Version::V5).await);
            for client in &mut clients {
                client.send(connect(fresh("c"))).await;
            }
            node.resume();
            let mut accepted = 0;
            for client in &mut clients {
                let answer = client.next_or_end().await;
                accepted += usize::from(answer.is_ok_and(|a| a.is_some_and(|a| a.reason() == 0)));
            }
            assert_eq!(accepted, 1, "{}", node.log());
            drop(clients);
            until(STOP_LIMIT, "no connections", async || {
                let series = "flotte_connections{listener=\"mqtt\"}";
                (admin::metric(node.admin(), series) == Some(0.0)).then_some(())
            })
            .await;
        }
    });
}

/// Sets how many files a node may have open from now on, as `prlimit` does.
fn set_open_files(node: &Broker, count: u64, maximum: u64) {
    flotte_tests::retries::fault_injected();
    let pid = i32::try_from(node.pid()).expect("a process number");
    let limit = Rlimit {
        current: Some(count),
        maximum: Some(maximum),
    };
    prlimit(Pid::from_raw(pid), Resource::Nofile, limit).expect("it is ours");
}

#[test]
fn node_survives_a_file_limit_lowered_at_runtime() {
    const FILES_MAX: u64 = 1_024;
    block_on(async {
        let node = Launch::new("lowered").open_files_max(FILES_MAX).start();
        let mut clients = Vec::new();
        for _ in 0..300 {
            clients.push(Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await);
        }
        let mut client = clients.pop().expect("there are some");
        // The limit is now below the number of open files. The node can still open its own files, but refuses new clients.
        set_open_files(&node, 200, FILES_MAX);
        fill_journal(&mut client).await;
        let mut late = Client::dial(node.mqtt(), Version::V5).await;
        late.send(connect(fresh("c"))).await;
        late.expect_refused(&[0x97]).await;
        assert!(!node.logged(WAITS), "{}", node.log());
        // Now the node itself cannot open anything.
        set_open_files(&node, 8, FILES_MAX);
        let filling = tokio::spawn(async move {
            fill_journal(&mut client).await;
            client
        });
        says(&node, WAITS).await;
        assert!(!filling.is_finished());
        set_open_files(&node, FILES_MAX, FILES_MAX);
        let mut client = filling.await.expect("the node continues");
        client.fence().await;
        clients[0].fence().await;
        let_in(&node).await.leave().await;
        let waits = admin::metric(node.admin(), "flotte_open_files_waits_total");
        assert!(waits > Some(0.0), "{waits:?}");
    });
}

#[test]
fn node_waiting_for_descriptors_exits_on_sigterm() {
    block_on(async {
        let mut node = Launch::new("waits").open_files_max(1_024).start();
        let mut client = Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await;
        set_open_files(&node, 8, 1_024);
        let filling = tokio::spawn(async move { fill_journal(&mut client).await });
        says(&node, WAITS).await;
        assert_eq!(node.sigterm(), Some(0), "{}", node.log());
        assert!(filling.await.is_err(), "the client was not disconnected");
    });
}

#[test]
fn admin_port_stays_responsive_and_closes_stalled_connections() {
    block_on(async {
        let node = Launch::new("held").start();
        let slow: [&[u8]; 3] = [
            b"",
            b"GET /metrics HTTP/1.1\r\nHost: x\r\nX-",
            b"POST /api/v1/log HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 900\r\n\r\n{",
        ];
        let begin = Instant::now();
        let mut held = Vec::new();
        for number in 0..300 {
            let mut stream = TcpStream::connect(node.admin()).await.expect("it is open");
            // The write may fail if the connection was already evicted.
            let _ = stream.write_all(slow[number % slow.len()]).await;
            held.push(stream);
            if number % 50 == 0 {
                check_monitoring(&node);
            }
        }
        check_monitoring(&node);
        // Add a client that sends requests and never reads the responses.
        let mut deaf = TcpStream::connect(node.admin()).await.expect("it is open");
        let asked = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(500);
        let _ = tokio::time::timeout(Duration::from_secs(1), deaf.write_all(&asked)).await;
        for stream in &mut held {
            let mut rest = Vec::new();
            let end = stream.read_to_end(&mut rest);
            let end = tokio::time::timeout(Duration::from_secs(20), end).await;
            assert!(end.is_ok(), "still open after {:?}", begin.elapsed());
        }
        check_monitoring(&node);
        let ended = ["room", "silent"].map(|reason| {
            let series = format!("flotte_admin_connections_ended_total{{reason=\"{reason}\"}}");
            admin::metric(node.admin(), &series).unwrap_or_default()
        });
        assert!(ended[0] > 100.0 && ended[1] > 10.0, "{ended:?}");
    });
}

#[test]
fn nodes_reconnect_while_silent_sockets_fill_the_cluster_port() {
    block_on(async {
        let mut cluster = Cluster::start_with(|launch| launch.open_files_max(256));
        let attacked = cluster.follower();
        let other = (attacked + 1) % 3;
        let silence = silence(&[Port::Tcp(cluster.nodes[attacked].cluster())], 400);
        let series = "flotte_strangers_closed_total";
        until(STOP_LIMIT, "evictions of unknown peers", async || {
            let closed = admin::metric(cluster.nodes[attacked].admin(), series);
            (closed > Some(0.0)).then_some(())
        })
        .await;
        cluster.nodes[other].kill9();
        cluster.nodes[other].restart();
        wait_node_ready(&cluster.nodes[other]);
        let mut subscriber = cluster.client(attacked, Version::V5).await;
        subscriber.subscribe("across", 1).await;
        let mut publisher = cluster.client(other, Version::V5).await;
        publisher
            .publish(publish("across").qos1(1).payload("here"))
            .await;
        subscriber.take("here").await;
        drop(silence);
    });
}

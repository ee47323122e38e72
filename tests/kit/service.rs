//! An HTTP service that answers as a test tells it to, and records what it is asked.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;

use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

use crate::Authority;

#[derive(Clone)]
pub struct Request {
    /// The request line and the headers.
    pub head: String,
    pub json: Value,
    pub body: String,
}

#[derive(Clone)]
pub enum Reply {
    With(u16, String),
    /// Sends these bytes, and then nothing until the caller gives up.
    Stall(&'static str),
    Close,
}

type Behaviour = Arc<dyn Fn(&Request) -> Reply + Send + Sync>;

struct State {
    behaviour: Behaviour,
    requests: Vec<Request>,
    connections: usize,
}

pub struct Service {
    address: SocketAddr,
    scheme: &'static str,
    state: Arc<Mutex<State>>,
}

pub fn ok(json: Value) -> Reply {
    Reply::With(200, json.to_string())
}

impl Service {
    /// With an authority, the service speaks TLS.
    pub fn start(authority: Option<&Authority>) -> Self {
        Self::start_at(Ipv4Addr::LOCALHOST.into(), authority)
    }

    /// Starts at the address by which a node in a network namespace reaches the test.
    pub fn start_for(node: SocketAddr) -> Self {
        let probe = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("a free port");
        probe.connect(node).expect("a route");
        Self::start_at(probe.local_addr().expect("it is bound").ip(), None)
    }

    fn start_at(ip: IpAddr, authority: Option<&Authority>) -> Self {
        let tls = authority.map(|authority| {
            let identity = authority.renew_server();
            let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
            let builder =
                ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
            let builder = builder.expect("the defaults").with_no_client_auth();
            Arc::new(
                builder
                    .with_single_cert(vec![identity.cert], identity.key)
                    .expect("a pair"),
            )
        });
        let listener = TcpListener::bind((ip, 0)).expect("a free port");
        let state = Arc::new(Mutex::new(State {
            behaviour: Arc::new(|_| Reply::Close),
            requests: Vec::new(),
            connections: 0,
        }));
        let service = Service {
            address: listener.local_addr().expect("it is bound"),
            scheme: if tls.is_some() { "https" } else { "http" },
            state: Arc::clone(&state),
        };
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                state.lock().expect("no panic").connections += 1;
                let (state, tls) = (Arc::clone(&state), tls.clone());
                thread::spawn(move || match tls {
                    Some(tls) => serve(
                        StreamOwned::new(ServerConnection::new(tls).ok()?, stream),
                        &state,
                    ),
                    None => serve(stream, &state),
                });
            }
        });
        service
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}://{}{path}", self.scheme, self.address)
    }

    pub fn answer(&self, behaviour: impl Fn(&Request) -> Reply + Send + Sync + 'static) {
        self.state.lock().expect("no panic").behaviour = Arc::new(behaviour);
    }

    pub fn always(&self, reply: Reply) {
        self.answer(move |_| reply.clone());
    }

    pub fn requests(&self) -> Vec<Request> {
        self.state.lock().expect("no panic").requests.clone()
    }

    pub fn connections(&self) -> usize {
        self.state.lock().expect("no panic").connections
    }
}

fn serve(stream: impl Read + Write, state: &Mutex<State>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let lines = stream.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        head.first()?;
        let length = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        stream.read_exact(&mut body).ok()?;
        let request = Request {
            head: head.join("\n"),
            body: String::from_utf8_lossy(&body).into(),
            json: serde_json::from_slice(&body).unwrap_or_default(),
        };
        let mut locked = state.lock().expect("no panic");
        locked.requests.push(request.clone());
        let behaviour = Arc::clone(&locked.behaviour);
        drop(locked);
        let text = match behaviour(&request) {
            Reply::With(status, body) => format!(
                "HTTP/1.1 {status} X\r\nlocation: /\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            ),
            Reply::Stall(text) => text.to_owned(),
            Reply::Close => return None,
        };
        stream.get_mut().write_all(text.as_bytes()).ok()?;
        stream.get_mut().flush().ok()?;
    }
}

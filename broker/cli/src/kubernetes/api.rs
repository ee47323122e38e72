//! A blocking client for the four calls of the Kubernetes API that the hooks need. It works in the namespace of its pod.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use flotte_api::{Exit, Failure};
use flotte_http::blocking::Client;
use flotte_http::root_cause;
use flotte_text::text_file;
use flotte_transport::authorities;
use http::{Request, StatusCode, request};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConnection, StreamOwned};
use serde_json::{Value, json};
use tungstenite::{ClientRequestBuilder, HandshakeError, Message};

use crate::client::{ClientError, tls};

/// Where the kubelet puts the files of the service account.
const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const BYTES_MAX: usize = 4 << 20;
const ANSWER_BYTES_MAX: usize = 10 << 20;
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// In this protocol the first byte of a message names its stream. The last stream carries the result as a `Status` object.
const EXEC_PROTOCOL: &str = "v4.channel.k8s.io";
const STREAMS: usize = 4;

/// Why a hook failed.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    #[error("{0}: run this command in a pod that has the token of a service account")]
    NoPod(String),
    #[error("the Kubernetes API at {address} cannot be reached: {why}")]
    Unreachable { address: String, why: String },
    #[error("{0}")]
    Failed(String),
    #[error("there is no pod {0}")]
    UnknownPod(String),
    /// Another try would not help.
    #[error("{0}")]
    Refused(String),
}

impl Failure for HookError {
    fn exit(&self) -> Exit {
        match self {
            Self::NoPod(_) => Exit::Usage,
            Self::Unreachable { .. } => Exit::Unreachable,
            Self::Failed(_) | Self::UnknownPod(_) | Self::Refused(_) => Exit::Refused,
        }
    }
}

pub(super) struct ApiServer {
    host: String,
    /// host:port, with brackets around an IPv6 address.
    address: String,
    namespace: String,
    roots: Vec<CertificateDer<'static>>,
}

impl ApiServer {
    pub fn of_this_pod() -> Result<Self, HookError> {
        let variable =
            |name| std::env::var(name).map_err(|_| HookError::NoPod(format!("{name} is not set")));
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let roots = authorities("ca.crt", Some(&Path::new(ACCOUNT_DIR).join("ca.crt")));
        let roots = roots.map_err(ClientError::from);
        Ok(Self {
            address: match host.contains(':') {
                true => format!("[{host}]:{port}"),
                false => format!("{host}:{port}"),
            },
            host,
            namespace: account_file("namespace")?,
            roots: roots.map_err(|why| HookError::NoPod(why.to_string()))?,
        })
    }

    /// Returns false if the Secret exists. The Secret gets no label of the release, because Argo CD would prune it.
    pub fn create_secret(
        &self,
        name: &str,
        kind: &str,
        files: &BTreeMap<&str, String>,
    ) -> Result<bool, HookError> {
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": name, "labels": { "app.kubernetes.io/part-of": "flotte" } },
            "type": kind,
            "stringData": files,
        });
        let request = Request::post(self.url("https", "api/v1", "secrets"))
            .header("Content-Type", "application/json");
        Ok(self
            .call(request, secret.to_string().into(), StatusCode::CONFLICT)?
            .is_some())
    }

    /// The number of pods that a StatefulSet asks for, or `None` if it does not exist.
    pub fn replicas(&self, set: &str) -> Result<Option<u64>, HookError> {
        let scale = self.get("apis/apps/v1", &format!("statefulsets/{set}/scale"))?;
        // The API omits a zero.
        Ok(scale.map(|scale| scale["spec"]["replicas"].as_u64().unwrap_or(0)))
    }

    /// A StatefulSet with its status, or null if it does not exist.
    pub fn stateful_set(&self, set: &str) -> Result<Value, HookError> {
        Ok(self
            .get("apis/apps/v1", &format!("statefulsets/{set}"))?
            .unwrap_or_default())
    }

    /// The list of the endpoint slices of a Service.
    pub fn endpoint_slices(&self, service: &str) -> Result<Value, HookError> {
        let path = format!("endpointslices?labelSelector=kubernetes.io%2Fservice-name%3D{service}");
        Ok(self
            .get("apis/discovery.k8s.io/v1", &path)?
            .unwrap_or_default())
    }

    /// Runs `flotte ctl` in the node of a pod, and returns its stdout. `limit` is the longest time without any output.
    pub fn ctl(&self, pod: &str, words: &[&str], limit: Duration) -> Result<Vec<u8>, HookError> {
        let failed = |why: &dyn Display| {
            HookError::Failed(format!("`flotte ctl {}` in {pod}: {why}", words.join(" ")))
        };
        let path = format!(
            "pods/{pod}/exec?container=flotte&stdout=true&stderr=true&command=%2Fflotte&command=ctl&command={}",
            words.join("&command=")
        );
        let url = self.url("wss", "api/v1", &path).parse();
        let request = ClientRequestBuilder::new(url.map_err(|why| failed(&why))?)
            .with_header("Authorization", bearer()?)
            .with_sub_protocol(EXEC_PROTOCOL);
        let stream = self.connect(limit).map_err(|why| self.unreachable(why))?;
        let (mut socket, _) = tungstenite::client(request, stream).map_err(|why| match why {
            HandshakeError::Failure(tungstenite::Error::Http(answer))
                if answer.status() == StatusCode::NOT_FOUND =>
            {
                HookError::UnknownPod(pod.into())
            }
            HandshakeError::Failure(tungstenite::Error::Http(answer)) => {
                let body = answer.body().as_deref().unwrap_or_default();
                failed(&refusal(answer.status(), body))
            }
            HandshakeError::Failure(why) => self.unreachable(why),
            HandshakeError::Interrupted(_) => self.unreachable("no answer in time"),
        })?;
        let mut streams: [Vec<u8>; STREAMS] = Default::default();
        // A closed connection and a timeout both end the loop. Only the result tells whether the command has finished.
        while let Ok(message) = socket.read() {
            if let Message::Binary(bytes) = message
                && let Some((number, data)) = bytes.split_first()
                && let Some(stream) = streams.get_mut(usize::from(*number))
                && stream.len() < BYTES_MAX
            {
                stream.extend_from_slice(data);
            }
        }
        let [_, stdout, stderr, result] = streams;
        let result: Value = serde_json::from_slice(&result).unwrap_or_default();
        if result["status"] == "Success" {
            return Ok(stdout);
        }
        let why = result["message"].as_str().unwrap_or("it has not finished");
        let stderr = String::from_utf8_lossy(&stderr);
        let last = stderr.lines().last().unwrap_or("no output");
        Err(failed(&format_args!("{why}: {last}")))
    }

    fn url(&self, scheme: &str, group: &str, path: &str) -> String {
        let (address, namespace) = (&self.address, &self.namespace);
        format!("{scheme}://{address}/{group}/namespaces/{namespace}/{path}")
    }

    fn connect(
        &self,
        limit: Duration,
    ) -> Result<StreamOwned<ClientConnection, TcpStream>, Box<dyn std::error::Error>> {
        let config = tls::for_http(&self.roots).build();
        let tls = ClientConnection::new(config.into(), ServerName::try_from(self.host.clone())?)?;
        let address = self.address.to_socket_addrs()?.next();
        let socket = TcpStream::connect_timeout(&address.ok_or("no address")?, ANSWER_TIMEOUT)?;
        socket.set_read_timeout(Some(limit))?;
        Ok(StreamOwned::new(tls, socket))
    }

    fn get(&self, group: &str, path: &str) -> Result<Option<Value>, HookError> {
        self.call(
            Request::get(self.url("https", group, path)),
            Bytes::new(),
            StatusCode::NOT_FOUND,
        )
    }

    /// The object in a successful answer, or `None` for the status `harmless`.
    fn call(
        &self,
        request: request::Builder,
        body: Bytes,
        harmless: StatusCode,
    ) -> Result<Option<Value>, HookError> {
        let request = request.header("Authorization", bearer()?).body(body);
        let request = request.map_err(|why| self.unreachable(why))?;
        let client = Client::tcp(Some(tls::for_http(&self.roots)), ANSWER_TIMEOUT);
        let answer = client.fetch(request, ANSWER_TIMEOUT, ANSWER_BYTES_MAX);
        let answer = answer.map_err(|why| self.unreachable(root_cause(&*why)))?;
        let body = answer.body();
        match answer.status() {
            status if status == harmless => Ok(None),
            status if status.is_success() => {
                serde_json::from_slice(body).map_err(|why| self.unreachable(why))
            }
            status => Err(HookError::Failed(refusal(status, body))),
        }
    }

    fn unreachable(&self, why: impl Display) -> HookError {
        let (address, why) = (self.address.clone(), why.to_string());
        HookError::Unreachable { address, why }
    }
}

/// Reads the token for each request, because the kubelet renews it.
fn bearer() -> Result<String, HookError> {
    Ok(format!("Bearer {}", account_file("token")?))
}

fn account_file(name: &str) -> Result<String, HookError> {
    let path = Path::new(ACCOUNT_DIR).join(name);
    match text_file::read(&path, BYTES_MAX as u64) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(why) => Err(HookError::NoPod(format!("{}: {why}", path.display()))),
    }
}

fn refusal(status: StatusCode, body: &[u8]) -> String {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let why = body["message"].as_str().unwrap_or("no reason");
    format!("the Kubernetes API answers {status}: {why}")
}

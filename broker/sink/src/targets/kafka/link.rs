//! One connection to one broker: TLS, the versions, the login, and one request at a time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use flotte_http::root_cause;
use futures::FutureExt as _;
use kafka_protocol::error::ParseResponseErrorCode as _;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, ApiVersionsResponse, RequestHeader, ResponseHeader,
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion};
use rsasl::prelude::{Mechname, SASLClient, SASLConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::either::Either;

use crate::targets::hosts::dial;

/// Only the answer of another protocol seems to be larger.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// The secrets of a target.
pub(super) struct Access {
    pub tls: Option<TlsConnector>,
    pub login: Option<Login>,
}

pub(super) struct Login {
    pub mechanism: &'static str,
    pub config: Arc<SASLConfig>,
}

/// Drop it after an error, and after a call that was cut off.
pub(super) struct Link {
    stream: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    versions: Vec<ApiVersion>,
    correlation_id: i32,
    /// The broker would hang up at a request after the end of the login.
    expires: Option<Instant>,
    pub fastest_answer: Duration,
}

/// A request, with the version that has all that is needed, and the range that can take its place.
#[derive(Clone, Copy)]
pub(super) struct Api {
    pub key: ApiKey,
    pub min: i16,
    pub preferred: i16,
    pub max: i16,
}

const AUTHENTICATE: Api = Api {
    key: ApiKey::SaslAuthenticate,
    min: 0,
    preferred: 1,
    max: 2,
};

impl Link {
    /// `address` is `HOST:PORT`.
    pub async fn open(address: &str, access: &Access) -> io::Result<Self> {
        let (host, port) = split(address).ok_or_else(|| io::Error::other("no HOST:PORT"))?;
        let socket = dial(host, port).await?;
        let stream = match &access.tls {
            Some(tls) => {
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                let secured = tls.connect(name, socket).await;
                Either::Right(Box::new(secured.map_err(|error| {
                    hinted(error, "if this listener has no TLS, remove `kafka.tls`")
                })?))
            }
            None => Either::Left(socket),
        };
        let mut link = Self {
            stream,
            versions: Vec::new(),
            correlation_id: 0,
            expires: None,
            fastest_answer: Duration::MAX,
        };
        let hint = match access.tls {
            Some(_) => "the listener may want a certificate: set `cert` and `key` in `kafka.tls`",
            None => "the listener may want TLS: set `kafka.tls`",
        };
        let offered: ApiVersionsResponse = link
            .call(ApiKey::ApiVersions, 0, &ApiVersionsRequest::default())
            .await
            .map_err(|error| hinted(error, hint))?;
        link.versions = offered.api_keys;
        if let Some(login) = &access.login {
            link.log_in(login).await?;
        }
        Ok(link)
    }

    /// Tells whether a request can follow. An idle link has nothing to read, unless the broker has closed it.
    pub fn is_usable(&mut self) -> bool {
        self.expires.is_none_or(|at| Instant::now() < at)
            && self.stream.read(&mut [0]).now_or_never().is_none()
    }

    pub fn version(&self, api: Api) -> io::Result<i16> {
        let offered = self
            .versions
            .iter()
            .find(|one| one.api_key == api.key as i16);
        offered
            .map(|one| api.preferred.max(one.min_version).min(one.max_version))
            .filter(|version| (api.min..=api.max).contains(version))
            .ok_or_else(|| {
                let Api { key, min, max, .. } = api;
                io::Error::other(format!(
                    "the broker has no version {min} to {max} of {key:?}"
                ))
            })
    }

    pub async fn call<Q: Encodable + HeaderVersion, A: Decodable + HeaderVersion>(
        &mut self,
        key: ApiKey,
        version: i16,
        request: &Q,
    ) -> io::Result<A> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(key as i16)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some("flotte".into()));
        let mut frame = BytesMut::new();
        frame.put_u32(0);
        (header.encode(&mut frame, Q::header_version(version)))
            .and_then(|()| request.encode(&mut frame, version))
            .map_err(io::Error::other)?;
        let began = Instant::now();
        let mut answer = self.exchange(frame).await?;
        self.fastest_answer = self.fastest_answer.min(began.elapsed());
        let header = ResponseHeader::decode(&mut answer, A::header_version(version));
        if header.map_err(io::Error::other)?.correlation_id != self.correlation_id {
            return Err(io::Error::other("the broker answers another request"));
        }
        A::decode(&mut answer, version).map_err(io::Error::other)
    }

    /// The first four bytes of `frame` are the place for its length.
    async fn exchange(&mut self, mut frame: BytesMut) -> io::Result<Bytes> {
        let length = frame.len() as u32 - 4;
        frame[..4].copy_from_slice(&length.to_be_bytes());
        self.stream.write_all(&frame).await?;
        self.stream.flush().await?;
        drop(frame);
        let length = self.stream.read_u32().await? as usize;
        if length > ANSWER_BYTES_MAX {
            let why = "the answer is not one of Kafka";
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        let mut answer = vec![0; length];
        self.stream.read_exact(&mut answer).await?;
        Ok(answer.into())
    }

    async fn log_in(&mut self, login: &Login) -> io::Result<()> {
        let began = Instant::now();
        let request = SaslHandshakeRequest::default().with_mechanism(login.mechanism.into());
        let offer: SaslHandshakeResponse = self.call(ApiKey::SaslHandshake, 1, &request).await?;
        if offer.error_code.is_err() {
            return Err(io::Error::other(match &offer.mechanisms[..] {
                [] => "the listener has no login: remove `kafka.sasl`".into(),
                offered => format!("`kafka.sasl.mechanism`: the listener offers {offered:?}"),
            }));
        }
        let failed = |why: &str| io::Error::other(format!("authentication failed: {why}"));
        let name = Mechname::parse(login.mechanism.as_bytes()).map_err(io::Error::other)?;
        let mut session = SASLClient::new(Arc::clone(&login.config))
            .start_suggested(&[name])
            .map_err(|error| failed(&error.to_string()))?;
        let (version, mut received) = (self.version(AUTHENTICATE)?, None::<Bytes>);
        loop {
            let mut message = Vec::new();
            let state = (session.step(received.as_deref(), &mut message))
                .map_err(|error| failed(&root_cause(&error)))?;
            if state.has_sent_message() {
                let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
                let answer: SaslAuthenticateResponse =
                    self.call(AUTHENTICATE.key, version, &request).await?;
                if let Some(error) = answer.error_code.err() {
                    let why = answer.error_message.map(|text| text.to_string());
                    return Err(failed(&why.unwrap_or_else(|| error.to_string())));
                }
                let lifetime = u32::try_from(answer.session_lifetime_ms).ok();
                self.expires = (lifetime.filter(|ms| *ms > 0))
                    .map(|ms| began + Duration::from_millis(ms.into()) * 3 / 4);
                received = Some(answer.auth_bytes);
            }
            if state.is_finished() {
                return Ok(());
            }
        }
    }
}

/// The host of an IPv6 address may stand in brackets.
pub(super) fn split(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let is_host = !host.is_empty() && !host.contains(['/', ',', '@', ' ']);
    is_host.then_some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// A broker only hangs up when a client lacks what its listener wants. So this adds the likely cause to such an error.
pub(super) fn hinted(error: io::Error, hint: &str) -> io::Error {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof, Unsupported};
    match error.kind() {
        UnexpectedEof | ConnectionReset | BrokenPipe => {
            io::Error::other(format!("the broker has closed the connection; {hint}"))
        }
        Unsupported => io::Error::other(format!("{error}; {hint}")),
        _ => error,
    }
}

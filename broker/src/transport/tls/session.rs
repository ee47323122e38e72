//! One TLS session, driven by the caller: bytes in, bytes out. It does no IO and holds no buffer while idle.

use std::fmt;
use std::sync::Arc;

use bytes::BytesMut;
use rustls::ClientConfig;
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncodeTlsData, EncryptError, UnbufferedStatus, WriteTraffic,
};

use super::certificate::Identity;
use super::resumption::Opening;
use super::settings::CurrentSettings;
use super::verifier::{Clients, advice};

/// Maximum bytes buffered for an incomplete record or handshake message. A record is at most slightly over 16 KiB, and no
/// legitimate ClientHello or certificate chain reaches this limit.
const INCOMING_BYTES_MAX: usize = 32 << 10;
/// Maximum bytes received before resumption is decided: two hellos, or one hello and a certificate chain.
const TRANSCRIPT_BYTES_MAX: usize = 2 * INCOMING_BYTES_MAX;
/// An upper bound on the bytes that a record adds to its payload.
const RECORD_OVERHEAD: usize = 64;
/// The first byte of every handshake.
const HANDSHAKE: u8 = 0x16;

/// Why a session failed. Any alert for the peer is already in the output buffer.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// No alert is sent.
    #[error("the first bytes are not TLS")]
    NotTls,
    #[error("TLS: {0}{why}", why = advice(.0))]
    Tls(#[from] rustls::Error),
    #[error("TLS: a message is too long")]
    TooLong,
    #[error("TLS: cannot send in the current state")]
    NotOpen,
    #[error(
        "TLS: the keys reached the limit of 2^24 records for TLS 1.2 with AES-GCM; TLS 1.3 and ChaCha20-Poly1305 avoid this limit"
    )]
    UsedUp,
}

/// A server or client TLS session.
#[derive(Debug)]
pub struct Session {
    connection: Side,
    /// An incomplete record or handshake message. Holds no allocation while empty.
    incoming: Vec<u8>,
    state: State,
    identity: Identity,
    /// Present until resumption is decided, if the listener requests client certificates.
    opening: Option<Box<Opening>>,
    /// The listener's current settings, if it requests client certificates.
    in_force: Option<Arc<CurrentSettings>>,
    /// The generation of the settings that the client was last verified against.
    verified_by: u32,
}

enum Side {
    Server(UnbufferedServerConnection),
    Client(UnbufferedClientConnection),
}

impl fmt::Debug for Side {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Side::Server(_) => "Server",
            Side::Client(_) => "Client",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing has been received yet.
    New,
    Handshaking,
    Open,
    /// The peer sends nothing more.
    Ended,
    /// After an error, the rustls connection must not be used.
    Failed,
}

impl Session {
    /// Creates a server session.
    pub fn server(
        in_force: &Arc<CurrentSettings>,
        identity: Identity,
    ) -> Result<Session, rustls::Error> {
        let (number, terms) = in_force.terms();
        let connection = UnbufferedServerConnection::new(Arc::clone(&terms.config))?;
        let session = Session::new(Side::Server(connection), State::New, identity);
        if terms.clients.is_none() {
            return Ok(session);
        }
        Ok(Session {
            opening: Some(Box::new(Opening::new(terms))),
            in_force: Some(Arc::clone(in_force)),
            verified_by: number,
            ..session
        })
    }

    /// Creates a client session.
    pub fn client(
        config: Arc<ClientConfig>,
        server: ServerName<'static>,
    ) -> Result<Session, rustls::Error> {
        let connection = Side::Client(UnbufferedClientConnection::new(config, server)?);
        let identity = Identity(crate::config::listener::CertIdentity::CommonName);
        Ok(Session::new(connection, State::Handshaking, identity))
    }

    fn new(connection: Side, state: State, identity: Identity) -> Session {
        Session {
            connection,
            incoming: Vec::new(),
            state,
            identity,
            opening: None,
            in_force: None,
            verified_by: 0,
        }
    }

    /// Whether the handshake is done.
    pub fn is_open(&self) -> bool {
        self.state == State::Open
    }

    /// Whether the handshake is in progress.
    pub fn is_handshaking(&self) -> bool {
        self.state == State::Handshaking
    }

    /// Whether the peer has sent `close_notify`.
    pub fn has_ended(&self) -> bool {
        self.state == State::Ended
    }

    /// Whether the session has failed.
    pub fn has_failed(&self) -> bool {
        self.state == State::Failed
    }

    /// The identity in the client's certificate, if the client presented a certificate.
    pub fn peer(&self) -> Option<Box<str>> {
        let chain = match &self.connection {
            Side::Server(connection) => connection.peer_certificates(),
            Side::Client(_) => None,
        };
        chain
            .and_then(|chain| chain.first())
            .and_then(|first| self.identity.of(first))
    }

    /// Returns the client's certificate chain and the current verifier, if the settings have changed since the last verification.
    /// Returns them only once per change.
    pub fn to_verify(&mut self) -> Option<(Vec<CertificateDer<'static>>, Arc<Clients>)> {
        let (number, terms) = self.in_force.as_ref()?.terms();
        if std::mem::replace(&mut self.verified_by, number) == number {
            return None;
        }
        let Side::Server(connection) = &self.connection else {
            return None;
        };
        let chain = connection.peer_certificates()?.to_vec();
        Some((chain, Arc::clone(terms.clients.as_ref()?)))
    }

    /// Processes received bytes. Passes plaintext to `data` and appends bytes for the peer to `out`.
    pub fn open(
        &mut self,
        received: &mut [u8],
        out: &mut BytesMut,
        data: &mut dyn FnMut(&[u8]),
    ) -> Result<(), SessionError> {
        match (self.state, received.first()) {
            (State::New, None) => return Ok(()),
            (State::New, Some(&HANDSHAKE)) => self.state = State::Handshaking,
            (State::New, Some(_)) => {
                self.state = State::Failed;
                return Err(SessionError::NotTls);
            }
            (State::Failed, _) => return Err(SessionError::NotOpen),
            (State::Handshaking | State::Open | State::Ended, _) => {}
        }
        let start = out.len();
        if let Some(opening) = &mut self.opening
            && opening.record_input(received) > TRANSCRIPT_BYTES_MAX
        {
            self.state = State::Failed;
            return Err(SessionError::TooLong);
        }
        let taken = self.take_in(received, out, data);
        if let Some(opening) = self.opening.take_if(|opening| opening.is_void()) {
            out.truncate(start);
            return self.restart_handshake(*opening, out, data);
        }
        if let Some(opening) = &mut self.opening {
            opening.count_sent(out.len() - start);
        }
        taken
    }

    /// Replays the handshake without resumption. Output that was already sent is skipped, so the client notices nothing.
    fn restart_handshake(
        &mut self,
        opening: Opening,
        out: &mut BytesMut,
        data: &mut dyn FnMut(&[u8]),
    ) -> Result<(), SessionError> {
        let (connection, mut transcript, sent_len) = opening.anew()?;
        self.connection = Side::Server(connection);
        self.incoming = Vec::new();
        let mut answer = BytesMut::new();
        let taken = self.take_in(&mut transcript, &mut answer, data);
        out.extend_from_slice(answer.get(sent_len..).unwrap_or_default());
        taken
    }

    fn take_in(
        &mut self,
        received: &mut [u8],
        out: &mut BytesMut,
        data: &mut dyn FnMut(&[u8]),
    ) -> Result<(), SessionError> {
        if self.incoming.is_empty() {
            let taken = self.process(received, out, data)?;
            self.incoming.extend_from_slice(&received[taken..]);
        } else {
            let mut incoming = std::mem::take(&mut self.incoming);
            incoming.extend_from_slice(received);
            let taken = self.process(&mut incoming, out, data)?;
            if taken < incoming.len() {
                incoming.drain(..taken);
                self.incoming = incoming;
            }
        }
        if self.incoming.len() > INCOMING_BYTES_MAX {
            self.state = State::Failed;
            return Err(SessionError::TooLong);
        }
        Ok(())
    }

    /// Appends the ClientHello to `out`.
    pub fn begin(&mut self, out: &mut BytesMut) -> Result<(), SessionError> {
        self.open(&mut [], out, &mut |_| ())
    }

    /// Encrypts all of `plain` and appends the records to `out`.
    pub fn seal(&mut self, plain: &[u8], out: &mut BytesMut) -> Result<(), SessionError> {
        self.when_writable(out, &mut |traffic, out| {
            let records = plain.len() / (16 << 10) + 1;
            fill(out, plain.len() + records * RECORD_OVERHEAD, |out| {
                traffic.encrypt(plain, out)
            })
        })
    }

    /// Appends `close_notify`, if the session can still send.
    pub fn close(&mut self, out: &mut BytesMut) {
        let _ = self.when_writable(out, &mut |traffic, out| {
            fill(out, RECORD_OVERHEAD, |out| traffic.queue_close_notify(out))
        });
    }

    /// Drives the connection with `received`. Returns the number of bytes consumed.
    fn process(
        &mut self,
        received: &mut [u8],
        out: &mut BytesMut,
        data: &mut dyn FnMut(&[u8]),
    ) -> Result<usize, SessionError> {
        let mut taken = 0;
        loop {
            // Verify before the next step, which may finish the handshake and deliver data at the same time.
            if let (Some(opening), Side::Server(connection)) = (&mut self.opening, &self.connection)
                && opening.verify(connection)
            {
                self.opening = None;
            }
            if self.opening.as_ref().is_some_and(|one| one.is_void()) {
                return Ok(received.len());
            }
            let rest = &mut received[taken..];
            let (discard, step) = match &mut self.connection {
                Side::Server(side) => step(side.process_tls_records(rest), out, data),
                Side::Client(side) => step(side.process_tls_records(rest), out, data),
            };
            taken += discard;
            match step {
                Ok(Step::Again) => {}
                Ok(Step::Blocked) => return Ok(taken),
                Ok(Step::Writable) => {
                    if self.state == State::Handshaking {
                        self.opening = None;
                        self.state = State::Open;
                    }
                    return Ok(taken);
                }
                Ok(Step::Ended) => self.state = State::Ended,
                Ok(Step::Closed) => {
                    self.state = State::Ended;
                    return Ok(received.len());
                }
                Err(e) => {
                    self.put_alert(&mut received[taken..], out);
                    return Err(e.into());
                }
            }
        }
    }

    /// Appends the alert after an error. rustls returns it on the next call, and must not be called after that.
    fn put_alert(&mut self, rest: &mut [u8], out: &mut BytesMut) {
        self.state = State::Failed;
        let (_, _) = match &mut self.connection {
            Side::Server(side) => step(side.process_tls_records(rest), out, &mut |_| ()),
            Side::Client(side) => step(side.process_tls_records(rest), out, &mut |_| ()),
        };
    }

    /// Calls `write` if the session can send application data.
    fn when_writable(
        &mut self,
        out: &mut BytesMut,
        write: &mut dyn FnMut(&mut dyn Traffic, &mut BytesMut) -> Result<(), EncryptError>,
    ) -> Result<(), SessionError> {
        if self.state == State::Failed {
            return Err(SessionError::NotOpen);
        }
        loop {
            // `incoming` is empty or holds a partial record, so this step yields no data.
            let incoming = &mut self.incoming[..];
            let step = match &mut self.connection {
                Side::Server(side) => write_step(side.process_tls_records(incoming), out, write),
                Side::Client(side) => write_step(side.process_tls_records(incoming), out, write),
            };
            let step = step.inspect_err(|error| {
                // Exhausted keys can still send `close_notify`.
                if !matches!(error, SessionError::UsedUp) {
                    self.state = State::Failed;
                }
            })?;
            match step {
                Step::Again => {}
                Step::Writable => return Ok(()),
                Step::Ended => self.state = State::Ended,
                Step::Blocked | Step::Closed => return Err(SessionError::NotOpen),
            }
        }
    }
}

/// The result of one step of the connection.
enum Step {
    /// There is more to do.
    Again,
    /// The handshake waits for the peer.
    Blocked,
    /// All input is processed, and data may be sent.
    Writable,
    /// The peer sends nothing more.
    Ended,
    /// Neither side sends anything more.
    Closed,
}

fn step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    out: &mut BytesMut,
    data: &mut dyn FnMut(&[u8]),
) -> (usize, Result<Step, rustls::Error>) {
    let UnbufferedStatus { mut discard, state } = status;
    let state = match state {
        Ok(state) => state,
        Err(e) => return (discard, Err(e)),
    };
    let step = match state {
        ConnectionState::ReadTraffic(mut traffic) => loop {
            match traffic.next_record() {
                Some(Ok(record)) => {
                    discard += record.discard;
                    data(record.payload);
                }
                Some(Err(e)) => break Err(e),
                None => break Ok(Step::Again),
            }
        },
        ConnectionState::EncodeTlsData(mut message) => encode(&mut message, out),
        ConnectionState::TransmitTlsData(message) => {
            message.done();
            Ok(Step::Again)
        }
        ConnectionState::BlockedHandshake => Ok(Step::Blocked),
        ConnectionState::WriteTraffic(_) => Ok(Step::Writable),
        ConnectionState::PeerClosed => Ok(Step::Ended),
        ConnectionState::Closed => Ok(Step::Closed),
        // Early data is not offered.
        _ => Err(rustls::Error::General("an unexpected state".to_owned())),
    };
    (discard, step)
}

/// Like [`step`], but expects no input and calls `write` if the connection is writable.
fn write_step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    out: &mut BytesMut,
    write: &mut dyn FnMut(&mut dyn Traffic, &mut BytesMut) -> Result<(), EncryptError>,
) -> Result<Step, SessionError> {
    match status {
        UnbufferedStatus {
            state: Ok(ConnectionState::WriteTraffic(mut traffic)),
            ..
        } => match write(&mut traffic, out) {
            Ok(()) => Ok(Step::Writable),
            Err(EncryptError::EncryptExhausted) => Err(SessionError::UsedUp),
            Err(EncryptError::InsufficientSize(_)) => Err(SessionError::NotOpen),
        },
        status => Ok(step(status, out, &mut |_| ()).1?),
    }
}

fn encode<Data>(
    message: &mut EncodeTlsData<'_, Data>,
    out: &mut BytesMut,
) -> Result<Step, rustls::Error> {
    let encoded = fill(out, 4 << 10, |out| {
        message.encode(out).map_err(|e| match e {
            EncodeError::InsufficientSize(e) => EncryptError::InsufficientSize(e),
            EncodeError::AlreadyEncoded => EncryptError::EncryptExhausted,
        })
    });
    match encoded {
        Ok(()) => Ok(Step::Again),
        Err(e) => Err(rustls::Error::General(e.to_string())),
    }
}

/// The write operations common to server and client connections.
trait Traffic {
    fn encrypt(&mut self, plain: &[u8], out: &mut [u8]) -> Result<usize, EncryptError>;
    fn queue_close_notify(&mut self, out: &mut [u8]) -> Result<usize, EncryptError>;
}

impl<Data> Traffic for WriteTraffic<'_, Data> {
    fn encrypt(&mut self, plain: &[u8], out: &mut [u8]) -> Result<usize, EncryptError> {
        WriteTraffic::encrypt(self, plain, out)
    }

    fn queue_close_notify(&mut self, out: &mut [u8]) -> Result<usize, EncryptError> {
        WriteTraffic::queue_close_notify(self, out)
    }
}

/// Lets `write` append to `out`. Offers `guess` bytes first, and retries once with the size that `write` requires.
fn fill(
    out: &mut BytesMut,
    guess: usize,
    mut write: impl FnMut(&mut [u8]) -> Result<usize, EncryptError>,
) -> Result<(), EncryptError> {
    let start = out.len();
    let mut room = guess;
    for _ in 0..2 {
        out.resize(start + room, 0);
        match write(&mut out[start..]) {
            Ok(written) => {
                out.truncate(start + written);
                return Ok(());
            }
            Err(EncryptError::InsufficientSize(e)) => room = e.required_size,
            Err(e) => {
                out.truncate(start);
                return Err(e);
            }
        }
    }
    out.truncate(start);
    Err(EncryptError::EncryptExhausted)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

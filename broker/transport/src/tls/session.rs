//! One TLS session, driven by the caller: bytes in, bytes out. It does no IO and holds no buffer while idle.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use rustls::ClientConfig;
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::EncryptError;

use super::certificate::Identity;
use super::fields::Fields;
use super::hello::HANDSHAKE;
use super::resumption::Opening;
use super::settings::{CurrentSettings, TlsSettings};
use super::steps::{Step, Traffic, fill, step, write_step};
use super::verifier::{Clients, advice};
use super::{flight, hello, key_exchange, port_in_name};

/// Maximum bytes buffered for an incomplete record or handshake message. A record is at most slightly over 16 KiB, and no
/// legitimate ClientHello or certificate chain reaches this limit.
const INCOMING_BYTES_MAX: usize = 32 << 10;
/// Maximum bytes received before resumption is decided: two hellos, or one hello and a certificate chain.
const TRANSCRIPT_BYTES_MAX: usize = 2 * INCOMING_BYTES_MAX;
/// An upper bound on the bytes that a record adds to its payload.
const RECORD_OVERHEAD: usize = 64;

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
    /// The settings of a server, until the first record is complete. That record may ask for other ones.
    first_terms: Option<Arc<TlsSettings>>,
    /// Present until resumption is decided, if the listener requests client certificates.
    opening: Option<Box<Opening>>,
    /// The listener's current settings, if it requests client certificates.
    in_force: Option<Arc<CurrentSettings>>,
    /// The generation of the settings that the client was last verified against.
    verified_by: u32,
    /// The most application data in one record, if the client has asked for less than usual.
    fragment_bytes: Option<u16>,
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
    pub fn server(
        in_force: &Arc<CurrentSettings>,
        identity: Identity,
    ) -> Result<Session, rustls::Error> {
        let (number, terms) = in_force.terms();
        let connection = UnbufferedServerConnection::new(Arc::clone(&terms.config))?;
        let session = Session {
            first_terms: Some(Arc::clone(&terms)),
            ..Session::new(Side::Server(connection), State::New, identity)
        };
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

    pub fn client(
        config: Arc<ClientConfig>,
        server: ServerName<'static>,
    ) -> Result<Session, rustls::Error> {
        let connection = Side::Client(UnbufferedClientConnection::new(config, server)?);
        let identity = Identity(flotte_config::listener::CertIdentity::CommonName);
        Ok(Session::new(connection, State::Handshaking, identity))
    }

    fn new(connection: Side, state: State, identity: Identity) -> Session {
        Session {
            connection,
            incoming: Vec::new(),
            state,
            identity,
            first_terms: None,
            opening: None,
            in_force: None,
            verified_by: 0,
            fragment_bytes: None,
        }
    }

    /// Whether the handshake is done.
    pub fn is_open(&self) -> bool {
        self.state == State::Open
    }

    pub fn is_handshaking(&self) -> bool {
        self.state == State::Handshaking
    }

    /// Whether the peer has sent `close_notify`.
    pub fn has_ended(&self) -> bool {
        self.state == State::Ended
    }

    pub fn has_failed(&self) -> bool {
        self.state == State::Failed
    }

    /// The identity in the client's certificate, if the client presented a certificate.
    pub fn peer(&self) -> Option<Box<str>> {
        self.identity.of(self.client_certificate()?)
    }

    /// When that certificate expires, since 1970.
    pub fn peer_expiry(&self) -> Option<Duration> {
        Fields::of(self.client_certificate()?)?.not_after()
    }

    fn client_certificate(&self) -> Option<&CertificateDer<'static>> {
        match &self.connection {
            Side::Server(connection) => connection.peer_certificates()?.first(),
            Side::Client(_) => None,
        }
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
        if self.first_terms.is_some() {
            return self.open_first(received, out, data);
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

    /// Collects the first record of a client, and adapts the session to it.
    fn open_first(
        &mut self,
        received: &[u8],
        out: &mut BytesMut,
        data: &mut dyn FnMut(&[u8]),
    ) -> Result<(), SessionError> {
        self.incoming.extend_from_slice(received);
        let Some(terms) = self
            .first_terms
            .take_if(|_| hello::has_record(&self.incoming))
        else {
            return Ok(());
        };
        let mut first = std::mem::take(&mut self.incoming);
        let hello = first.get_mut(hello::HEADER_BYTES..).unwrap_or_default();
        let special = port_in_name::hide(hello).then(port_in_name::provider);
        let provider = special.as_ref().unwrap_or(terms.config.crypto_provider());
        let provider = key_exchange::narrowed(provider, hello::groups(hello))
            .map(Arc::new)
            .or(special);
        let mut adapted = provider.map(|one| terms.with_provider(one)).transpose()?;
        // Mbed TLS asks for small fragments, but cannot join a handshake message that was cut. rustls would cut those, too.
        self.fragment_bytes = hello::max_fragment_length(hello);
        if let Some(bytes) = hello::record_size_limit(hello) {
            adapted = Some(adapted.as_ref().unwrap_or(&terms).with_records_up_to(bytes));
        }
        if let Some(terms) = adapted.map(Arc::new) {
            self.connection =
                Side::Server(UnbufferedServerConnection::new(Arc::clone(&terms.config))?);
            self.opening = self.opening.as_ref().map(|_| Box::new(Opening::new(terms)));
        }
        let start = out.len();
        self.open(&mut first, out, data)?;
        if self.fragment_bytes.is_some() {
            flight::separate_messages(&out.split_off(start), out);
        }
        Ok(())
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
        let part_bytes = self.fragment_bytes.map_or(usize::MAX, usize::from);
        self.when_writable(out, &mut |traffic, out| {
            plain.chunks(part_bytes).try_for_each(|part| {
                let records = part.len() / (16 << 10) + 1;
                fill(out, part.len() + records * RECORD_OVERHEAD, |out| {
                    traffic.encrypt(part, out)
                })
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

#[cfg(test)]
mod tests {
    use flotte_config::listener::CertIdentity;
    use parking_lot::Mutex;
    use proptest::prelude::*;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use rustls::client::ResolvesClientCert;
    use rustls::crypto::{CipherSuiteCommon, aws_lc_rs};
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::server::ProducesTickets;
    use rustls::sign::CertifiedKey;
    use rustls::version::{TLS12, TLS13};
    use rustls::{
        HandshakeKind, NamedGroup, RootCertStore, ServerConfig, SignatureScheme,
        SupportedCipherSuite, Tls12CipherSuite,
    };

    use super::*;
    use crate::tls::settings::TlsSettings;
    use crate::tls::trust::Trust;
    use crate::tls::verifier::ClientRules;

    struct Pair {
        server: Session,
        client: Session,
        /// Bytes in flight.
        to_server: BytesMut,
        to_client: BytesMut,
        at_server: Vec<u8>,
        at_client: Vec<u8>,
        /// Sent by the client together with the end of its handshake.
        first: &'static [u8],
    }

    fn certificate(name: &str) -> (CertificateDer<'static>, PrivateKeyDer<'static>) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        let cert = params.self_signed(&key).unwrap();
        (
            cert.der().clone(),
            PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
        )
    }

    fn pair(version: &'static rustls::SupportedProtocolVersion) -> Pair {
        let (cert, key) = certificate("server");
        let provider = Arc::new(aws_lc_rs::default_provider());
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![cert.clone()], key)
            .unwrap();
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots(&cert))
            .with_no_client_auth();
        Pair::new(&in_force(server, None), &client.into())
    }

    fn in_force(config: ServerConfig, clients: Option<Arc<Clients>>) -> Arc<CurrentSettings> {
        Arc::new(CurrentSettings::new(Arc::new(TlsSettings::new(
            config, clients,
        ))))
    }

    fn roots(cert: &CertificateDer<'static>) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(cert.clone()).unwrap();
        roots
    }

    impl Pair {
        fn new(server: &Arc<CurrentSettings>, client: &Arc<ClientConfig>) -> Pair {
            let identity = Identity(CertIdentity::CommonName);
            let name = "localhost".try_into().unwrap();
            let mut pair = Pair {
                server: Session::server(server, identity).unwrap(),
                client: Session::client(Arc::clone(client), name).unwrap(),
                to_server: BytesMut::new(),
                to_client: BytesMut::new(),
                at_server: Vec::new(),
                at_client: Vec::new(),
                first: b"",
            };
            pair.client.begin(&mut pair.to_server).unwrap();
            pair
        }

        /// Exchanges bytes in chunks of size `piece` until nothing is in flight.
        fn run(&mut self, piece: usize) {
            self.try_run(piece).unwrap();
        }

        /// Like `run`, but returns the server's error.
        fn try_run(&mut self, piece: usize) -> Result<(), SessionError> {
            while !self.to_server.is_empty() || !self.to_client.is_empty() {
                for mut piece in std::mem::take(&mut self.to_server)
                    .chunks(piece)
                    .map(<[u8]>::to_vec)
                {
                    let data = &mut |bytes: &[u8]| self.at_server.extend_from_slice(bytes);
                    self.server.open(&mut piece, &mut self.to_client, data)?;
                }
                for mut piece in std::mem::take(&mut self.to_client)
                    .chunks(piece)
                    .map(<[u8]>::to_vec)
                {
                    let data = &mut |bytes: &[u8]| self.at_client.extend_from_slice(bytes);
                    self.client
                        .open(&mut piece, &mut self.to_server, data)
                        .unwrap();
                }
                if self.client.is_open() && !self.first.is_empty() {
                    let first = std::mem::take(&mut self.first);
                    self.client.seal(first, &mut self.to_server).unwrap();
                }
            }
            Ok(())
        }
    }

    /// A verifier that trusts only this certificate.
    fn trusting(cert: &CertificateDer<'static>) -> Arc<Clients> {
        let trust = Trust::new(std::slice::from_ref(cert), None).unwrap();
        Arc::new(Clients::new(trust, ClientRules::default()))
    }

    /// Builds server settings that share their ticket keys and each trust one client.
    struct Judging {
        cert: CertificateDer<'static>,
        key: PrivateKeyDer<'static>,
        version: &'static rustls::SupportedProtocolVersion,
        ticketer: Arc<dyn ProducesTickets>,
    }

    impl Judging {
        fn new(version: &'static rustls::SupportedProtocolVersion) -> Judging {
            let (cert, key) = certificate("server");
            Judging {
                cert,
                key,
                version,
                ticketer: aws_lc_rs::Ticketer::new().unwrap(),
            }
        }

        /// Trusts `device`. Supports only the key exchange group `group`, or all groups if it is `None`.
        fn trusting(
            &self,
            device: &CertificateDer<'static>,
            group: Option<NamedGroup>,
        ) -> Arc<CurrentSettings> {
            let clients = trusting(device);
            let mut provider = aws_lc_rs::default_provider();
            let groups = &mut provider.kx_groups;
            groups.retain(|one| group.is_none_or(|group| one.name() == group));
            let mut config = ServerConfig::builder_with_provider(provider.into())
                .with_protocol_versions(&[self.version])
                .unwrap()
                .with_client_cert_verifier(Arc::clone(&clients) as _)
                .with_single_cert(vec![self.cert.clone()], self.key.clone_key())
                .unwrap();
            config.ticketer = Arc::clone(&self.ticketer);
            in_force(config, Some(clients))
        }
    }

    /// The certificates that a client presents in successive handshakes, last element first.
    #[derive(Debug)]
    struct Certificates(Mutex<Vec<Arc<CertifiedKey>>>);

    impl ResolvesClientCert for Certificates {
        fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
            self.0.lock().pop()
        }

        fn has_certs(&self) -> bool {
            true
        }
    }

    #[test]
    fn resuming_an_invalidated_session_requires_the_current_certificate() {
        // A client that guesses the wrong key exchange group must send a second hello.
        let other_groups = [Some(NamedGroup::secp384r1), Some(NamedGroup::secp256r1)];
        for (version, groups) in [
            (&TLS12, [None; 2]),
            (&TLS13, [None; 2]),
            (&TLS13, other_groups),
        ] {
            for piece in [1, 100, 1 << 20] {
                let server = Judging::new(version);
                let (old, new) = (certificate("old"), certificate("new"));
                let certified =
                    |(cert, key): &(CertificateDer<'static>, PrivateKeyDer<'static>)| {
                        let chain = vec![cert.clone()];
                        let certified = CertifiedKey::from_der(
                            chain,
                            key.clone_key(),
                            &aws_lc_rs::default_provider(),
                        )
                        .unwrap();
                        Arc::new(certified)
                    };
                let shown = [&new, &new, &old].map(certified).to_vec();
                let client =
                    ClientConfig::builder_with_provider(key_exchange::client_provider().into())
                        .with_protocol_versions(&[version])
                        .unwrap()
                        .with_root_certificates(roots(&server.cert))
                        .with_client_cert_resolver(Arc::new(Certificates(Mutex::new(shown))));
                let client = Arc::new(client);
                let arrive = |in_force: &Arc<CurrentSettings>| {
                    let mut pair = Pair::new(in_force, &client);
                    pair.first = b"CONNECT";
                    let arrived = pair.try_run(piece);
                    (pair, arrived)
                };
                let (first, second) = (
                    server.trusting(&old.0, groups[0]),
                    server.trusting(&new.0, groups[1]),
                );
                let retried = match groups[0] {
                    None => HandshakeKind::Full,
                    Some(_) => HandshakeKind::FullWithHelloRetryRequest,
                };
                for (in_force, name, kind) in [
                    (&first, "old", retried),
                    (&first, "old", HandshakeKind::Resumed),
                    (&second, "new", retried),
                    (&second, "new", HandshakeKind::Resumed),
                ] {
                    let (pair, arrived) = arrive(in_force);
                    arrived.unwrap();
                    assert_eq!(pair.server.peer().as_deref(), Some(name), "{version:?}");
                    assert_eq!(pair.at_server, b"CONNECT");
                    let Side::Server(connection) = &pair.server.connection else {
                        unreachable!("this is the server side");
                    };
                    assert_eq!(connection.handshake_kind(), Some(kind), "{version:?}");
                }
                // Now the old certificate is trusted again, but the client has only the new certificate.
                let (pair, arrived) = arrive(&first);
                assert!(
                    matches!(
                        arrived,
                        Err(SessionError::Tls(rustls::Error::InvalidCertificate(_)))
                    ),
                    "{version:?}: {arrived:?}"
                );
                assert!(!pair.to_client.is_empty() && !pair.server.is_open());
                assert_eq!(pair.server.peer(), None);
                assert_eq!(pair.at_server, b"", "data released before verification");
            }
        }
    }

    #[test]
    fn the_first_key_exchange_group_of_the_client_is_used_without_a_second_hello() {
        for (version, first) in [
            (&TLS12, 0),
            (&TLS12, 1),
            (&TLS13, 0),
            (&TLS13, 1),
            (&TLS13, 2),
            (&TLS13, 3),
        ] {
            let (server, device) = (Judging::new(version), certificate("device"));
            let mut provider = key_exchange::client_provider();
            provider.kx_groups.rotate_left(first);
            let wanted = provider.kx_groups[0].name();
            let client = ClientConfig::builder_with_provider(provider.into())
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(roots(&server.cert))
                .with_client_auth_cert(vec![device.0.clone()], device.1)
                .unwrap();
            let mut pair = Pair::new(&server.trusting(&device.0, None), &client.into());
            pair.run(100);
            let Side::Server(connection) = &pair.server.connection else {
                unreachable!("this is the server side");
            };
            assert_eq!(
                connection.negotiated_key_exchange_group().unwrap().name(),
                wanted
            );
            assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
        }
    }

    #[test]
    fn bulk_data_may_arrive_with_the_end_of_the_handshake() {
        // The second case forces a HelloRetryRequest.
        for group in [None, Some(NamedGroup::secp384r1)] {
            let (server, device) = (Judging::new(&TLS13), certificate("device"));
            let client =
                ClientConfig::builder_with_provider(key_exchange::client_provider().into())
                    .with_protocol_versions(&[&TLS13])
                    .unwrap()
                    .with_root_certificates(roots(&server.cert))
                    .with_client_auth_cert(vec![device.0.clone()], device.1)
                    .unwrap();
            let mut pair = Pair::new(&server.trusting(&device.0, group), &client.into());
            pair.first = &[7; TRANSCRIPT_BYTES_MAX];
            pair.run(1 << 20);
            assert!(pair.at_server == [7; TRANSCRIPT_BYTES_MAX], "{group:?}");
        }
    }

    #[test]
    fn exhausted_keys_close_the_session_with_a_reason_and_a_final_record() {
        const LIMIT: u64 = 10;
        let suite = aws_lc_rs::cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256;
        let SupportedCipherSuite::Tls12(suite) = suite else {
            panic!("this is a TLS 1.2 suite");
        };
        let worn = Tls12CipherSuite {
            common: CipherSuiteCommon {
                suite: suite.common.suite,
                hash_provider: suite.common.hash_provider,
                confidentiality_limit: LIMIT,
            },
            prf_provider: suite.prf_provider,
            kx: suite.kx,
            sign: suite.sign,
            aead_alg: suite.aead_alg,
        };
        let mut provider = aws_lc_rs::default_provider();
        provider.cipher_suites = vec![SupportedCipherSuite::Tls12(Box::leak(Box::new(worn)))];
        let (cert, key) = certificate("server");
        let server = ServerConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&[&TLS12])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![cert.clone()], key)
            .unwrap();
        let client = ClientConfig::builder_with_provider(key_exchange::client_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots(&cert))
            .with_no_client_auth();
        let mut pair = Pair::new(&in_force(server, None), &client.into());
        pair.run(1 << 20);
        let ended = (0..=LIMIT).find_map(|_| pair.server.seal(b"x", &mut pair.to_client).err());
        assert!(matches!(ended, Some(SessionError::UsedUp)), "{ended:?}");
        pair.server.close(&mut pair.to_client);
        pair.run(1 << 20);
        assert!(!pair.at_client.is_empty() && pair.client.has_ended());
    }

    #[test]
    fn data_flows_both_ways_in_both_versions_for_any_split() {
        for version in [&TLS12, &TLS13] {
            for piece in [1, 1_000, 1 << 20] {
                let mut pair = pair(version);
                pair.run(piece);
                assert!(pair.server.is_open() && pair.client.is_open());
                let long: Vec<u8> = (0..40_000_u32).map(|at| at as u8).collect();
                pair.client.seal(b"ping", &mut pair.to_server).unwrap();
                pair.server.seal(&long, &mut pair.to_client).unwrap();
                pair.run(piece);
                assert_eq!(pair.at_server, b"ping");
                assert!(pair.at_client == long);
                assert_eq!(pair.server.incoming.capacity(), 0, "idle");
            }
        }
    }

    #[test]
    fn writing_works_while_a_record_is_partly_received() {
        let mut pair = pair(&TLS13);
        pair.run(1 << 20);
        pair.client
            .seal(b"from the client", &mut pair.to_server)
            .unwrap();
        let mut record = std::mem::take(&mut pair.to_server);
        let (first, rest) = record.split_at_mut(9);
        let mut data = Vec::new();
        pair.server
            .open(first, &mut pair.to_client, &mut |bytes| {
                data.extend_from_slice(bytes)
            })
            .unwrap();
        pair.server
            .seal(b"from the server", &mut pair.to_client)
            .unwrap();
        pair.server
            .open(rest, &mut pair.to_client, &mut |bytes| {
                data.extend_from_slice(bytes)
            })
            .unwrap();
        pair.run(1 << 20);
        assert_eq!(
            (&data[..], &pair.at_client[..]),
            (&b"from the client"[..], &b"from the server"[..])
        );
    }

    #[test]
    fn a_close_is_reported() {
        let mut pair = pair(&TLS13);
        pair.run(1 << 20);
        pair.client.seal(b"last", &mut pair.to_server).unwrap();
        pair.client.close(&mut pair.to_server);
        pair.run(1 << 20);
        assert_eq!(pair.at_server, b"last");
        assert!(pair.server.has_ended() && !pair.client.has_ended());
        pair.server.close(&mut pair.to_client);
        pair.run(1 << 20);
        assert!(pair.client.has_ended());
    }

    #[test]
    fn non_tls_input_gets_no_response() {
        let mut pair = pair(&TLS13);
        let mut out = BytesMut::new();
        let error = pair
            .server
            .open(&mut b"\x10\x0C\x00\x04MQTT".to_vec(), &mut out, &mut |_| ());
        assert!(matches!(error, Err(SessionError::NotTls)), "{error:?}");
        assert!(out.is_empty());
    }

    #[test]
    fn a_failed_handshake_gets_an_alert() {
        let mut pair = pair(&TLS13);
        let mut hello = pair.to_server.to_vec();
        // The session id is longer than the message.
        hello[43] = 0xFF;
        let mut out = BytesMut::new();
        let error = pair.server.open(&mut hello, &mut out, &mut |_| ());
        assert!(matches!(error, Err(SessionError::Tls(_))), "{error:?}");
        assert_eq!((out[0], out.len()), (0x15, 7), "an alert");
        let mut out = BytesMut::new();
        pair.server
            .open(b"\x16".to_vec().as_mut(), &mut out, &mut |_| ())
            .unwrap_err();
    }

    #[test]
    fn a_hello_that_never_ends_is_refused() {
        let mut pair = pair(&TLS13);
        let mut out = BytesMut::new();
        // A client hello of 60,000 bytes in records of 16,000.
        let mut bytes = Vec::new();
        for at in 0..3 {
            bytes.extend([0x16, 3, 1, 0x3E, 0x80]);
            let mut record = vec![0; 16_000];
            if at == 0 {
                record[..4].copy_from_slice(&[1, 0, 0xEA, 0x60]);
            }
            bytes.extend(record);
        }
        let mut end = Ok(());
        for piece in bytes.chunks_mut(1_000) {
            end = pair.server.open(piece, &mut out, &mut |_| ());
            if end.is_err() {
                break;
            }
            assert!(pair.server.incoming.len() <= INCOMING_BYTES_MAX);
        }
        assert!(matches!(end, Err(SessionError::TooLong)), "{end:?}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn arbitrary_input_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..300), at in 0..200_usize, open: bool) {
            let mut pair = pair(&TLS13);
            let mut received = if open {
                pair.run(1 << 20);
                let mut record = BytesMut::new();
                pair.client.seal(b"something that is long enough", &mut record).unwrap();
                record.to_vec()
            } else {
                pair.to_server.to_vec()
            };
            for (place, byte) in received.iter_mut().skip(at).zip(&bytes) {
                *place ^= byte;
            }
            let mut out = BytesMut::new();
            let _ = pair.server.open(&mut received, &mut out, &mut |_| ());
            let _ = pair.server.open(&mut bytes.clone(), &mut out, &mut |_| ());
            let _ = pair.server.seal(b"anything", &mut out);
            pair.server.close(&mut out);
        }
    }
}

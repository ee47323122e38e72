//! Tests of handshakes, of records split at any position, and of damaged records.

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
    HandshakeKind, NamedGroup, RootCertStore, ServerConfig, SignatureScheme, SupportedCipherSuite,
    Tls12CipherSuite,
};

use super::*;
use crate::config::listener::{CertIdentity, ClientCert, CrlExpired};
use crate::transport::tls::settings::TlsSettings;
use crate::transport::tls::verifier::Trust;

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
    let key = KeyPair::generate().unwrap();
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
    let trust = Trust {
        authorities: roots(cert),
        client_cert: ClientCert::Required,
        lists: None,
        crl_expired: CrlExpired::Accept,
    };
    let provider = Arc::new(aws_lc_rs::default_provider());
    Arc::new(Clients::new(trust, &provider).unwrap())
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
            let certified = |(cert, key): &(CertificateDer<'static>, PrivateKeyDer<'static>)| {
                let chain = vec![cert.clone()];
                let certified =
                    CertifiedKey::from_der(chain, key.clone_key(), &aws_lc_rs::default_provider())
                        .unwrap();
                Arc::new(certified)
            };
            let shown = [&new, &new, &old].map(certified).to_vec();
            let client = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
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
fn bulk_data_may_arrive_with_the_end_of_the_handshake() {
    // The second case forces a HelloRetryRequest.
    for group in [None, Some(NamedGroup::secp384r1)] {
        let (server, device) = (Judging::new(&TLS13), certificate("device"));
        let client = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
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
    let client = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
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

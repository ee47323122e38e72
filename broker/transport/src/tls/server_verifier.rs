//! Verifies the certificate of a server. Beyond what rustls takes, that may be a self-signed certificate that is itself in the file
//! of CAs, and on request an old kind of certificate.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use super::certificate;
use super::signatures::Signatures;
use super::trust::{Purpose, Trust, check_trusted};
use super::verifier::OldKind;

#[derive(Debug)]
pub struct Servers {
    trust: Trust,
    /// X.509 v1 is accepted, and a host that is only in the common name.
    pub takes_old: bool,
    pub takes_any_name: bool,
    signatures: Signatures,
}

impl Servers {
    pub fn new(trust: Trust) -> Self {
        Servers {
            trust,
            takes_old: false,
            takes_any_name: false,
            signatures: Signatures::default(),
        }
    }
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chained = self.trust.verify(own, intermediates, Purpose::Server, now);
        if self.takes_any_name && chained.is_ok() {
            return Ok(ServerCertVerified::assertion());
        }
        let error = match chained.and_then(|()| verify_server_name(&own.try_into()?, name)) {
            Ok(()) => return Ok(ServerCertVerified::assertion()),
            Err(error @ Error::InvalidCertificate(CertificateError::Revoked)) => return Err(error),
            Err(error) => error,
        };
        let has_name = self.takes_any_name || certificate::is_for_host(own, &name.to_str());
        if self.trust.contains(own) && certificate::is_self_issued(own) {
            check_trusted(own, Purpose::Server, now)?;
        } else if !certificate::host_names(own).is_empty() {
            return Err(error);
        } else if self.takes_old {
            self.trust
                .verify_old(own, intermediates, Purpose::Server, now)?;
        } else if certificate::is_version_1(own) {
            return Err(OldKind::Version1.into());
        } else {
            let lacks_name = matches!(
                error,
                Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })
            );
            return Err(if lacks_name && has_name {
                OldKind::CommonNameOnly.into()
            } else {
                error
            });
        }
        has_name
            .then(ServerCertVerified::assertion)
            .ok_or(CertificateError::NotValidForName.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.of_tls_12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.of_tls_13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.0.supported_schemes()
    }
}

//! Verifies client certificates against the trusted CAs and their revocation lists.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertRevocationListError, CertificateError, DigitallySignedStruct, DistinguishedName, Error,
    OtherError, SignatureScheme,
};

use super::signatures::Signatures;
use super::trust::{Purpose, Trust};
use super::{certificate, port_in_name};

/// What a listener asks of its clients, beyond a chain to its CAs.
#[derive(Debug, Default)]
pub struct ClientRules {
    /// A client may come without a certificate.
    pub is_optional: bool,
    /// X.509 v1 is accepted.
    pub takes_old: bool,
}

/// Verifies client certificates.
#[derive(Debug)]
pub struct Clients {
    pub trust: Trust,
    rules: ClientRules,
    subjects: Vec<DistinguishedName>,
    signatures: Signatures,
}

/// A kind of certificate that is accepted only on request.
#[derive(Debug, thiserror::Error)]
pub enum OldKind {
    #[error("X.509 v1")]
    Version1,
    #[error("no alternative name")]
    CommonNameOnly,
}

impl From<OldKind> for Error {
    fn from(kind: OldKind) -> Error {
        CertificateError::Other(OtherError(Arc::new(kind))).into()
    }
}

impl Clients {
    pub fn new(trust: Trust, rules: ClientRules) -> Clients {
        Clients {
            subjects: trust.subjects(),
            trust,
            rules,
            signatures: Signatures::default(),
        }
    }

    /// Whether a previously accepted chain is valid at time `at`. An empty chain passes: it cannot expire or be revoked.
    pub fn still_take(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> bool {
        let Some((first, others)) = chain.split_first() else {
            return true;
        };
        self.verify_client_cert(first, others, at).is_ok()
    }
}

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        !self.rules.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !certificate::is_version_1(end_entity) {
            self.trust
                .verify(end_entity, intermediates, Purpose::Client, now)?;
        } else if self.rules.takes_old {
            self.trust
                .verify_old(end_entity, intermediates, Purpose::Client, now)?;
        } else {
            return Err(OldKind::Version1.into());
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let verify = |message: &[u8]| self.signatures.of_tls_12(message, cert, dss);
        verify(message).or_else(|_| verify(&port_in_name::restored(message)))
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

/// A hint to append to a rustls error. rustls knows neither our configuration keys nor the certificate tools.
pub fn advice(error: &Error) -> &'static str {
    let error = match error {
        Error::InvalidCertificate(error) => error,
        Error::InvalidCertRevocationList(CertRevocationListError::IssuerInvalidForCrl) => {
            return ": a CA has a list in `tls.crl`, but its certificate lacks the key usage cRLSign";
        }
        _ => return "",
    };
    match error {
        CertificateError::UnknownRevocationStatus => {
            ": `tls.crl` has no revocation list of the authority that issued the certificate, or only one for a distribution point \
             that the certificate does not name"
        }
        CertificateError::ExpiredRevocationList
        | CertificateError::ExpiredRevocationListContext { .. } => {
            ": a revocation list in `tls.crl` is past its next update"
        }
        CertificateError::Other(other)
            if matches!(other.0.downcast_ref(), Some(OldKind::Version1)) =>
        {
            ": this is an X.509 v1 certificate; issue it again as v3, by running `openssl x509 -req` with `-extfile`, or set \
             `tls.old_certificates` of the listener or bridge"
        }
        CertificateError::Other(other) if other.0.is::<OldKind>() => {
            ": the host is only in the common name; issue the certificate again with a subjectAltName, or set \
             `tls.old_certificates` of the bridge"
        }
        // rustls has no variant for this webpki error.
        CertificateError::Other(other) if other.0.to_string() == "CaUsedAsEndEntity" => {
            ": this is a CA certificate, as made by `openssl req -x509`; use it to issue a client certificate"
        }
        _ => "",
    }
}

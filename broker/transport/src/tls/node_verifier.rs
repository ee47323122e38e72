//! Decides whether a certificate belongs to a node. The rule is the same in both directions: a trusted CA has signed it, it is
//! valid for both server and client authentication, and it has a listed name.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};

use super::certificate;
use super::signatures::Signatures;
use super::trust::{Purpose, Trust};

/// Why a certificate is not a node's. The text continues "the certificate".
#[derive(Debug, thiserror::Error)]
pub(super) enum NotANode {
    #[error("is not signed by a CA in `cluster.tls.ca`")]
    Authority,
    #[error("must allow both server and client authentication (extendedKeyUsage)")]
    Usage,
    #[error("has expired: renew it, or its CA if that has expired")]
    Expired,
    #[error("is not valid yet: check the clocks")]
    Early,
    #[error("has no alternative name that is in `cluster.tls.names`; it has {0:?}")]
    Name(Vec<String>),
    #[error("cannot be verified, and must be X.509 v3 and not a CA: {0}")]
    Other(Error),
}

impl From<Error> for NotANode {
    fn from(error: Error) -> Self {
        use CertificateError as C;
        let Error::InvalidCertificate(why) = &error else {
            return Self::Other(error);
        };
        match why {
            C::UnknownIssuer | C::BadSignature => Self::Authority,
            C::InvalidPurpose | C::InvalidPurposeContext { .. } => Self::Usage,
            C::Expired | C::ExpiredContext { .. } => Self::Expired,
            C::NotValidYet | C::NotValidYetContext { .. } => Self::Early,
            _ => Self::Other(error),
        }
    }
}

impl From<NotANode> for Error {
    fn from(why: NotANode) -> Self {
        CertificateError::Other(OtherError(Arc::new(why))).into()
    }
}

#[derive(Debug)]
pub(super) struct NodeVerifier {
    pub trust: Trust,
    names: Vec<String>,
    signatures: Signatures,
}

impl NodeVerifier {
    pub fn new(trust: Trust, names: Vec<String>) -> Self {
        NodeVerifier {
            trust,
            names,
            signatures: Signatures::default(),
        }
    }

    pub fn check(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), NotANode> {
        self.trust.verify(own, issuers, Purpose::Client, now)?;
        self.trust.verify(own, issuers, Purpose::Server, now)?;
        let names = certificate::host_names(own);
        let is_listed = |name: &String| self.names.iter().any(|pattern| matches(pattern, name));
        match names.iter().any(is_listed) {
            true => Ok(()),
            false => Err(NotANode::Name(names)),
        }
    }
}

/// A wildcard in the certificate's `name` has no special meaning. Case matters only in URIs.
fn matches(pattern: &str, name: &str) -> bool {
    let (pattern, name) = match pattern.contains('/') {
        true => (pattern.to_owned(), name.to_owned()),
        false => (pattern.to_ascii_lowercase(), name.to_ascii_lowercase()),
    };
    let Some((before, after)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let middle = name
        .strip_prefix(before)
        .and_then(|rest| rest.strip_suffix(after));
    middle.is_some_and(|middle| !middle.is_empty() && !middle.contains(['.', '/', ':']))
}

/// The methods that the verifier traits of both sides have in common.
macro_rules! signature_checks {
    ($($method:ident),*) => {
        $(fn $method(&self, message: &[u8], own: &CertificateDer<'_>, signed: &DigitallySignedStruct)
            -> Result<HandshakeSignatureValid, Error> {
            rustls::crypto::$method(message, own, signed, &self.signatures.0)
        })*

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.signatures.0.supported_schemes()
        }
    };
}

impl ClientCertVerifier for NodeVerifier {
    signature_checks!(verify_tls12_signature, verify_tls13_signature);

    /// A stranger does not learn which CAs are trusted.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(own, issuers, now)?;
        Ok(ClientCertVerified::assertion())
    }
}

impl ServerCertVerifier for NodeVerifier {
    signature_checks!(verify_tls12_signature, verify_tls13_signature);

    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _address: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(own, issuers, now)?;
        Ok(ServerCertVerified::assertion())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_a_part_of_one_label() {
        for (pattern, name, expected) in [
            ("n1.example", "N1.Example", true),
            ("n1.example", "*.example", false),
            ("*.example", "*.example", true),
            ("*.example", "n1.example", true),
            ("*.example", "a.n1.example", false),
            ("*.example", ".example", false),
            ("*.example", "urn:x.example", false),
            ("*.example", "n1.example.org", false),
            ("n*.example", "device.example", false),
            ("aa*aa", "aaa", false),
            ("10.0.0.*", "10.0.0.7", true),
            ("spiffe://a/node/*", "spiffe://a/node/1", true),
            ("spiffe://a/node/*", "spiffe://a/Node/1", false),
            ("spiffe://a/*", "spiffe://a/device/1", false),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
    }
}

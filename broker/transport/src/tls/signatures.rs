//! Verifies signatures, also with the key of an X.509 v1 certificate, which rustls cannot parse.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use rustls::{CertificateError, DigitallySignedStruct, Error};
use x509_cert::SubjectPublicKeyInfo;
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::{Decode as _, Encode as _, Reader as _, SliceReader};

use super::certificate;

/// The signature algorithms of the provider.
#[derive(Debug, Clone, Copy)]
pub struct Signatures(pub WebPkiSupportedAlgorithms);

impl Default for Signatures {
    fn default() -> Self {
        Self(crypto::aws_lc_rs::default_provider().signature_verification_algorithms)
    }
}

impl Signatures {
    pub fn of_tls_12(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, cert, signed, &self.0).or_else(|error| {
            let key = version_1_key(cert).and_then(|key| SubjectPublicKeyInfo::from_der(&key).ok());
            let of_scheme = self
                .0
                .mapping
                .iter()
                .filter(|(scheme, _)| *scheme == signed.scheme);
            let algorithms = of_scheme.flat_map(|(_, algorithms)| *algorithms);
            match is_valid(algorithms, &key.ok_or(error)?, message, signed.signature()) {
                true => Ok(HandshakeSignatureValid::assertion()),
                false => Err(CertificateError::BadSignature.into()),
            }
        })
    }

    pub fn of_tls_13(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, cert, signed, &self.0).or_else(|error| {
            let key = version_1_key(cert).ok_or(error)?;
            crypto::verify_tls13_signature_with_raw_key(message, &key.into(), signed, &self.0)
        })
    }

    /// Tells whether `key` has signed a certificate or a revocation list.
    pub fn is_signed_by(&self, der: &[u8], key: &[u8]) -> bool {
        let check = || {
            let key = SubjectPublicKeyInfo::from_der(key).ok()?;
            let mut parts = SliceReader::new(AnyRef::from_der(der).ok()?.value()).ok()?;
            let content = parts.tlv_bytes().ok()?;
            let named = AnyRef::decode(&mut parts).ok()?;
            let signature = BitStringRef::decode(&mut parts).ok()?;
            let algorithms = self
                .0
                .all
                .iter()
                .filter(|one| *one.signature_alg_id() == *named.value());
            Some(is_valid(algorithms, &key, content, signature.as_bytes()?))
        };
        check().unwrap_or(false)
    }
}

fn version_1_key(cert: &[u8]) -> Option<Vec<u8>> {
    certificate::public_key(cert).filter(|_| certificate::is_version_1(cert))
}

fn is_valid<'a>(
    mut algorithms: impl Iterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
    key: &SubjectPublicKeyInfo,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let kind = key.algorithm.to_der().unwrap_or_default();
    let (Ok(kind), Some(key)) = (AnyRef::from_der(&kind), key.subject_public_key.as_bytes()) else {
        return false;
    };
    algorithms.any(|one| {
        *one.public_key_alg_id() == *kind.value()
            && one.verify_signature(key, message, signature).is_ok()
    })
}

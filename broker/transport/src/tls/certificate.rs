//! Reads the identity and the validity period from a certificate. Trust is verified earlier, by other code.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::SystemTime;

use flotte_config::listener::CertIdentity;
use flotte_mqtt::ByteStr;
use x509_cert::der::oid::AssociatedOid as _;
use x509_cert::der::{Decode as _, Encode as _, asn1};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};
use x509_cert::{Certificate, Version};

use super::openssl_name;

/// Extracts the configured kind of identity from certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity(pub CertIdentity);

impl Identity {
    /// The identity in a certificate. Returns `None` if it is missing or is not a valid user name.
    pub fn of(self, der: &[u8]) -> Option<Box<str>> {
        let certificate = Certificate::from_der(der).ok()?;
        let name = match self.0 {
            CertIdentity::CommonName => common_name(&certificate)?,
            CertIdentity::DistinguishedName => certificate.tbs_certificate().subject().to_string(),
            CertIdentity::OpensslName => {
                openssl_name::spell(certificate.tbs_certificate().subject())?
            }
            CertIdentity::AlternativeName => alternative_name(&certificate)?,
        };
        // The rules of a user name in CONNECT [MQTT-1.5.4-1], [MQTT-1.5.4-2].
        let is_name = !name.is_empty() && ByteStr::try_from(name.as_str()).is_ok();
        is_name.then(|| name.into_boxed_str())
    }
}

/// What operators need to know about a certificate that a node presents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The distinguished name, or the alternative names if that is empty.
    pub subject: String,
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl Summary {
    /// Returns `None` if the certificate cannot be decoded.
    pub(super) fn of(der: &[u8]) -> Option<Summary> {
        let (not_before, not_after) = holds(der)?;
        let name = Identity(CertIdentity::DistinguishedName).of(der);
        Some(Summary {
            subject: name.map_or_else(|| host_names(der).join(", "), String::from),
            not_before,
            not_after,
        })
    }
}

/// The start and end of a certificate's validity period.
pub fn holds(der: &[u8]) -> Option<(SystemTime, SystemTime)> {
    let certificate = Certificate::from_der(der).ok()?;
    let validity = certificate.tbs_certificate().validity();
    let (begin, end) = (validity.not_before, validity.not_after);
    Some((begin.to_system_time(), end.to_system_time()))
}

/// Whether a certificate is X.509 v1, which has no extensions.
pub fn is_version_1(der: &[u8]) -> bool {
    Certificate::from_der(der)
        .is_ok_and(|certificate| certificate.tbs_certificate().version() == Version::V1)
}

/// The public key of a certificate, with its algorithm.
pub fn public_key(der: &[u8]) -> Option<Vec<u8>> {
    let certificate = Certificate::from_der(der).ok()?;
    let key = certificate.tbs_certificate().subject_public_key_info();
    key.to_der().ok()
}

/// All subject alternative names of type DNS, URI or IP address.
pub fn host_names(der: &[u8]) -> Vec<String> {
    let certificate = Certificate::from_der(der).ok();
    let names = certificate.as_ref().and_then(alternative_names);
    let is_host = |name: &&GeneralName| !matches!(name, GeneralName::Rfc822Name(_));
    let hosts = names.iter().flatten().filter(is_host);
    hosts.filter_map(name_text).collect()
}

/// Whether a certificate names a host. The common name counts only if no alternative name is a host (RFC 6125, section 6.4.4).
pub fn is_for_host(der: &[u8], host: &str) -> bool {
    server_names(der)
        .iter()
        .any(|pattern| is_match(pattern, host))
}

/// The hosts that the certificate of a server is for.
pub fn server_names(der: &[u8]) -> Vec<String> {
    let names = host_names(der);
    let common = Identity(CertIdentity::CommonName)
        .of(der)
        .filter(|_| names.is_empty());
    names.into_iter().chain(common.map(String::from)).collect()
}

/// A `*` at the start of `pattern` stands for one label of a host name. The final dot of `host` does not count.
pub fn is_match(pattern: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let is_name = host.parse::<IpAddr>().is_err();
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, rest))) => {
            is_name && domain.contains('.') && domain.eq_ignore_ascii_case(rest)
        }
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

/// Whether the subject of `issuer` is the issuer of `der`. The signature is not checked.
pub fn is_issued_by(der: &[u8], issuer: &[u8]) -> bool {
    let both = Certificate::from_der(der)
        .ok()
        .zip(Certificate::from_der(issuer).ok());
    both.is_some_and(|(one, issuer)| {
        one.tbs_certificate().issuer() == issuer.tbs_certificate().subject()
    })
}

pub fn is_self_issued(der: &[u8]) -> bool {
    is_issued_by(der, der)
}

fn common_name(certificate: &Certificate) -> Option<String> {
    const COMMON_NAME: asn1::ObjectIdentifier = asn1::ObjectIdentifier::new_unwrap("2.5.4.3");
    let subject = certificate.tbs_certificate().subject();
    let mut names = subject.iter().filter(|part| part.oid == COMMON_NAME);
    let name = names.next()?;
    // Two common names are ambiguous.
    if names.next().is_some() {
        return None;
    }
    let name: DirectoryString = name.value.decode_as().ok()?;
    Some(name.value().to_string())
}

/// The first subject alternative name of type DNS, e-mail, URI or IP address.
fn alternative_name(certificate: &Certificate) -> Option<String> {
    alternative_names(certificate)?.iter().find_map(name_text)
}

fn alternative_names(certificate: &Certificate) -> Option<Vec<GeneralName>> {
    let mut extensions = certificate.tbs_certificate().extensions()?.iter();
    let names = extensions.find(|extension| extension.extn_id == SubjectAltName::OID)?;
    let names = SubjectAltName::from_der(names.extn_value.as_bytes()).ok()?;
    Some(names.0)
}

fn name_text(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name)
        | GeneralName::Rfc822Name(name)
        | GeneralName::UniformResourceIdentifier(name) => Some(name.to_string()),
        GeneralName::IpAddress(address) => address_text(address.as_bytes()),
        _ => None,
    }
}

fn address_text(bytes: &[u8]) -> Option<String> {
    let address = match bytes.len() {
        4 => IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?),
        16 => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
        _ => return None,
    };
    let mut text = String::new();
    write!(text, "{address}").ok()?;
    Some(text)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    use super::*;

    fn certificate(change: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        change(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        params.self_signed(&key).unwrap().der().to_vec()
    }

    fn device() -> Vec<u8> {
        certificate(|params| {
            let name = &mut params.distinguished_name;
            name.push(DnType::OrganizationName, "Fleet, Inc.");
            name.push(DnType::CommonName, "device-7");
            params.subject_alt_names = vec![
                SanType::DnsName("seven.example".try_into().unwrap()),
                SanType::Rfc822Name("seven@example".try_into().unwrap()),
            ];
        })
    }

    #[test]
    fn each_kind_of_identity_is_read() {
        let of = |kind, der: &[u8]| Identity(kind).of(der).map(String::from);
        let device = device();
        assert_eq!(of(CertIdentity::CommonName, &device).unwrap(), "device-7");
        assert_eq!(
            of(CertIdentity::DistinguishedName, &device).unwrap(),
            "CN=device-7,O=Fleet\\, Inc."
        );
        assert_eq!(
            of(CertIdentity::AlternativeName, &device).unwrap(),
            "seven.example"
        );
        let address = certificate(|params| {
            params.subject_alt_names = vec![SanType::IpAddress([10, 0, 0, 7].into())];
        });
        assert_eq!(
            of(CertIdentity::AlternativeName, &address).unwrap(),
            "10.0.0.7"
        );
    }

    #[test]
    fn a_certificate_without_a_usable_name_has_no_identity() {
        let nobody = certificate(|_| {});
        for kind in [
            CertIdentity::CommonName,
            CertIdentity::DistinguishedName,
            CertIdentity::AlternativeName,
        ] {
            assert_eq!(Identity(kind).of(&nobody), None, "{kind:?}");
            assert_eq!(Identity(kind).of(b"no certificate"), None);
        }
        let with_nul = certificate(|params| {
            let name = &mut params.distinguished_name;
            name.push(DnType::CommonName, "admin\0.example");
        });
        assert_eq!(Identity(CertIdentity::CommonName).of(&with_nul), None);
    }

    #[test]
    fn certificate_expiry_is_read() {
        let der = certificate(|params| {
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(2021, 1, 1);
        });
        let end = SystemTime::UNIX_EPOCH + Duration::from_secs(1_609_459_200);
        assert_eq!(holds(&der).map(|(_, end)| end), Some(end));
        assert_eq!(holds(b"no certificate"), None);
    }
}

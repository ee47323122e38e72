//! Finds the chains of a certificate that rustls does not take: X.509 v1, or a server's name only in the common name. It checks
//! signatures, dates and constraints (RFC 5280, section 6). It refuses what it cannot check, such as name constraints.

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};
use x509_cert::der::Decode as _;
use x509_cert::der::oid::{AssociatedOid as _, ObjectIdentifier};
use x509_cert::ext::pkix::{
    BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName,
};
use x509_cert::{Certificate, TbsCertificate};

use super::{Purpose, Trust, fields};

/// The extended key usages.
const SERVER: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
const CLIENT: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2");
/// These bound the work of one handshake: the certificates that a peer may send after its own, and the signatures to verify.
const INTERMEDIATES_MAX: usize = 6;
const SIGNATURES_MAX: usize = 40;

impl Trust {
    /// Like [`Trust::verify`], for a certificate of any version.
    pub fn verify_old(
        &self,
        own: &[u8],
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let mut search = Search {
            trust: self,
            intermediates: &intermediates[..intermediates.len().min(INTERMEDIATES_MAX)],
            purpose,
            now,
            signatures_left: SIGNATURES_MAX,
        };
        search.extend(&[], own)
    }
}

/// A depth-first search for a valid chain.
struct Search<'a> {
    trust: &'a Trust,
    intermediates: &'a [CertificateDer<'a>],
    purpose: Purpose,
    now: UnixTime,
    signatures_left: usize,
}

impl Search<'_> {
    /// Puts a certificate on top of a chain, and tries each of its issuers. Returns the first error if none leads to a trusted CA.
    fn extend(&mut self, below: &[&[u8]], der: &[u8]) -> Result<(), Error> {
        let parsed = Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
        check(parsed.tbs_certificate(), self.purpose, self.now)?;
        check_role(parsed.tbs_certificate(), (below.len() as u8).checked_sub(1))?;
        let (trust, name, chain) = (self.trust, fields(der)?.issuer, [below, &[der]].concat());
        let trusted = trust
            .all()
            .enumerate()
            .map(|(at, (der, one))| (Some(at), der, one));
        let sent = self
            .intermediates
            .iter()
            .filter(|der| !chain.contains(&&der[..]));
        let sent = sent.filter_map(|der| Some((None, &der[..], fields(der).ok()?)));
        let mut refusal = None;
        for (place, issuer_der, issuer) in trusted.chain(sent) {
            if issuer.subject != name || !self.is_signed(der, issuer.key) {
                continue;
            }
            let result = match place {
                Some(at) if trust.anchors.roots[at].name_constraints.is_some() => {
                    Err(CertificateError::UnhandledCriticalExtension.into())
                }
                Some(at) => trust.check_chain(&chain, at, self.now),
                None => self.extend(&chain, issuer_der),
            };
            let Err(why) = result else { return Ok(()) };
            refusal.get_or_insert(why);
        }
        Err(refusal.unwrap_or(CertificateError::UnknownIssuer.into()))
    }

    fn is_signed(&mut self, der: &[u8], key: &[u8]) -> bool {
        self.signatures_left = self.signatures_left.saturating_sub(1);
        self.signatures_left > 0 && self.trust.signatures.is_signed_by(der, key)
    }
}

/// Checks the dates and the extensions of a certificate that is trusted as it is.
pub fn check_trusted(der: &[u8], purpose: Purpose, now: UnixTime) -> Result<(), CertificateError> {
    let one = Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
    check(one.tbs_certificate(), purpose, now)
}

fn check(one: &TbsCertificate, purpose: Purpose, now: UnixTime) -> Result<(), CertificateError> {
    const KNOWN: [ObjectIdentifier; 4] = [
        BasicConstraints::OID,
        KeyUsage::OID,
        ExtendedKeyUsage::OID,
        SubjectAltName::OID,
    ];
    let now = Duration::from_secs(now.as_secs());
    let purpose = match purpose {
        Purpose::Server => SERVER,
        Purpose::Client => CLIENT,
    };
    let unreadable = |_| CertificateError::BadEncoding;
    let purposes = one
        .get_extension::<ExtendedKeyUsage>()
        .map_err(unreadable)?;
    // Names that cannot be read must not count as absent.
    one.get_extension::<SubjectAltName>().map_err(unreadable)?;
    let mut extensions = one.extensions().into_iter().flatten();
    if now < one.validity().not_before.to_unix_duration() {
        Err(CertificateError::NotValidYet)
    } else if now > one.validity().not_after.to_unix_duration() {
        Err(CertificateError::Expired)
    } else if extensions.any(|one| one.critical && !KNOWN.contains(&one.extn_id)) {
        Err(CertificateError::UnhandledCriticalExtension)
    } else if purposes.is_some_and(|(_, purposes)| !purposes.0.contains(&purpose)) {
        Err(CertificateError::InvalidPurpose)
    } else {
        Ok(())
    }
}

/// `below` counts the CAs below the certificate, and is `None` for the peer's own certificate.
fn check_role(one: &TbsCertificate, below: Option<u8>) -> Result<(), CertificateError> {
    let unreadable = |_| CertificateError::BadEncoding;
    let constraints = one
        .get_extension::<BasicConstraints>()
        .map_err(unreadable)?;
    let usage = one.get_extension::<KeyUsage>().map_err(unreadable)?;
    let ca = constraints
        .map(|(_, constraints)| constraints)
        .filter(|constraints| constraints.ca);
    let mut extensions = one.extensions().into_iter().flatten();
    if below.is_some() && extensions.any(|one| one.extn_id == NameConstraints::OID) {
        return Err(CertificateError::UnhandledCriticalExtension);
    }
    let has_role = match below {
        None => ca.is_none(),
        Some(below) => {
            ca.is_some_and(|ca| ca.path_len_constraint.is_none_or(|max| below <= max))
                && usage.is_none_or(|(_, usage)| usage.key_cert_sign())
        }
    };
    has_role
        .then_some(())
        .ok_or(CertificateError::InvalidPurpose)
}

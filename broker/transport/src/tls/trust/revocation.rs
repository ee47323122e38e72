//! Decides whether a certificate is revoked (RFC 5280, section 6.3). A list belongs to the key that has signed it, because two CAs
//! may have one name. The newest list of each scope counts, wherever it stands in the file.

use std::sync::OnceLock;
use std::time::Duration;

use flotte_config::listener::CrlExpired;
use rustls::pki_types::{CertificateRevocationListDer, UnixTime};
use rustls::{CertRevocationListError, CertificateError, Error};
use webpki::{CertRevocationList, OwnedCertRevocationList};
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::name::{DistributionPointName, GeneralName};
use x509_cert::ext::pkix::{CrlDistributionPoints, CrlNumber, IssuingDistributionPoint, KeyUsage};

use crate::tls::fields::{self, Fields};
use crate::tls::signatures::Signatures;

/// A list that cannot be used. The hint is about the most common defect.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid certificate revocation list: {0}: the list must be version 2 and name its next update; use `openssl ca -gencrl` with \
     `crlnumber` set"
)]
pub struct InvalidList(#[from] webpki::Error);

/// The place of a certificate in its chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The peer's own certificate. A list must cover it.
    Peer,
    /// It is checked where a list covers it.
    Authority,
}

/// Whether a certificate is in the scope of a list.
#[derive(Debug, PartialEq, Eq)]
enum Coverage {
    None,
    /// The list has a distribution point, and the certificate names none. The list can revoke it, but not vouch for it.
    Unknown,
    Full,
}

/// The revocation lists of one file.
#[derive(Debug)]
pub struct Lists {
    all: Vec<List>,
    if_expired: CrlExpired,
    signatures: Signatures,
}

#[derive(Debug)]
struct List {
    der: CertificateRevocationListDer<'static>,
    entries: CertRevocationList<'static>,
    /// `None` if the list is for all certificates of its CA.
    scope: Option<IssuingDistributionPoint>,
    /// The date, and the length and the digits of the number. A newer list has the higher value.
    version: (Duration, usize, Vec<u8>),
    next_update: Duration,
    /// A key that is known to have signed the list. So a handshake need not hash a long list.
    signer: OnceLock<Box<[u8]>>,
}

impl Lists {
    pub fn new(
        all: Vec<CertificateRevocationListDer<'static>>,
        if_expired: CrlExpired,
    ) -> Result<Self, InvalidList> {
        Ok(Lists {
            all: all.into_iter().map(List::new).collect::<Result<_, _>>()?,
            if_expired,
            signatures: Signatures::default(),
        })
    }

    /// When the first update is due, since 1970. A list that a newer one has replaced does not count, if `keys` has its signer.
    pub fn next_update(&self, keys: &[&[u8]]) -> Option<Duration> {
        let is_replaced = |list: &List| {
            self.all
                .iter()
                .filter(|newer| newer.replaces(list))
                .any(|newer| {
                    let has_signed_both =
                        |key: &&[u8]| self.is_signed(list, key) && self.is_signed(newer, key);
                    keys.iter().any(has_signed_both)
                })
        };
        let current = self.all.iter().filter(|list| !is_replaced(list));
        current.map(|list| list.next_update).min()
    }

    pub fn check(
        &self,
        one: &Fields<'_>,
        role: Role,
        issuer: &Fields<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let covering = self.of_name(one.issuer).filter(|list| {
            list.coverage(one, role) != Coverage::None && self.is_signed(list, issuer.key)
        });
        let covering = Vec::from_iter(covering);
        let is_current = |list: &&&List| !covering.iter().any(|newer| newer.replaces(list));
        let current = || covering.iter().filter(is_current);
        let vouching = || current().filter(|list| list.coverage(one, role) == Coverage::Full);
        let is_expired = |list: &&List| list.next_update.as_secs() <= now.as_secs();
        if current().any(|list| list.names(one)) {
            Err(CertificateError::Revoked.into())
        } else if vouching().next().is_none() {
            match role {
                Role::Peer => Err(CertificateError::UnknownRevocationStatus.into()),
                Role::Authority => self.check_by_name(one),
            }
        } else if issuer
            .extension()
            .is_some_and(|usage: KeyUsage| !usage.crl_sign())
        {
            Err(CertRevocationListError::IssuerInvalidForCrl.into())
        } else if self.if_expired == CrlExpired::Refuse && vouching().all(is_expired) {
            Err(CertificateError::ExpiredRevocationList.into())
        } else {
            Ok(())
        }
    }

    /// Checks a CA for which no list can be verified. The operator has supplied the lists, so an entry in one of them counts.
    pub fn check_by_name(&self, one: &Fields<'_>) -> Result<(), Error> {
        if self.of_name(one.issuer).any(|list| list.names(one)) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }

    fn of_name(&self, issuer: &[u8]) -> impl Iterator<Item = &List> {
        self.all
            .iter()
            .filter(move |list| list.entries.issuer() == issuer)
    }

    fn is_signed(&self, list: &List, key: &[u8]) -> bool {
        let is_known = list.signer.get().is_some_and(|signer| **signer == *key);
        let is_signed = is_known || self.signatures.is_signed_by(&list.der, key);
        if is_signed {
            list.signer.get_or_init(|| key.into());
        }
        is_signed
    }
}

impl List {
    fn new(der: CertificateRevocationListDer<'static>) -> Result<Self, webpki::Error> {
        let entries = CertRevocationList::from(OwnedCertRevocationList::from_der(&der)?);
        let scope = entries
            .issuing_distribution_point()
            .map(IssuingDistributionPoint::from_der);
        let all = Vec::from_iter(fields::signed_fields(&der).into_iter().flatten());
        let [
            _version,
            _algorithm,
            _issuer,
            date,
            next_update,
            ..,
            extensions,
        ] = all[..]
        else {
            return Err(webpki::Error::BadDer);
        };
        let time = |field| fields::time(field).ok_or(webpki::Error::BadDerTime);
        let number = fields::content(extensions).and_then(fields::extension::<CrlNumber>);
        let number = number.map_or(Vec::new(), |number| number.0.as_bytes().to_vec());
        Ok(List {
            scope: scope
                .transpose()
                .map_err(|_| webpki::Error::MalformedExtensions)?,
            version: (time(date)?, number.len(), number),
            next_update: time(next_update)?,
            signer: OnceLock::new(),
            entries,
            der,
        })
    }

    /// The caller checks that one key has signed both. A list that was signed for a later date lacks the revocations until then.
    fn replaces(&self, other: &List) -> bool {
        self.version.0.as_secs() <= UnixTime::now().as_secs()
            && self.version > other.version
            && self.scope == other.scope
            && self.entries.issuer() == other.entries.issuer()
    }

    fn names(&self, one: &Fields<'_>) -> bool {
        !matches!(self.entries.find_serial(one.serial), Ok(None))
    }

    /// A list with a distribution point covers only the certificates that name that point.
    fn coverage(&self, one: &Fields<'_>, role: Role) -> Coverage {
        let Some(scope) = &self.scope else {
            return Coverage::Full;
        };
        let is_for_others = match role {
            Role::Peer => scope.only_contains_ca_certs,
            Role::Authority => scope.only_contains_user_certs,
        };
        let points: CrlDistributionPoints = one.extension().unwrap_or_default();
        let whole = points
            .0
            .iter()
            .filter(|point| point.reasons.is_none() && point.crl_issuer.is_none());
        let mut named = whole.flat_map(|point| full_names(&point.distribution_point));
        let is_named = named.any(|name| full_names(&scope.distribution_point).contains(name));
        match (is_for_others, is_named) {
            (false, true) => Coverage::Full,
            (false, false) if points.0.is_empty() => Coverage::Unknown,
            _ => Coverage::None,
        }
    }
}

fn full_names(point: &Option<DistributionPointName>) -> &[GeneralName] {
    match point {
        Some(DistributionPointName::FullName(names)) => names,
        _ => &[],
    }
}

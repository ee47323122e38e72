//! Decides whether a certificate has a valid chain to a trusted CA. The verifiers of clients, servers and nodes all use it.
//!
//! webpki finds the chains, or `old_certificates` if webpki cannot read the certificate. Both pass each chain to
//! [`Trust::check_chain`], and try the next one if it is refused. A CA is not exempt because it is in the trusted file: it counts
//! only while it and its issuers in that file are valid.

mod old_certificates;
mod revocation;

use std::cell::Cell;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error, OtherError, RootCertStore};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

pub use self::old_certificates::check_trusted;
pub use self::revocation::Lists;
use self::revocation::Role;
use super::certificate::Summary;
use super::fields::Fields;
use super::signatures::Signatures;

/// What the peer uses its certificate for.
#[derive(Debug, Clone, Copy)]
pub enum Purpose {
    Server,
    Client,
}

/// The trusted CAs, and their revocation lists.
#[derive(Debug)]
pub struct Trust {
    authorities: Vec<Authority>,
    /// The same CAs in the same order, as webpki needs them.
    anchors: RootCertStore,
    /// `None` disables revocation checks.
    lists: Option<Lists>,
    signatures: Signatures,
}

#[derive(Debug)]
struct Authority {
    der: CertificateDer<'static>,
    /// The positions of the CAs with another key that have signed this one.
    issuers: Vec<usize>,
}

impl Trust {
    /// Fails if a certificate cannot be read.
    pub fn new(all: &[CertificateDer<'static>], lists: Option<Lists>) -> Result<Self, Error> {
        let (mut anchors, signatures) = (RootCertStore::empty(), Signatures::default());
        all.iter().try_for_each(|der| anchors.add(der.clone()))?;
        let split: Vec<Fields<'_>> = all
            .iter()
            .map(|der| fields(der))
            .collect::<Result<_, _>>()?;
        let authorities = all.iter().zip(&split).map(|(der, one)| {
            let has_signed = |other: &Fields<'_>| {
                other.subject == one.issuer
                    && other.key != one.key
                    && signatures.is_signed_by(der, other.key)
            };
            Authority {
                der: der.clone(),
                issuers: (0..all.len())
                    .filter(|at| has_signed(&split[*at]))
                    .collect(),
            }
        });
        Ok(Trust {
            authorities: authorities.collect(),
            anchors,
            lists,
            signatures,
        })
    }

    pub fn subjects(&self) -> Vec<DistinguishedName> {
        self.anchors.subjects()
    }

    pub fn contains(&self, der: &[u8]) -> bool {
        self.authorities.iter().any(|one| *one.der == *der)
    }

    /// When the first update of a revocation list is due.
    pub fn next_update(&self) -> Option<SystemTime> {
        let keys = Vec::from_iter(self.all().map(|(_, one)| one.key));
        Some(SystemTime::UNIX_EPOCH + self.lists.as_ref()?.next_update(&keys)?)
    }

    /// The CAs, without the revoked ones, and those that a later certificate for the same key has renewed.
    pub fn summaries(&self) -> Vec<Summary> {
        let all = Vec::from_iter(self.all());
        let is_renewed = |one: &Fields<'_>| {
            all.iter()
                .any(|(_, other)| other.key == one.key && other.not_after() > one.not_after())
        };
        let is_revoked = |at| {
            self.check_authority(at, &[], UnixTime::now()).err()
                == Some(CertificateError::Revoked.into())
        };
        let latest = all
            .iter()
            .zip(0..)
            .filter(|((_, one), at)| !is_renewed(one) && !is_revoked(*at));
        latest
            .filter_map(|((der, _), _)| Summary::of(der))
            .collect()
    }

    /// Verifies an X.509 v3 certificate, but not its names.
    pub fn verify(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let (anchors, refusal) = (&self.anchors.roots, Cell::new(None));
        let check = |path: &VerifiedPath<'_>| {
            let authority = anchors
                .iter()
                .position(|one| std::ptr::eq(one, path.anchor()));
            let authority = authority.ok_or(webpki::Error::UnknownIssuer)?;
            let above = Vec::from_iter(path.intermediate_certificates().map(webpki::Cert::der));
            let chain = Vec::from_iter(
                [&own[..]]
                    .into_iter()
                    .chain(above.iter().map(|der| &der[..])),
            );
            self.check_chain(&chain, authority, now).map_err(|why| {
                refusal.set(Some(why));
                webpki::Error::UnknownIssuer
            })
        };
        let usage = match purpose {
            Purpose::Server => KeyUsage::server_auth(),
            Purpose::Client => KeyUsage::client_auth(),
        };
        let (parsed, algorithms) = (
            EndEntityCert::try_from(own).map_err(of_webpki)?,
            self.signatures.0.all,
        );
        let found = parsed.verify_for_usage(
            algorithms,
            anchors,
            intermediates,
            now,
            usage,
            None,
            Some(&check),
        );
        found
            .map(drop)
            .map_err(|error| refusal.take().unwrap_or_else(|| of_webpki(error)))
    }

    /// Checks a chain for revocation, and the CA at the position `authority` in which it ends. The peer's certificate comes first.
    fn check_chain(&self, chain: &[&[u8]], authority: usize, now: UnixTime) -> Result<(), Error> {
        let mut issuer = self.check_authority(authority, &[], now)?;
        let Some(lists) = &self.lists else {
            return Ok(());
        };
        for (place, der) in chain.iter().enumerate().rev() {
            let role = if place == 0 {
                Role::Peer
            } else {
                Role::Authority
            };
            let one = fields(der)?;
            lists.check(&one, role, &issuer, now)?;
            issuer = one;
        }
        Ok(())
    }

    /// `below` has the CAs that led here, because CAs may sign each other.
    fn check_authority(
        &self,
        at: usize,
        below: &[usize],
        now: UnixTime,
    ) -> Result<Fields<'_>, Error> {
        let Authority { der, issuers } = &self.authorities[at];
        let one = fields(der)?;
        if let Some(end) = one.not_after().filter(|end| end.as_secs() < now.as_secs()) {
            let not_after = UnixTime::since_unix_epoch(end);
            return Err(CertificateError::ExpiredContext {
                time: now,
                not_after,
            }
            .into());
        }
        // A reload verifies a client for the time of its connect, and the CA may have been renewed since.
        if one
            .not_before()
            .is_some_and(|start| now.max(UnixTime::now()).as_secs() < start.as_secs())
        {
            return Err(CertificateError::NotValidYet.into());
        }
        let mut by_issuers =
            issuers
                .iter()
                .filter(|issuer| !below.contains(issuer))
                .map(|issuer| {
                    let issuer = self.check_authority(*issuer, &[below, &[at]].concat(), now)?;
                    self.lists
                        .iter()
                        .try_for_each(|lists| lists.check(&one, Role::Authority, &issuer, now))
                });
        match (by_issuers.next(), &self.lists) {
            (Some(Err(why)), _) if !by_issuers.any(|other| other.is_ok()) => return Err(why),
            (None, Some(lists)) if one.issuer != one.subject => lists.check_by_name(&one)?,
            _ => {}
        }
        Ok(one)
    }

    /// The CAs in their order. [`Trust::new`] has split each of them before.
    fn all(&self) -> impl Iterator<Item = (&[u8], Fields<'_>)> {
        self.authorities
            .iter()
            .filter_map(|one| Some((&one.der[..], Fields::of(&one.der)?)))
    }
}

fn fields(der: &[u8]) -> Result<Fields<'_>, CertificateError> {
    Fields::of(der).ok_or(CertificateError::BadEncoding)
}

/// rustls chooses the alert for the peer by its own errors.
fn of_webpki(error: webpki::Error) -> Error {
    use webpki::Error as E;
    Error::InvalidCertificate(match error {
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        E::InvalidCertValidity => CertificateError::Expired,
        E::BadDer | E::BadDerTime | E::TrailingData(_) => CertificateError::BadEncoding,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

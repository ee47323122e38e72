//! Splits a certificate of any version into its fields, and decodes a field only on request. A strict decoder would refuse some
//! certificates that rustls takes, such as one with a long serial number.

use std::time::Duration;

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::{Decode as _, DecodeOwned, Reader as _, SliceReader};
use x509_cert::ext::Extensions;
use x509_cert::time::Time;

/// The tags of two optional fields (RFC 5280, section 4.1).
const VERSION: u8 = 0xA0;
const EXTENSIONS: u8 = 0xA3;

/// The fields of a certificate, in DER. Only `key` has its tag and length.
#[derive(Debug, Clone, Copy)]
pub struct Fields<'a> {
    pub serial: &'a [u8],
    pub issuer: &'a [u8],
    pub subject: &'a [u8],
    pub key: &'a [u8],
    validity: &'a [u8],
    extensions: Option<&'a [u8]>,
}

impl<'a> Fields<'a> {
    pub fn of(der: &'a [u8]) -> Option<Self> {
        let mut all = signed_fields(der)?.skip_while(|field| field.starts_with(&[VERSION]));
        Some(Fields {
            serial: content(all.next()?)?,
            // The algorithm of the signature comes in between.
            issuer: content(all.nth(1)?)?,
            validity: content(all.next()?)?,
            subject: content(all.next()?)?,
            key: all.next()?,
            extensions: all
                .find(|field| field.starts_with(&[EXTENSIONS]))
                .and_then(content),
        })
    }

    /// The start of the validity period, since 1970.
    pub fn not_before(&self) -> Option<Duration> {
        time(items(self.validity).next()?)
    }

    /// The end of the validity period, since 1970.
    pub fn not_after(&self) -> Option<Duration> {
        time(items(self.validity).nth(1)?)
    }

    /// `None` if the extension is absent or cannot be read.
    pub fn extension<T: AssociatedOid + DecodeOwned>(&self) -> Option<T> {
        extension(self.extensions?)
    }
}

/// The fields that the signature of a certificate or a revocation list covers, each with its tag and length.
pub fn signed_fields(der: &[u8]) -> Option<impl Iterator<Item = &[u8]>> {
    Some(items(content(items(content(der)?).next()?)?))
}

/// A field without its tag and length.
pub fn content(field: &[u8]) -> Option<&[u8]> {
    Some(AnyRef::from_der(field).ok()?.value())
}

pub fn time(field: &[u8]) -> Option<Duration> {
    Some(Time::from_der(field).ok()?.to_unix_duration())
}

pub fn extension<T: AssociatedOid + DecodeOwned>(extensions: &[u8]) -> Option<T> {
    let all = Extensions::from_der(extensions).ok()?;
    let found = all.iter().find(|one| one.extn_id == T::OID)?;
    T::from_der(found.extn_value.as_bytes()).ok()
}

fn items(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut reader = SliceReader::new(content).ok();
    std::iter::from_fn(move || reader.as_mut()?.tlv_bytes().ok())
}

//! Generated secrets. They cannot be guessed, so one SHA-256 protects them, and a login is fast.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use rand::distr::{Alphanumeric, SampleString as _};
use subtle::ConstantTimeEq as _;

use crate::password_file::sha256;

const PREFIX: &str = "$secret$";
/// 190 bits.
const LENGTH: usize = 32;

pub fn generate() -> String {
    Alphanumeric.sample_string(&mut rand::rng(), LENGTH)
}

/// The text that the cluster stores for a secret.
pub fn hash(secret: &str) -> String {
    PREFIX.to_owned() + &STANDARD_NO_PAD.encode(sha256(&[secret.as_bytes()]))
}

pub fn is_hash(hash: &str) -> bool {
    digest(hash).is_some()
}

/// Whether [`generate`] could have made this text.
pub(super) fn has_form(secret: &[u8]) -> bool {
    secret.len() == LENGTH && secret.iter().all(u8::is_ascii_alphanumeric)
}

pub(super) fn verify(hash: &str, password: &[u8]) -> bool {
    has_form(password)
        && digest(hash).is_some_and(|digest| sha256(&[password]).ct_eq(&digest).into())
}

fn digest(hash: &str) -> Option<[u8; 32]> {
    STANDARD_NO_PAD
        .decode(hash.strip_prefix(PREFIX)?)
        .ok()?
        .try_into()
        .ok()
}

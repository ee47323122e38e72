//! Reads certificates, keys and revocation lists from the PEM files that one `tls` table of the configuration names.

use std::path::{Path, PathBuf};

use flotte_text::text_file::{self, TextError};
use rustls::InconsistentKeys;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use sha2::{Digest as _, Sha256};

use super::certificate;
use super::trust::{Lists, Trust};

/// Why a TLS file cannot be used; the message names key and file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{key} = {path:?} cannot be read: {source}")]
    Unreadable {
        key: String,
        path: PathBuf,
        source: TextError,
    },
    #[error("{key} = {path:?}: {problem}")]
    Unusable {
        key: String,
        path: PathBuf,
        problem: String,
    },
    #[error("{key} is not set")]
    Missing { key: String },
}

/// Each `key` is a key of the table, and appears in errors.
pub(super) struct PemReader {
    table: String,
    seen: Sha256,
}

impl PemReader {
    pub fn new(table: String) -> Self {
        let seen = Sha256::new();
        PemReader { table, seen }
    }

    /// The digest of all files that were read, to detect changes.
    pub fn digest(self) -> [u8; 32] {
        self.seen.finalize().into()
    }

    pub fn required<'a>(&self, key: &str, path: &'a Option<PathBuf>) -> Result<&'a Path, TlsError> {
        let key = self.key(key);
        path.as_deref().ok_or(TlsError::Missing { key })
    }

    /// Reads the files of the keys `cert` and `key`, and checks that they belong together.
    pub fn certified(
        &mut self,
        cert: &Path,
        key: &Path,
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, TlsError> {
        let chain = self.pem("cert", cert, "certificate")?;
        let bytes = self.bytes("key", key)?;
        let private = private_key(&bytes).map_err(|why| self.unusable("key", key, why))?;
        certified(chain, private, provider).map_err(|e| match e {
            rustls::Error::InconsistentKeys(_) => self.unusable(
                "key",
                key,
                format!("not the key of the certificate {cert:?}; the server certificate must be first in that file"),
            ),
            rustls::Error::General(problem) => {
                let taken = "supported keys are RSA with at least 2,048 bits, ECDSA with P-256, P-384 or P-521, and Ed25519";
                self.unusable("key", key, format!("{problem}: {taken}"))
            }
            e => self.unusable("cert", cert, e.to_string()),
        })
    }

    /// Reads a file of CAs.
    pub fn trust(
        &mut self,
        key: &str,
        path: &Path,
        lists: Option<Lists>,
    ) -> Result<Trust, TlsError> {
        let all = self.pem(key, path, "certificate")?;
        Trust::new(&all, lists).map_err(|e| self.unusable(key, path, e.to_string()))
    }

    /// Reads all items of one type from a PEM file. Fails if there is none.
    pub fn pem<T: PemObject>(
        &mut self,
        key: &str,
        path: &Path,
        what: &str,
    ) -> Result<Vec<T>, TlsError> {
        let bytes = self.bytes(key, path)?;
        items(&bytes, what).map_err(|why| self.unusable(key, path, why))
    }

    fn bytes(&mut self, key: &str, path: &Path) -> Result<Vec<u8>, TlsError> {
        let read = text_file::read_pem(path).map(String::into_bytes);
        let bytes = read.map_err(|source| TlsError::Unreadable {
            key: self.key(key),
            path: path.to_owned(),
            source,
        })?;
        // Hash each file separately, so that the boundaries between files are unambiguous.
        self.seen.update(Sha256::digest(&bytes));
        Ok(bytes)
    }

    pub fn unusable(&self, key: &str, path: &Path, problem: String) -> TlsError {
        TlsError::Unusable {
            key: self.key(key),
            path: path.to_owned(),
            problem,
        }
    }

    fn key(&self, key: &str) -> String {
        format!("{}.{key}", self.table)
    }
}

/// Pairs a certificate with its key. Also allows X.509 v1, which rustls cannot parse: clients decide whether to trust it.
pub(super) fn certified(
    chain: Vec<CertificateDer<'static>>,
    private: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, rustls::Error> {
    let Some(first) = chain
        .first()
        .filter(|first| certificate::is_version_1(first))
    else {
        return CertifiedKey::from_der(chain, private, provider);
    };
    let key = provider.key_provider.load_private_key(private)?;
    let of_key = key.public_key().map(|key| key.to_vec());
    if of_key != certificate::public_key(first) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Parses all items of one type in a PEM file. Fails if there is none. The error is a message for the operator.
pub(super) fn items<T: PemObject>(pem: &[u8], what: &str) -> Result<Vec<T>, String> {
    match T::pem_slice_iter(pem).collect::<Result<Vec<T>, _>>() {
        Ok(items) if items.is_empty() => Err(no_pem(what, &pem::Error::NoItemsFound)),
        items => items.map_err(|error| no_pem(what, &error)),
    }
}

/// Parses the private key in a PEM file. The error is a message for the operator.
pub(super) fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|error| {
        let is_encrypted = pem.windows(9).any(|word| word == b"ENCRYPTED");
        match is_encrypted {
            true => {
                "the private key has a passphrase: remove it with `openssl pkey -in OLD -out NEW`"
                    .to_owned()
            }
            false => no_pem("private key", &error),
        }
    })
}

fn no_pem(what: &str, error: &pem::Error) -> String {
    match error {
        pem::Error::NoItemsFound => format!("the file has no {what} in PEM format"),
        error => format!("no {what} in PEM format: {error}"),
    }
}

//! Caches the verified passwords of the cluster's users, and shares them with other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_users::{Directory, hashes};
use flotte_proto::{Login, LoginsRequest, LoginsResponse};
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;

use crate::password_file::{PAGE_LOGINS_MAX, REMEMBERED_PASSWORD_BYTES_MAX, sha256};

/// Old passwords stay in the cache. It is cleared when it has two entries for each user, and this many more.
const SPARE_ENTRIES: usize = 1_024;

pub(crate) struct Verified {
    directory: Arc<dyn Directory>,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// A random number. Other nodes name it with their position in `order`.
    id: u64,
    /// The digests of passwords, by the fingerprints of their hashes.
    digests: BTreeMap<[u8; 32], [u8; 32]>,
    /// Each fingerprint with its user, oldest first.
    order: Vec<(Box<str>, [u8; 32])>,
}

impl Verified {
    pub(super) fn new(directory: Arc<dyn Directory>) -> Self {
        Self {
            directory,
            table: Mutex::new(Table::new()),
        }
    }

    /// Changes when the cache is cleared.
    pub(crate) fn id(&self) -> u64 {
        self.table.lock().id
    }

    pub(super) fn has(&self, hash: &str, password: &[u8]) -> bool {
        let fingerprint = fingerprint(hash);
        let known = self.table.lock().digests.get(&fingerprint).copied();
        digest(hash, password)
            .zip(known)
            .is_some_and(|(given, known)| given.ct_eq(&known).into())
    }

    pub(super) fn add(&self, name: &str, hash: &str, password: &[u8]) {
        if let Some(digest) = digest(hash, password) {
            self.insert(name, fingerprint(hash), digest);
        }
    }

    /// Returns the next page for another node.
    pub(crate) fn logins(&self, request: &LoginsRequest) -> LoginsResponse {
        let table = self.table.lock();
        let from = if request.table == table.id {
            request.read
        } else {
            0
        };
        let page = table.order.iter().skip(from as usize).take(PAGE_LOGINS_MAX);
        let logins = Vec::from_iter(page.map(|(user, fingerprint)| Login {
            user: user.to_string(),
            fingerprint: Bytes::copy_from_slice(fingerprint),
            digest: Bytes::copy_from_slice(&table.digests[fingerprint]),
        }));
        let next = Some(LoginsRequest {
            table: table.id,
            read: from + logins.len() as u64,
            of_cluster: true,
        });
        LoginsResponse { logins, next }
    }

    /// Caches a password that another node has verified against a valid hash of the user. Returns whether it is new.
    pub(crate) fn learn(&self, login: &Login) -> bool {
        let (Some(entry), Ok(digest)) = (
            self.directory.entry(&login.user),
            login.digest[..].try_into(),
        ) else {
            return false;
        };
        let valid = cache_keys(hashes(&entry.user))
            .map(|key| fingerprint(&key))
            .find(|valid| login.fingerprint[..] == *valid);
        valid.is_some_and(|valid| self.insert(&login.user, valid, digest))
    }

    fn insert(&self, name: &str, fingerprint: [u8; 32], digest: [u8; 32]) -> bool {
        let entries_max = 2 * self.directory.user_count() + SPARE_ENTRIES;
        let mut table = self.table.lock();
        if table.digests.contains_key(&fingerprint) {
            return false;
        }
        if table.order.len() >= entries_max {
            *table = Table::new();
        }
        table.digests.insert(fingerprint, digest);
        table.order.push((name.into(), fingerprint));
        true
    }
}

impl Table {
    fn new() -> Self {
        Self {
            id: rand::random(),
            ..Self::default()
        }
    }
}

/// The texts under which the hashes of a user are cached, newest first. Each includes the newer hashes: a password may fit
/// several of them, and must count as the newest.
pub(super) fn cache_keys<'a>(
    hashes: impl Iterator<Item = &'a str>,
) -> impl Iterator<Item = String> {
    hashes.scan(String::new(), |key, hash| {
        let own = format!("{key}{hash}");
        // A secret is checked before the cache.
        if !super::secret::is_hash(hash) {
            key.clone_from(&own);
        }
        Some(own)
    })
}

fn fingerprint(hash: &str) -> [u8; 32] {
    sha256(&[b"hash", hash.as_bytes()])
}

fn digest(hash: &str, password: &[u8]) -> Option<[u8; 32]> {
    (password.len() <= REMEMBERED_PASSWORD_BYTES_MAX)
        .then(|| sha256(&[b"password", hash.as_bytes(), password]))
}

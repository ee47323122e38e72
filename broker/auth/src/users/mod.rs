//! Logins and rights of the users that the cluster stores. It only reads the node's replica.

pub mod import;
mod renewals;
pub mod secret;
mod verified;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use flotte_cluster_users::check::ROLES_MAX;
use flotte_cluster_users::{Directory, Entry, UsedHashes, Users, hashes};
use flotte_config::auth::Method;
use flotte_mqtt::reason::ReasonCode;
use foldhash::quality::RandomState;
use hashbrown::HashMap;
use parking_lot::Mutex;

use crate::acl::{Account, Refusal, StoredRules};
use crate::{AuthError, Authenticator, Hash, HashError, Identity, Proof, hash_new};
use renewals::Renewals;
use verified::{Verified, cache_keys};

/// The most that a CONNECT can carry.
pub const PASSWORD_BYTES_MAX: usize = 65_535;

const DISABLED: &str = "the user is disabled";

pub(crate) struct ClusterUsers {
    directory: Arc<dyn Directory>,
    /// The parsed rules of roles, which all their users share. Cleared if it holds many removed roles.
    roles: Mutex<HashMap<String, Arc<StoredRules>, RandomState>>,
    pub(crate) verified: Arc<Verified>,
    renewals: Renewals,
}

/// Checks that a user could log in with this hash.
pub fn check_hash(hash: &str) -> Result<(), HashError> {
    if secret::is_hash(hash) {
        Ok(())
    } else {
        Hash::parse(hash).map(drop)
    }
}

impl Authenticator {
    /// Gives it the users of the cluster. It uses them only if the configuration says so.
    pub fn set_directory(&mut self, directory: Arc<dyn Directory>) {
        self.users = self.config.has_cluster_users().then(|| ClusterUsers {
            verified: Arc::new(Verified::new(Arc::clone(&directory))),
            roles: Mutex::default(),
            renewals: Renewals::default(),
            directory,
        });
    }

    #[inline]
    pub fn has_cluster_users(&self) -> bool {
        self.users.is_some()
    }

    /// The current state of a user, if the cluster stores it.
    pub fn account(&self, name: Option<&str>) -> Option<Arc<Account>> {
        self.users.as_ref()?.account(name?)
    }

    /// Call it when a client with [`Identity::renewed_hash`] is connected. One that is refused must not end the older passwords.
    pub fn note_renewal(&self, name: &str, hash: &str) {
        self.users
            .iter()
            .for_each(|users| users.renewals.add(name, hash));
    }

    /// Waits for logins that end previous passwords. `None` if the node does not use the cluster's users.
    pub async fn used_hashes(&self) -> Option<UsedHashes> {
        Some(self.users.as_ref()?.renewals.take().await)
    }

    /// The number of users who have one password in the cluster, and another in the password file.
    pub fn conflicting_users(&self) -> usize {
        let Some((users, passwords)) = self.users.as_ref().zip(self.passwords.as_ref()) else {
            return 0;
        };
        let differs = |(name, filed): &(&str, &Hash)| {
            let stored = users.directory.entry(name).map(|entry| entry.user.hash);
            stored.is_some_and(|stored| {
                !stored.is_empty()
                    && !Hash::parse(&stored)
                        .is_ok_and(|stored| stored.as_bytes() == filed.as_bytes())
            })
        };
        let table = Arc::clone(&passwords.table.read());
        table.hashes().filter(differs).count()
    }

    /// The methods that may let a client in under this name, if the cluster does not store it.
    pub fn methods_beside_cluster(&self, name: &str) -> Vec<Method> {
        let may_accept = |method: &Method| match method {
            Method::Cluster => false,
            Method::PasswordFile => self.has_password(*method, name),
            _ => true,
        };
        self.chain.iter().copied().filter(may_accept).collect()
    }

    /// Hashes a new password, in turn with the logins. `None` if too many of them wait. If it fits `known`, that hash is the result.
    pub async fn hash_password(&self, password: String, known: Option<String>) -> Option<String> {
        let permit = self
            .permit("", Ipv4Addr::UNSPECIFIED.into(), || None)
            .await
            .ok()?;
        let hashed = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let fits = |text: &String| {
                secret::verify(text, password.as_bytes())
                    || Hash::parse(text).is_ok_and(|hash| hash.verify(password.as_bytes()))
            };
            known
                .filter(fits)
                .or_else(|| hash_new(password.as_bytes()).ok())
        });
        hashed.await.ok()?
    }
}

impl ClusterUsers {
    pub(crate) fn has_password(&self, name: &str) -> bool {
        self.directory
            .entry(name)
            .is_some_and(|entry| !entry.user.hash.is_empty())
    }

    /// Each refusal costs a slow hash, whatever the cluster knows about the name.
    pub(crate) async fn log_in(
        &self,
        auth: &Authenticator,
        name: &str,
        password: &[u8],
        from: IpAddr,
    ) -> Result<Identity, AuthError> {
        let entry = self.directory.entry(name);
        let is_disabled = entry.as_ref().is_some_and(|entry| entry.user.disabled);
        let entry = entry.filter(|_| !is_disabled);
        let valid = Vec::from_iter(entry.iter().flat_map(|entry| hashes(&entry.user)));
        let secret = valid.iter().find(|hash| secret::verify(hash, password));
        let accepted = match secret.map(|hash| Arc::<str>::from(*hash)) {
            Some(hash) => entry.zip(Some(hash)),
            None => {
                self.check_password(auth, name, &valid, password, from)
                    .await?
            }
        };
        let (entry, used) = accepted.ok_or_else(|| {
            refusal(if is_disabled {
                DISABLED
            } else {
                "bad user name or password"
            })
        })?;
        let oldest = entry.user.previous_hashes.first();
        Ok(Identity {
            renewed_hash: oldest
                .is_some_and(|oldest| **oldest != *used)
                .then_some(used),
            account: Some(self.account_of(entry)),
            ..Identity::new(Some(name.into()), Proof::Cluster)
        })
    }

    /// Returns the user as it is after the check, and the hash that the password fits.
    async fn check_password(
        &self,
        auth: &Authenticator,
        name: &str,
        valid: &[&str],
        password: &[u8],
        from: IpAddr,
    ) -> Result<Option<(Entry, Arc<str>)>, AuthError> {
        let valid = Vec::from_iter(
            valid
                .iter()
                .map(|hash| Arc::<str>::from(*hash))
                .zip(cache_keys(valid.iter().copied())),
        );
        let remembered = || {
            let known = valid
                .iter()
                .find(|(_, key)| self.verified.has(key, password));
            known.map(|(hash, _)| Arc::clone(hash))
        };
        let verification = || {
            let (name, password, valid) = (name.to_owned(), password.to_vec(), valid.clone());
            let verified = Arc::clone(&self.verified);
            move || {
                let (hash, key) = verify_slowly(valid, &password)?;
                verified.add(&name, &key, &password);
                Some(hash)
            }
        };
        match auth
            .verify_with_permit(name, from, remembered, verification)
            .await
        {
            // The user may have changed meanwhile.
            Ok(used) => {
                let now = self.directory.entry(name);
                Ok(now
                    .filter(|now| hashes(&now.user).any(|hash| *hash == *used))
                    .zip(Some(used)))
            }
            Err(AuthError::BadCredentials) => Ok(None),
            Err(error) => Err(AuthError::by(
                Method::Cluster,
                error.reason(),
                "unavailable",
            )),
        }
    }

    /// Gives a client of any method the rights of its user, or refuses a disabled user.
    pub(crate) fn add_account(&self, identity: &mut Identity) -> Result<(), AuthError> {
        if let (None, Some(name)) = (&identity.account, &identity.username) {
            identity.account = self.account(name);
        }
        match &identity.account {
            Some(account) if account.is_disabled => Err(refusal(DISABLED)),
            _ => Ok(()),
        }
    }

    fn account(&self, name: &str) -> Option<Arc<Account>> {
        self.directory
            .entry(name)
            .map(|entry| self.account_of(entry))
    }

    fn account_of(&self, entry: Entry) -> Arc<Account> {
        account(entry, |name, text| self.role(name, text))
    }

    fn role(&self, name: String, text: Arc<str>) -> Arc<StoredRules> {
        let mut roles = self.roles.lock();
        if let Some(known) = roles.get(&name).filter(|known| known.text == text) {
            return Arc::clone(known);
        }
        if roles.len() >= 2 * ROLES_MAX {
            roles.clear();
        }
        let rules = role_rules(&name, text);
        roles.insert(name, Arc::clone(&rules));
        rules
    }
}

/// The accounts in some state of the users, such as the one that a change would lead to.
pub struct Accounts {
    users: Users,
    roles: HashMap<String, Arc<StoredRules>, RandomState>,
}

impl Accounts {
    pub fn new(users: Users) -> Self {
        let roles = HashMap::default();
        Self { users, roles }
    }

    pub fn of(&mut self, name: &str) -> Option<Arc<Account>> {
        Some(account(self.users.entry(name)?, |name, text| {
            let rules = self
                .roles
                .entry(name)
                .or_insert_with_key(|name| role_rules(name, text));
            Arc::clone(rules)
        }))
    }
}

fn account(
    Entry { user, role_rules }: Entry,
    mut role: impl FnMut(String, Arc<str>) -> Arc<StoredRules>,
) -> Arc<Account> {
    let own = (!user.rules.is_empty()).then(|| StoredRules::new(user.rules.into(), Refusal::User));
    let roles = user.roles.into_iter().zip(role_rules);
    Arc::new(Account {
        epoch: user.epoch,
        is_disabled: user.disabled,
        rules: own
            .into_iter()
            .chain(roles.map(|(name, text)| role(name, text)))
            .collect(),
    })
}

fn role_rules(name: &str, text: Arc<str>) -> Arc<StoredRules> {
    let shown = Arc::<str>::from(name);
    StoredRules::new(text, |place| Refusal::Role(Arc::clone(&shown), place))
}

/// Finds the first hash that a password fits. Each comes with its key in the cache.
fn verify_slowly(valid: Vec<(Arc<str>, String)>, password: &[u8]) -> Option<(Arc<str>, String)> {
    let mut was_slow = false;
    let found = valid.into_iter().find(|(text, _)| {
        Hash::parse(text).is_ok_and(|hash| {
            was_slow |= !hash.is_cheap();
            hash.verify(password)
        })
    });
    if found.is_none() && !was_slow {
        std::hint::black_box(hash_new(password).ok());
    }
    found
}

fn refusal(why: &'static str) -> AuthError {
    AuthError::by(Method::Cluster, ReasonCode::BadUserNameOrPassword, why)
}

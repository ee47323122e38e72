//! Logins and rights of the users that the cluster stores. It only reads the node's replica.

pub mod import;
pub mod secret;
mod verified;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use flotte_cluster_users::check::ROLES_MAX;
use flotte_cluster_users::{Directory, Entry, Users};
use flotte_config::auth::Method;
use flotte_mqtt::reason::ReasonCode;
use foldhash::quality::RandomState;
use hashbrown::HashMap;
use parking_lot::Mutex;

use crate::acl::{Account, Refusal, StoredRules};
use crate::{AuthError, Authenticator, Hash, HashError, Identity, Proof, hash_new};
use verified::Verified;

/// The most that a CONNECT can carry.
pub const PASSWORD_BYTES_MAX: usize = 65_535;

const DISABLED: &str = "the user is disabled";

pub(crate) struct ClusterUsers {
    directory: Arc<dyn Directory>,
    /// The parsed rules of roles, which all their users share. Cleared if it holds many removed roles.
    roles: Mutex<HashMap<String, Arc<StoredRules>, RandomState>>,
    pub(crate) verified: Arc<Verified>,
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

    /// Hashes a new password, in turn with the logins. `None` if too many of them wait.
    pub async fn hash_password(&self, password: String) -> Option<String> {
        let permit = self
            .permit("", Ipv4Addr::UNSPECIFIED.into(), || None)
            .await
            .ok()?;
        let hashed = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            hash_new(password.as_bytes()).ok()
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
        let mut entry = entry.filter(|_| !is_disabled);
        let hash = entry.as_ref().map_or("", |entry| &entry.user.hash);
        if !secret::verify(hash, password) {
            let remembered = || self.verified.has(hash, password).then(|| name.into());
            let verification = || {
                let (name, hash, password) =
                    (Arc::<str>::from(name), hash.to_owned(), password.to_vec());
                let verified = Arc::clone(&self.verified);
                move || {
                    verify_slowly(&hash, &password).then(|| {
                        verified.add(&name, &hash, &password);
                        name
                    })
                }
            };
            entry = match auth
                .verify_in_turn(name, from, remembered, verification)
                .await
            {
                // The user may have changed meanwhile.
                Ok(_) => self
                    .directory
                    .entry(name)
                    .filter(|now| now.user.hash == hash),
                Err(AuthError::BadCredentials) => None,
                Err(error) => {
                    return Err(AuthError::by(
                        Method::Cluster,
                        error.reason(),
                        "unavailable",
                    ));
                }
            };
        }
        let entry = entry.ok_or_else(|| {
            refusal(if is_disabled {
                DISABLED
            } else {
                "bad user name or password"
            })
        })?;
        Ok(Identity {
            account: Some(self.account_of(entry)),
            ..Identity::new(Some(name.into()), Proof::Cluster)
        })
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

fn verify_slowly(hash: &str, password: &[u8]) -> bool {
    let hash = Hash::parse(hash).ok();
    let is_correct = hash.as_ref().is_some_and(|hash| hash.verify(password));
    if !is_correct && hash.is_none_or(|hash| hash.is_cheap()) {
        std::hint::black_box(hash_new(password).ok());
    }
    is_correct
}

fn refusal(why: &'static str) -> AuthError {
    AuthError::by(Method::Cluster, ReasonCode::BadUserNameOrPassword, why)
}

//! The users and roles of a cluster, as a part of the meta group's state. A pure function of commands. Their hashes and rules are
//! only text here, so a version that reads more of them still applies the same log. `topic_rules` serves the shared queues.

mod changes;
pub mod check;
mod packed;
mod previous;
#[cfg(test)]
mod tests;
pub mod topic_rules;

use std::ops::Bound;
use std::sync::Arc;

use flotte_mqtt::cow_map::CowMap;
pub use flotte_proto::change_users::Change;
pub use flotte_proto::users_reply::Outcome;
pub use flotte_proto::{
    ChangeUsers, Precondition, RoleChange, RoleNames, RoleRecord, UsedHash, UsedHashes, UserChange,
    UserChanges, UserRecord, UsersReply,
};

pub use changes::{Changed, Place, yields};
use packed::PackedUser;
pub use previous::hashes;

/// The memory of a user or role besides its texts. Apply depends on it, so a change needs a feature level.
const OVERHEAD_BYTES: usize = 96;

/// All users and roles. A clone shares their memory.
#[derive(Debug, Clone, Default)]
pub struct Users {
    users: CowMap<PackedUser, ()>,
    roles: CowMap<Arc<str>, Role>,
    memory: u64,
}

#[derive(Debug, Clone)]
struct Role {
    rules: Arc<str>,
    /// How many users have the role.
    users: u64,
    restored_ms: u64,
    version: u64,
}

/// A user and its roles at one moment.
pub struct Entry {
    pub user: UserRecord,
    /// The rules of each of `user.roles`.
    pub role_rules: Vec<Arc<str>>,
}

/// Reads the users in a node's replica.
pub trait Directory: Send + Sync {
    fn entry(&self, name: &str) -> Option<Entry>;
    fn user_count(&self) -> usize;
}

impl Users {
    pub fn user_count(&self) -> usize {
        self.users.len()
    }

    pub fn role_count(&self) -> usize {
        self.roles.len()
    }

    /// The estimated bytes of all users and roles.
    pub fn memory(&self) -> u64 {
        self.memory
    }

    pub fn user(&self, name: &str) -> Option<UserRecord> {
        let (user, ()) = self.users.get_key_value(name.as_bytes())?;
        Some(user.unpack())
    }

    pub fn role(&self, name: &str) -> Option<RoleRecord> {
        self.roles.get_key_value(name).map(role_record)
    }

    pub fn entry(&self, name: &str) -> Option<Entry> {
        let user = self.user(name)?;
        let roles = user
            .roles
            .iter()
            .filter_map(|role| self.roles.get(role.as_str()));
        let role_rules = roles.map(|role| Arc::clone(&role.rules)).collect();
        Some(Entry { user, role_rules })
    }

    /// Up to `limit` users after the name `after`, in order. With a `role`, this may look at all users.
    pub fn page(
        &self,
        after: &str,
        prefix: &str,
        role: Option<&str>,
        limit: usize,
    ) -> Vec<UserRecord> {
        let start = if after < prefix {
            Bound::Included(prefix.as_bytes())
        } else {
            Bound::Excluded(after.as_bytes())
        };
        let holders = role.map_or(u64::MAX, |role| {
            self.roles.get(role).map_or(0, |role| role.users)
        });
        self.users
            .iter_from(start)
            .map(|(user, ())| user.unpack())
            .take_while(|user| user.name.starts_with(prefix))
            .filter(|user| role.is_none_or(|role| user.roles.iter().any(|held| held == role)))
            .take(holders.min(limit as u64) as usize)
            .collect()
    }

    /// The roles after the name `after`, in order.
    pub fn roles(&self, after: &str) -> impl Iterator<Item = RoleRecord> {
        self.roles
            .iter_from(Bound::Excluded(after))
            .map(role_record)
    }

    /// All users, in order.
    pub fn into_records(self) -> impl Iterator<Item = UserRecord> {
        let mut after = String::new();
        let pages = std::iter::from_fn(move || {
            let page = self.page(&after, "", None, 128);
            after.clone_from(&page.last()?.name);
            Some(page)
        });
        pages.flatten()
    }

    /// Takes a record of a snapshot.
    pub fn restore_role(&mut self, role: &RoleRecord) -> Result<(), String> {
        check::role(role).map(|()| self.insert_role(role))
    }

    /// Takes a record of a snapshot, after those of the roles. An equal user of `other` shares its memory.
    pub fn restore_user(&mut self, user: &UserRecord, other: &Users) -> Result<(), String> {
        check::user(user)?;
        if let Some(role) = self.unknown_role(user) {
            return Err(format!("a user has the unknown role {role}"));
        }
        let known = other.users.get_key_value(user.name.as_bytes());
        let equal = known.filter(|(known, ())| known.unpack() == *user);
        self.insert_user(
            user,
            equal.map_or_else(|| PackedUser::new(user), |(known, ())| known.clone()),
        );
        Ok(())
    }

    fn unknown_role<'a>(&self, user: &'a UserRecord) -> Option<&'a String> {
        user.roles
            .iter()
            .find(|role| self.roles.get(role.as_str()).is_none())
    }

    fn insert_user(&mut self, user: &UserRecord, packed: PackedUser) {
        self.count(user, 1);
        if let Some((former, ())) = self.users.insert(packed, ()) {
            self.count(&former.unpack(), -1);
        }
    }

    /// Adds a user to the sums (1), or takes it out (-1).
    fn count(&mut self, user: &UserRecord, sign: i64) {
        self.memory = self
            .memory
            .saturating_add_signed(sign * user_memory(user).cast_signed());
        for name in &user.roles {
            if let Some(role) = self.roles.get_mut(name.as_str()) {
                role.users = role.users.saturating_add_signed(sign);
            }
        }
    }

    fn insert_role(&mut self, role: &RoleRecord) {
        self.memory += role_memory(role);
        self.memory -= self.role(&role.name).as_ref().map_or(0, role_memory);
        let users = self
            .roles
            .get(role.name.as_str())
            .map_or(0, |former| former.users);
        let rules = role.rules.as_str().into();
        self.roles.insert(
            role.name.as_str().into(),
            Role {
                rules,
                users,
                restored_ms: role.restored_ms,
                version: role.version,
            },
        );
    }
}

/// The estimated bytes of a user. Disabling does not change them, so it works at the limit.
pub fn user_memory(user: &UserRecord) -> u64 {
    let roles: usize = user.roles.iter().map(|role| role.len() + 2).sum();
    let hashes: usize = hashes(user).map(str::len).sum();
    (user.name.len() + hashes + user.rules.len() + roles + OVERHEAD_BYTES) as u64
}

/// The estimated bytes of a role.
pub fn role_memory(role: &RoleRecord) -> u64 {
    (role.name.len() + role.rules.len() + OVERHEAD_BYTES) as u64
}

fn role_record((name, role): (&Arc<str>, &Role)) -> RoleRecord {
    RoleRecord {
        name: name.to_string(),
        rules: role.rules.to_string(),
        restored_ms: role.restored_ms,
        version: role.version,
    }
}

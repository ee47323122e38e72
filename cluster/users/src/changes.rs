//! Applies the commands that change users and roles.

use crate::check::ROLES_MAX;
use crate::packed::PackedUser;
use crate::{
    Change, ChangeUsers, Outcome, Precondition, RoleRecord, UsedHash, UserChange, UserChanges,
    UserRecord, Users, UsersReply, previous, role_memory, user_memory,
};

/// Above this number, changed users are not reported by name.
const NAMED_MAX: usize = 10_000;

/// The users whose connections must be checked again.
#[derive(Debug, PartialEq, Eq)]
pub enum Changed {
    Users(Vec<String>),
    All,
}

impl Default for Changed {
    fn default() -> Self {
        Self::Users(Vec::new())
    }
}

impl Changed {
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Users(names) if names.is_empty())
    }

    pub fn add(&mut self, more: Changed) {
        match (&mut *self, more) {
            (Self::Users(names), Self::Users(more)) if names.len() + more.len() <= NAMED_MAX => {
                names.extend(more)
            }
            _ => *self = Self::All,
        }
    }
}

/// Where a command stands in the log.
#[derive(Debug, Clone, Copy, Default)]
pub struct Place {
    pub index: u64,
    /// The feature level has versions. Below it, they are all 0.
    pub has_versions: bool,
}

impl Place {
    fn version(self) -> u64 {
        if self.has_versions { self.index } else { 0 }
    }
}

impl Users {
    /// Applies a valid command. The users do not grow beyond `memory_max`.
    pub fn apply(
        &mut self,
        command: ChangeUsers,
        place: Place,
        memory_max: u64,
        changed: &mut Changed,
    ) -> UsersReply {
        let room = memory_max.saturating_sub(self.memory);
        let ChangeUsers {
            change,
            only_new,
            restored_ms,
            precondition,
        } = command;
        if let Some(name) =
            precondition.and_then(|expected| self.unexpected(change.as_ref()?, &expected))
        {
            let user = Some(UserRecord {
                name,
                ..UserRecord::default()
            });
            return UsersReply {
                user,
                ..reply(Outcome::PreconditionFailed)
            };
        }
        let stays = |known_ms: u64| only_new && !yields(known_ms, restored_ms);
        match change {
            Some(Change::SetUsers(changes)) if !changes.roles.is_empty() => {
                self.set_together(changes, place, memory_max, changed)
            }
            Some(Change::SetUsers(mut changes)) => {
                changes.users.retain(|user| {
                    !only_new
                        || !self
                            .user(&user.name)
                            .is_some_and(|known| stays(known.restored_ms))
                });
                let users = changes.users.into_iter().map(|change| {
                    let former = self.user(&change.name);
                    UserRecord {
                        restored_ms,
                        ..merged(former, change, place)
                    }
                });
                self.set_users(users.collect(), room, changed)
            }
            Some(Change::RemoveUser(name)) => {
                let Some((former, ())) = self.users.remove(name.as_bytes()) else {
                    return reply(Outcome::NotFound);
                };
                self.count(&former.unpack(), -1);
                changed.add(Changed::Users(vec![name]));
                reply(Outcome::Done)
            }
            Some(Change::SetRole(role))
                if self
                    .role(&role.name)
                    .is_some_and(|known| stays(known.restored_ms)) =>
            {
                reply(Outcome::Done)
            }
            Some(Change::SetRole(role)) => {
                let former = self.role(&role.name);
                let rules = role
                    .rules
                    .or_else(|| Some(former.as_ref()?.rules.clone()))
                    .unwrap_or_default();
                let equal = former.filter(|former| former.rules == rules);
                let role = RoleRecord {
                    name: role.name,
                    rules,
                    version: equal.map_or(place.version(), |former| former.version),
                    restored_ms,
                };
                self.set_role(role, room, changed)
            }
            Some(Change::RemoveRole(name)) => reply(self.remove_role(&name)),
            Some(Change::UsedHashes(used)) => {
                used.users
                    .iter()
                    .for_each(|used| self.end_older_hashes(used, place));
                reply(Outcome::Done)
            }
            None => reply(Outcome::NotFound),
        }
    }

    /// Sets roles and then users. Nobody sees the state between them.
    fn set_together(
        &mut self,
        mut changes: UserChanges,
        place: Place,
        memory_max: u64,
        changed: &mut Changed,
    ) -> UsersReply {
        let (mut next, mut news, mut last) =
            (self.clone(), Changed::default(), UsersReply::default());
        let roles = std::mem::take(&mut changes.roles)
            .into_iter()
            .map(Change::SetRole);
        for change in roles.chain([Change::SetUsers(changes)]) {
            let command = ChangeUsers {
                change: Some(change),
                ..ChangeUsers::default()
            };
            last = next.apply(command, place, memory_max, &mut news);
            if last.outcome() != Outcome::Done {
                return last;
            }
        }
        *self = next;
        changed.add(news);
        last
    }

    /// The name of the first user or role of a change that is not as expected.
    fn unexpected(&self, change: &Change, expected: &Precondition) -> Option<String> {
        let user = |name: &String| {
            (!expected.holds(self.user(name).map(|user| user.version))).then(|| name.clone())
        };
        let role = |name: &String| {
            (!expected.holds(self.role(name).map(|role| role.version))).then(|| name.clone())
        };
        match change {
            Change::SetUsers(changes) => {
                let users = changes.users.iter().map(|one| user(&one.name));
                users
                    .chain(changes.roles.iter().map(|one| role(&one.name)))
                    .flatten()
                    .next()
            }
            Change::RemoveUser(name) => user(name),
            Change::SetRole(change) => role(&change.name),
            Change::RemoveRole(name) => role(name),
            Change::UsedHashes(_) => None,
        }
    }

    fn end_older_hashes(&mut self, used: &UsedHash, place: Place) {
        if let Some(mut user) = self.user(&used.name)
            && previous::end_before(&mut user, &used.hash)
        {
            user.version = place.version();
            self.insert_user(&user, PackedUser::new(&user));
        }
    }

    fn set_users(
        &mut self,
        users: Vec<UserRecord>,
        mut room: u64,
        changed: &mut Changed,
    ) -> UsersReply {
        let mut created = 0;
        for user in &users {
            let former = self.user(&user.name);
            room = room.saturating_add(former.as_ref().map_or(0, user_memory));
            created += u64::from(former.is_none());
            if let Some(name) = self.unknown_role(user).cloned() {
                let role = Some(RoleRecord {
                    name,
                    ..RoleRecord::default()
                });
                return UsersReply {
                    role,
                    ..reply(Outcome::UnknownRole)
                };
            }
        }
        if users.iter().map(user_memory).sum::<u64>() > room {
            return reply(Outcome::Full);
        }
        for user in &users {
            self.insert_user(user, PackedUser::new(user));
        }
        let user = users.first().filter(|_| users.len() == 1).cloned();
        changed.add(Changed::Users(
            users.into_iter().map(|user| user.name).collect(),
        ));
        UsersReply {
            created,
            user,
            ..reply(Outcome::Done)
        }
    }

    fn set_role(&mut self, role: RoleRecord, room: u64, changed: &mut Changed) -> UsersReply {
        let former = self.role(&role.name);
        let growth = role_memory(&role).saturating_sub(former.as_ref().map_or(0, role_memory));
        if growth > room || former.is_none() && self.roles.len() >= ROLES_MAX {
            return reply(Outcome::Full);
        }
        if former
            .as_ref()
            .is_some_and(|former| former.rules != role.rules)
        {
            *changed = Changed::All;
        }
        self.insert_role(&role);
        UsersReply {
            created: former.is_none().into(),
            role: Some(role),
            ..reply(Outcome::Done)
        }
    }

    fn remove_role(&mut self, name: &str) -> Outcome {
        let Some(role) = self.role(name) else {
            return Outcome::NotFound;
        };
        if self.roles.get(name).is_some_and(|role| role.users > 0) {
            return Outcome::RoleInUse;
        }
        self.memory -= role_memory(&role);
        self.roles.remove(name);
        Outcome::Done
    }
}

/// Tells whether a restore of the backup from `backup_ms` may replace a user or role with this `restored_ms`.
pub fn yields(restored_ms: u64, backup_ms: u64) -> bool {
    (1..=backup_ms).contains(&restored_ms)
}

/// A user that does not change keeps its version.
fn merged(former: Option<UserRecord>, change: UserChange, place: Place) -> UserRecord {
    let former = former.unwrap_or_else(|| UserRecord {
        created_ms: change.created_ms,
        epoch: place.index,
        ..UserRecord::default()
    });
    let mut user = UserRecord {
        previous_hashes: previous::after(&former, &change),
        name: change.name,
        hash: change.hash.unwrap_or_else(|| former.hash.clone()),
        disabled: change.disabled.unwrap_or(former.disabled),
        roles: change
            .roles
            .map_or_else(|| former.roles.clone(), |roles| roles.names),
        rules: change.rules.unwrap_or_else(|| former.rules.clone()),
        epoch: if change.disabled == Some(true) {
            place.index
        } else {
            former.epoch
        },
        ..former
    };
    if user != former {
        user.version = place.version();
    }
    user
}

fn reply(outcome: Outcome) -> UsersReply {
    UsersReply {
        outcome: outcome.into(),
        ..UsersReply::default()
    }
}

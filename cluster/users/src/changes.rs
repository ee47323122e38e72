//! Applies the commands that change users and roles.

use crate::check::ROLES_MAX;
use crate::packed::PackedUser;
use crate::{
    Change, ChangeUsers, Outcome, RoleChange, RoleRecord, UserChange, UserRecord, Users,
    UsersReply, role_memory, user_memory,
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

impl Users {
    /// Applies a valid command at a log index. The users do not grow beyond `memory_max`.
    pub fn apply(
        &mut self,
        command: ChangeUsers,
        index: u64,
        memory_max: u64,
        changed: &mut Changed,
    ) -> UsersReply {
        let room = memory_max.saturating_sub(self.memory);
        match command.change {
            Some(Change::SetUsers(mut changes)) => {
                if command.only_new {
                    changes
                        .users
                        .retain(|user| self.users.get(user.name.as_bytes()).is_none());
                }
                self.set_users(changes.users, index, room, changed)
            }
            Some(Change::RemoveUser(name)) => {
                let Some((former, ())) = self.users.remove(name.as_bytes()) else {
                    return reply(Outcome::NotFound);
                };
                self.count(&former.unpack(), -1);
                changed.add(Changed::Users(vec![name]));
                reply(Outcome::Done)
            }
            Some(Change::SetRole(role)) if command.only_new && self.role(&role.name).is_some() => {
                reply(Outcome::Done)
            }
            Some(Change::SetRole(role)) => self.set_role(role, room, changed),
            Some(Change::RemoveRole(name)) => reply(self.remove_role(&name)),
            None => reply(Outcome::NotFound),
        }
    }

    fn set_users(
        &mut self,
        changes: Vec<UserChange>,
        index: u64,
        mut room: u64,
        changed: &mut Changed,
    ) -> UsersReply {
        let (mut users, mut created) = (Vec::with_capacity(changes.len()), 0);
        for change in changes {
            let former = self.user(&change.name);
            room = room.saturating_add(former.as_ref().map_or(0, user_memory));
            created += u64::from(former.is_none());
            let user = merged(former, change, index);
            if let Some(name) = self.unknown_role(&user).cloned() {
                let role = Some(RoleRecord {
                    name,
                    rules: String::new(),
                });
                return UsersReply {
                    role,
                    ..reply(Outcome::UnknownRole)
                };
            }
            users.push(user);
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

    fn set_role(&mut self, change: RoleChange, room: u64, changed: &mut Changed) -> UsersReply {
        let former = self.role(&change.name);
        let rules = change
            .rules
            .or_else(|| Some(former.as_ref()?.rules.clone()));
        let role = RoleRecord {
            name: change.name,
            rules: rules.unwrap_or_default(),
        };
        let growth = role_memory(&role).saturating_sub(former.as_ref().map_or(0, role_memory));
        if growth > room || former.is_none() && self.roles.len() >= ROLES_MAX {
            return reply(Outcome::Full);
        }
        if former.as_ref().is_some_and(|former| *former != role) {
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

fn merged(former: Option<UserRecord>, change: UserChange, index: u64) -> UserRecord {
    let former = former.unwrap_or_else(|| UserRecord {
        created_ms: change.created_ms,
        epoch: index,
        ..UserRecord::default()
    });
    UserRecord {
        name: change.name,
        hash: change.hash.unwrap_or(former.hash),
        disabled: change.disabled.unwrap_or(former.disabled),
        roles: change.roles.map_or(former.roles, |roles| roles.names),
        rules: change.rules.unwrap_or(former.rules),
        created_ms: former.created_ms,
        epoch: if change.disabled == Some(true) {
            index
        } else {
            former.epoch
        },
    }
}

fn reply(outcome: Outcome) -> UsersReply {
    UsersReply {
        outcome: outcome.into(),
        ..UsersReply::default()
    }
}

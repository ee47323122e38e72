//! Validates commands and records without the state. All replicas must agree, so a changed rule needs a feature level. The errors
//! are for operators.

use std::collections::BTreeSet;

use crate::previous::PREVIOUS_MAX;
use crate::{Change, RoleChange, RoleRecord, UserChange, UserRecord};

/// The most users in one command.
pub const BATCH_USERS_MAX: usize = 1_000;
/// The most roles in a cluster.
pub const ROLES_MAX: usize = 10_000;
const USER_ROLES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 1_024;
pub const ROLE_NAME_BYTES_MAX: usize = 32;
const HASH_BYTES_MAX: usize = 4_096;
const RULES_BYTES_MAX: usize = 64 << 10;

type Checked = Result<(), String>;

pub fn command(change: &Change) -> Checked {
    match change {
        Change::SetUsers(changes) => {
            batch(&changes.users).and(changes.roles.iter().try_for_each(role_change))
        }
        Change::SetRole(role) => role_change(role),
        Change::RemoveUser(_) | Change::RemoveRole(_) | Change::UsedHashes(_) => Ok(()),
    }
}

pub fn role_change(change: &RoleChange) -> Checked {
    role_name(&change.name).and(rules(change.rules()))
}

pub fn user_change(change: &UserChange) -> Checked {
    let roles = change.roles.as_ref().map_or(&[][..], |roles| &roles.names);
    user_fields(&change.name, change.hash(), roles).and(rules(change.rules()))
}

pub fn user(user: &UserRecord) -> Checked {
    if user.previous_hashes.len() > PREVIOUS_MAX {
        return Err(format!(
            "a user may have at most {PREVIOUS_MAX} previous hashes"
        ));
    }
    user_fields(&user.name, &user.hash, &user.roles).and(rules(&user.rules))
}

pub fn role(role: &RoleRecord) -> Checked {
    role_name(&role.name).and(rules(&role.rules))
}

pub fn user_fields(name: &str, hash: &str, roles: &[String]) -> Checked {
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
        return Err(format!(
            "`name` must have 1 to {NAME_BYTES_MAX} bytes, and no control character"
        ));
    }
    if hash.len() > HASH_BYTES_MAX {
        return Err(format!(
            "`password_hash` may have at most {HASH_BYTES_MAX} bytes"
        ));
    }
    if roles.len() > USER_ROLES_MAX || BTreeSet::from_iter(roles).len() < roles.len() {
        return Err(format!(
            "`roles` may name at most {USER_ROLES_MAX} roles, each of them once"
        ));
    }
    roles
        .iter()
        .try_for_each(|role| role_name(role).map_err(|why| format!("`roles`: {why}")))
}

fn batch(users: &[UserChange]) -> Checked {
    if users.len() > BATCH_USERS_MAX {
        return Err(format!("`items` may have at most {BATCH_USERS_MAX} users"));
    }
    let mut names = BTreeSet::new();
    for user in users {
        user_change(user)?;
        if !names.insert(&user.name) {
            return Err(format!("`items` has the user {:?} twice", user.name));
        }
    }
    Ok(())
}

pub fn role_name(name: &str) -> Checked {
    let is_plain =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
    if (1..=ROLE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        return Ok(());
    }
    Err(format!(
        "the `name` of a role must have 1 to {ROLE_NAME_BYTES_MAX} of the characters a-z, 0-9, - and _"
    ))
}

fn rules(text: &str) -> Checked {
    if text.len() > RULES_BYTES_MAX {
        return Err(format!("`rules` may have at most {RULES_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// Tells whether stored rules have one for client ids, which needs feature level 11. They are compact JSON, in which the quotation
/// marks of a filter are escaped.
pub fn has_connect_rule(rules: &str) -> bool {
    rules.contains(r#""action":"connect""#)
}

/// Tells whether a change is about previous hashes, which need feature level 11.
pub fn has_previous_hashes(change: &Change) -> bool {
    let has = |user: &UserChange| user.keep_previous.is_some() || !user.previous_hashes.is_empty();
    match change {
        Change::SetUsers(changes) => changes.users.iter().any(has),
        change => matches!(change, Change::UsedHashes(_)),
    }
}

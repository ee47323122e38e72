//! Users and roles in a backup. They follow its head. A restore adds those that the cluster lacks, and reports those that differ.
//! It replaces only what came from an older backup and has not changed since. It enables no user that is disabled.

use flotte_cluster_backup::{Error, OwnUsers};
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_users::check::{BATCH_USERS_MAX, ROLES_MAX, has_connect_rule};
use flotte_cluster_users::{
    Change, ChangeUsers, Outcome, RoleChange, RoleNames, RoleRecord, UserChange, UserChanges,
    UserRecord, Users, UsersReply, role_memory, user_memory, yields,
};
use flotte_proto::backup_record::Record;
use flotte_proto::meta_command::Command;

use super::restorer::Reader;
use super::steps::committed;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

const BATCH_BYTES_MAX: usize = 256 << 10;

pub(super) fn records(users: Users) -> impl Iterator<Item = Record> {
    let roles = Vec::from_iter(users.roles("").map(|role| {
        Record::Role(RoleRecord {
            restored_ms: 0,
            version: 0,
            ..role
        })
    }));
    roles.into_iter().chain(users.into_records().map(|user| {
        Record::User(UserRecord {
            restored_ms: 0,
            version: 0,
            ..user
        })
    }))
}

pub(super) async fn need_level_11(users: &Users) -> bool {
    for (at, record) in records(users.clone()).enumerate() {
        if needs_level_11(&record) {
            return true;
        }
        // There may be millions of users.
        if at % BATCH_USERS_MAX == 0 {
            tokio::task::yield_now().await;
        }
    }
    false
}

/// `connect` rules and previous hashes came with the same level.
fn needs_level_11(record: &Record) -> bool {
    matches!(record, Record::User(user) if !user.previous_hashes.is_empty())
        || matches!(record, Record::Role(RoleRecord { rules, .. }) | Record::User(UserRecord { rules, .. }) if has_connect_rule(rules))
}

/// Checks that the users and roles of a backup fit beside those of the cluster, and that it knows the sinks that follow them.
pub(super) async fn check_budget(node: &Node, mut reader: Reader<'_>) -> Result<(), Error> {
    let own = node.meta.read().users().clone();
    let (mut memory, mut roles) = (own.memory(), own.role_count());
    while let Some(record) = reader.next().await? {
        if needs_level_11(&record) && node.meta.read().feature_level() < FeatureLevel::CONNECT_RULES
        {
            let level = FeatureLevel::CONNECT_RULES;
            return Err(Error::Users(format!(
                "their `connect` rules or previous passwords need feature level {level}: upgrade all nodes first"
            )));
        }
        let level = node.meta.read().feature_level();
        match record {
            Record::Role(role) if own.role(&role.name).is_none() => {
                memory += role_memory(&role);
                roles += 1;
            }
            Record::User(user) if own.user(&user.name).is_none() => memory += user_memory(&user),
            Record::Head(_) | Record::Role(_) | Record::User(_) => {}
            Record::Sink(_) if level < FeatureLevel::SINKS => {
                return Err(Error::EarlySinks(FeatureLevel::SINKS));
            }
            Record::Sink(sink) if sink.republishes && level < FeatureLevel::REPUBLISHING => {
                return Err(Error::EarlySinks(FeatureLevel::REPUBLISHING));
            }
            Record::Sink(_) => {}
            _ => break,
        }
    }
    if memory == own.memory() {
        return Ok(());
    }
    let meta = node.meta.read();
    let memory_max = meta.users_memory_max();
    Err(Error::Users(
        if meta.feature_level() < FeatureLevel::USERS {
            format!(
                "they need feature level {}: upgrade all nodes first",
                FeatureLevel::USERS
            )
        } else if memory > memory_max {
            format!(
                "they need {memory} bytes of memory, and the smallest node has {memory_max} for them"
            )
        } else if roles > ROLES_MAX {
            format!("the cluster would have more than {ROLES_MAX} roles: remove some of its own")
        } else {
            return Ok(());
        },
    ))
}

pub(super) async fn restore(
    node: &Node,
    incarnation: &Incarnation,
    mut reader: Reader<'_>,
) -> Result<OwnUsers, Error> {
    let own = node.meta.read().users().clone();
    let mut report = OwnUsers::default();
    let mut batch = Batch {
        node,
        incarnation,
        backup_ms: 0,
        users: Vec::new(),
        bytes: 0,
    };
    // The users of both come sorted by name.
    let mut unseen = own.clone().into_records().peekable();
    while let Some(record) = reader.next().await? {
        match record {
            Record::Head(head) => batch.backup_ms = head.time_ms,
            Record::Role(role) => {
                match own.role(&role.name) {
                    Some(known) if known.rules == role.rules => {}
                    Some(known) if yields(known.restored_ms, batch.backup_ms) => {
                        report.replaced.add("role", &role.name)
                    }
                    Some(_) => report.kept.add("role", &role.name),
                    None => {}
                }
                let role = RoleChange {
                    name: role.name,
                    rules: Some(role.rules),
                };
                batch.commit(Change::SetRole(role)).await?;
            }
            Record::User(user) => {
                while let Some(other) = unseen.next_if(|other| other.name < user.name) {
                    batch
                        .push(change_of_absent(other, batch.backup_ms, &mut report))
                        .await?;
                }
                let known = unseen.next_if(|other| other.name == user.name);
                batch
                    .push(change_of(user, known, batch.backup_ms, &mut report))
                    .await?;
            }
            _ => break,
        }
    }
    for other in unseen {
        batch
            .push(change_of_absent(other, batch.backup_ms, &mut report))
            .await?;
    }
    batch.flush().await?;
    Ok(report)
}

/// What a user of the backup changes, given the cluster's user of that name.
fn change_of(
    mut user: UserRecord,
    known: Option<UserRecord>,
    backup_ms: u64,
    report: &mut OwnUsers,
) -> Option<UserChange> {
    // A newer backup may know that a previous hash has ended.
    let ends_previous = known
        .as_ref()
        .is_some_and(|known| !known.previous_hashes.is_empty());
    if let Some(known) = known {
        // No backup brings back what the cluster has ended behind its present hash.
        let older = user
            .previous_hashes
            .iter()
            .chain([&user.hash])
            .position(|hash| *hash == known.hash)
            .unwrap_or(0);
        let newer = user.previous_hashes.split_off(older);
        user.previous_hashes
            .retain(|hash| known.previous_hashes.contains(hash));
        user.previous_hashes.extend(newer);
        let is_equal = (&known.hash, &known.roles, &known.rules)
            == (&user.hash, &user.roles, &user.rules)
            && known.previous_hashes == user.previous_hashes;
        let is_behind = !is_equal || user.disabled && !known.disabled;
        let is_replaceable = yields(known.restored_ms, backup_ms);
        if is_behind && !is_replaceable || known.disabled && !user.disabled {
            report.kept.add("user", &user.name);
        }
        // An equal user gets the time of this backup, too.
        is_replaceable.then_some(())?;
        if is_behind {
            report.replaced.add("user", &user.name);
        }
    }
    Some(UserChange {
        name: user.name,
        hash: Some(user.hash),
        disabled: user.disabled.then_some(true),
        roles: Some(RoleNames { names: user.roles }),
        rules: Some(user.rules),
        created_ms: user.created_ms,
        keep_previous: ends_previous.then_some(false),
        previous_hashes: user.previous_hashes,
    })
}

/// Disables a user that came from an older backup, and that this backup lacks. It may have been removed between the backups.
fn change_of_absent(
    known: UserRecord,
    backup_ms: u64,
    report: &mut OwnUsers,
) -> Option<UserChange> {
    if !yields(known.restored_ms, backup_ms) || known.disabled {
        report.extra.add("user", &known.name);
        return None;
    }
    report.disabled.add("user", &known.name);
    Some(UserChange {
        name: known.name,
        disabled: Some(true),
        ..UserChange::default()
    })
}

/// The changes of users that wait for one command.
struct Batch<'a> {
    node: &'a Node,
    incarnation: &'a Incarnation,
    backup_ms: u64,
    users: Vec<UserChange>,
    bytes: usize,
}

impl Batch<'_> {
    async fn push(&mut self, change: Option<UserChange>) -> Result<(), Error> {
        self.bytes += change.as_ref().map_or(0, prost::Message::encoded_len);
        self.users.extend(change);
        if self.users.len() == BATCH_USERS_MAX || self.bytes >= BATCH_BYTES_MAX {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        let users = std::mem::take(&mut self.users);
        self.bytes = 0;
        if users.is_empty() {
            return Ok(());
        }
        self.commit(Change::SetUsers(UserChanges {
            users,
            roles: Vec::new(),
        }))
        .await
    }

    async fn commit(&self, change: Change) -> Result<(), Error> {
        let Self {
            node, incarnation, ..
        } = self;
        let is_marking = node.meta.read().feature_level() >= FeatureLevel::RESTORED_USERS;
        if node.disk.is_full_for(GroupId::META) {
            return Err(Error::DiskFull);
        }
        flotte_cluster_users::check::command(&change).map_err(Error::Users)?;
        let command = Command::ChangeUsers(ChangeUsers {
            change: Some(change),
            only_new: true,
            restored_ms: if is_marking { self.backup_ms } else { 0 },
            precondition: None,
        });
        let (_, reply) =
            committed::<UsersReply>(GroupId::META, incarnation.proposers.meta(command)).await?;
        match reply.outcome() {
            Outcome::Done => Ok(()),
            Outcome::Full => Err(Error::Users(
                "the cluster has no room for more users".into(),
            )),
            _ => Err(Error::Users("a user has a role that does not exist".into())),
        }
    }
}

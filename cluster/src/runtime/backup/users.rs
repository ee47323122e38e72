//! Users and roles in a backup. They follow its head. A restore adds only those that the cluster lacks, so it enables no user
//! that is disabled there.

use flotte_cluster_backup::Error;
use flotte_cluster_base::id::GroupId;
use flotte_cluster_base::level::FeatureLevel;
use flotte_cluster_users::check::{BATCH_USERS_MAX, ROLES_MAX};
use flotte_cluster_users::{
    Change, ChangeUsers, Outcome, RoleChange, RoleNames, UserChange, UserChanges, Users,
    UsersReply, role_memory, user_memory,
};
use flotte_proto::backup_record::Record;
use flotte_proto::meta_command::Command;

use super::restorer::Reader;
use super::steps::committed;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

const BATCH_BYTES_MAX: u64 = 256 << 10;

pub(super) fn records(users: Users) -> impl Iterator<Item = Record> {
    let roles = Vec::from_iter(users.roles("").map(Record::Role));
    roles
        .into_iter()
        .chain(users.into_records().map(Record::User))
}

/// Checks that the users and roles of a backup fit beside those of the cluster, and that it knows the sinks that follow them.
pub(super) async fn check_budget(node: &Node, mut reader: Reader<'_>) -> Result<(), Error> {
    let own = node.meta.read().users().clone();
    let (mut memory, mut roles) = (own.memory(), own.role_count());
    while let Some(record) = reader.next().await? {
        match record {
            Record::Role(role) if own.role(&role.name).is_none() => {
                memory += role_memory(&role);
                roles += 1;
            }
            Record::User(user) if own.user(&user.name).is_none() => memory += user_memory(&user),
            Record::Head(_) | Record::Role(_) | Record::User(_) => {}
            Record::Sink(_) if node.meta.read().feature_level() < FeatureLevel::SINKS => {
                return Err(Error::EarlySinks);
            }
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
) -> Result<(), Error> {
    let (mut batch, mut bytes) = (UserChanges::default(), 0);
    while let Some(record) = reader.next().await? {
        match record {
            Record::Head(_) => {}
            Record::Role(role) => {
                let role = RoleChange {
                    name: role.name,
                    rules: Some(role.rules),
                };
                add(node, incarnation, Change::SetRole(role)).await?;
            }
            Record::User(user) => {
                bytes += user_memory(&user);
                batch.users.push(UserChange {
                    name: user.name,
                    hash: Some(user.hash),
                    disabled: Some(user.disabled),
                    roles: Some(RoleNames { names: user.roles }),
                    rules: Some(user.rules),
                    created_ms: user.created_ms,
                });
            }
            _ => break,
        }
        if batch.users.len() == BATCH_USERS_MAX || bytes >= BATCH_BYTES_MAX {
            add(
                node,
                incarnation,
                Change::SetUsers(std::mem::take(&mut batch)),
            )
            .await?;
            bytes = 0;
        }
    }
    if batch.users.is_empty() {
        return Ok(());
    }
    add(node, incarnation, Change::SetUsers(batch)).await
}

async fn add(node: &Node, incarnation: &Incarnation, change: Change) -> Result<(), Error> {
    if node.disk.is_full_for(GroupId::META) {
        return Err(Error::DiskFull);
    }
    flotte_cluster_users::check::command(&change).map_err(Error::Users)?;
    let command = Command::ChangeUsers(ChangeUsers {
        change: Some(change),
        only_new: true,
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

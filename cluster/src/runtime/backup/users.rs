//! Users and roles in a backup. They follow its head. A restore adds those that the cluster lacks, and reports those that differ.
//! It replaces only what an earlier restore has brought from another backup, and it enables no user that is disabled.

use flotte_cluster_backup::{Error, OwnUsers};
use flotte_cluster_base::id::GroupId;
use flotte_cluster_base::level::FeatureLevel;
use flotte_cluster_users::check::{BATCH_USERS_MAX, ROLES_MAX};
use flotte_cluster_users::{
    Change, ChangeUsers, Outcome, RoleChange, RoleNames, UserChange, UserChanges, UserRecord,
    Users, UsersReply, role_memory, user_memory,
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

/// `is_second` says that the last restore of this cluster was that of another backup.
pub(super) async fn restore(
    node: &Node,
    incarnation: &Incarnation,
    mut reader: Reader<'_>,
    mut is_second: bool,
) -> Result<OwnUsers, Error> {
    let own = node.meta.read().users().clone();
    let (mut report, mut batch, mut bytes) = (OwnUsers::default(), UserChanges::default(), 0);
    // The users of both come sorted by name.
    let mut unseen = own.clone().into_records().peekable();
    while let Some(record) = reader.next().await? {
        match record {
            // The cluster is newer than its own backup.
            Record::Head(head) => is_second &= head.cluster_id != node.identity.cluster_id(),
            Record::Role(role) => {
                match own.role(&role.name) {
                    None => {}
                    Some(known) if known == role => continue,
                    Some(_) if is_second => report.replaced.add("role", &role.name),
                    Some(_) => {
                        report.kept.add("role", &role.name);
                        continue;
                    }
                }
                let role = RoleChange {
                    name: role.name,
                    rules: Some(role.rules),
                };
                add(node, incarnation, Change::SetRole(role), is_second).await?;
            }
            Record::User(user) => {
                while let Some(other) = unseen.next_if(|other| other.name < user.name) {
                    report.extra.add("user", &other.name);
                }
                let known = unseen.next_if(|other| other.name == user.name);
                bytes += user_memory(&user);
                batch
                    .users
                    .extend(change_of(user, known, is_second, &mut report));
            }
            _ => break,
        }
        if batch.users.len() == BATCH_USERS_MAX
            || bytes >= BATCH_BYTES_MAX && !batch.users.is_empty()
        {
            add(
                node,
                incarnation,
                Change::SetUsers(std::mem::take(&mut batch)),
                is_second,
            )
            .await?;
            bytes = 0;
        }
    }
    unseen.for_each(|other| report.extra.add("user", &other.name));
    if !batch.users.is_empty() {
        add(node, incarnation, Change::SetUsers(batch), is_second).await?;
    }
    Ok(report)
}

/// What a user of the backup changes, given the cluster's user of that name.
fn change_of(
    user: UserRecord,
    known: Option<UserRecord>,
    is_second: bool,
    report: &mut OwnUsers,
) -> Option<UserChange> {
    if let Some(known) = known {
        let is_equal =
            (&known.hash, &known.roles, &known.rules) == (&user.hash, &user.roles, &user.rules);
        // Only a restore gives a user the time of creation that it has in another cluster.
        let yields = is_second && known.created_ms == user.created_ms;
        let is_behind = !is_equal || user.disabled && !known.disabled;
        if is_behind && !yields || known.disabled && !user.disabled {
            report.kept.add("user", &user.name);
        }
        if !(is_behind && yields) {
            return None;
        }
        report.replaced.add("user", &user.name);
    }
    Some(UserChange {
        name: user.name,
        hash: Some(user.hash),
        disabled: user.disabled.then_some(true),
        roles: Some(RoleNames { names: user.roles }),
        rules: Some(user.rules),
        created_ms: user.created_ms,
    })
}

async fn add(
    node: &Node,
    incarnation: &Incarnation,
    change: Change,
    may_replace: bool,
) -> Result<(), Error> {
    if node.disk.is_full_for(GroupId::META) {
        return Err(Error::DiskFull);
    }
    flotte_cluster_users::check::command(&change).map_err(Error::Users)?;
    let command = Command::ChangeUsers(ChangeUsers {
        change: Some(change),
        only_new: !may_replace,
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

//! Compares the users and rules of the nodes. Each node reads its own files, so a client could have other rights at each.

use flotte_api::nodes::Finding;
use flotte_auth::summary::UsersSummary;
use flotte_auth::users::secret;
use flotte_cluster::problem::{Kind, Problem};
use flotte_cluster::users::Users;
use flotte_core::state::Shared;
use serde::{Deserialize, Serialize};

use super::judgement::Judgement;

/// So many slow hashes delay the logins after a failover.
const MANY_PASSWORDS: usize = 1_000;

/// What a node has in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    users: UsersSummary,
    /// `None` if the node has no rules.
    rules: Option<u64>,
    /// The cluster stores users, but the node lacks `auth.cluster`.
    #[serde(default)]
    ignores_users: bool,
    #[serde(default)]
    has_cluster_users: bool,
    #[serde(default)]
    conflicting_users: usize,
}

impl Access {
    /// Takes time linear in the users.
    pub(crate) fn of(shared: &Shared) -> Self {
        Self {
            users: shared.auth.summary(),
            rules: shared.router.acl().rules().map(|rules| rules.digest()),
            ignores_users: ignored_users(shared).is_some(),
            has_cluster_users: shared.auth.has_cluster_users(),
            conflicting_users: shared.auth.conflicting_users(),
        }
    }
}

/// `None` unless the cluster stores users, and this node lacks `auth.cluster`.
pub(crate) fn ignored_users(shared: &Shared) -> Option<Problem> {
    let is_ignoring = !shared.auth.has_cluster_users()
        && shared
            .cluster()
            .users()
            .read(|users| users.user_count() > 0);
    is_ignoring.then(|| lacks_cluster_users().problem(Kind::UsersIgnored))?
}

fn lacks_cluster_users() -> Judgement {
    let found = "the node lacks `auth.cluster`, so it ignores the users and roles of the cluster";
    Judgement::warn(
        "access",
        found,
        "add the table `[auth.cluster]` to its configuration, and restart it",
    )
}

/// Says that each node computes the slow hashes again, if that is so. Takes time linear in the users.
pub(crate) fn unshared_logins(shared: &Shared) -> Option<Judgement> {
    let cluster = shared.cluster();
    if cluster.nodes().shares_logins() || cluster.nodes().other_up_nodes().is_empty() {
        return None;
    }
    let stored = cluster.users().read(Users::clone).into_records();
    let chosen = stored.filter(|user| !user.hash.is_empty() && !secret::is_hash(&user.hash));
    let count = shared.auth.summary().count + chosen.take(MANY_PASSWORDS).count();
    let found = "nodes share checked passwords only with TLS between them: after a failover, each such login needs a slow hash again";
    match count {
        0 => None,
        1..MANY_PASSWORDS => Some(Judgement::ok("logins", found)),
        _ => Some(Judgement::warn(
            "logins",
            found,
            "set `cluster.tls`, or give the devices generated secrets",
        )),
    }
}

/// Compares each node with what most nodes have, so that the one that differs is blamed.
pub(crate) fn compare(all: &[(&str, Access)]) -> Vec<Finding> {
    let (Some((users_node, usual)), Some((rules_node, rules))) = (
        most_common(all, |access| access.users),
        most_common(all, |access| access.rules),
    ) else {
        return Vec::new();
    };
    let judge = |&(node, access): &(&str, Access)| {
        if access.ignores_users
            || !access.has_cluster_users && all.iter().any(|(_, other)| other.has_cluster_users)
        {
            return lacks_cluster_users().at(node);
        }
        if let count @ 1.. = access.conflicting_users {
            let found = format!(
                "users with one password in the cluster and another in the password file: {count}"
            );
            let advice =
                "remove them from the file: only the first login method that knows a user counts";
            return Judgement::warn("access", found, advice).at(node);
        }
        let mut found = Vec::new();
        if access.users.names != usual.names {
            let (count, usual) = (access.users.count, usual.count);
            found.push(format!(
                "the node has other users than node {users_node} ({count} against {usual})"
            ));
        } else if access.users != usual {
            found.push(format!(
                "the node has other password hashes than node {users_node}"
            ));
        }
        if access.rules != rules {
            found.push(format!("the node has other rules than node {rules_node}"));
        }
        let advice = "copy the same password file and rule file to all nodes, and set the same `acl.default`: a client may \
                      connect to any node";
        match found.is_empty() {
            true => Judgement::ok("access", "no other users or rules than most nodes"),
            false => Judgement::warn("access", found.join("; "), advice),
        }
        .at(node)
    };
    all.iter().map(judge).collect()
}

/// The most common value, and the first node by name that has it.
fn most_common<'a, T: PartialEq>(
    all: &[(&'a str, Access)],
    value: impl Fn(&Access) -> T,
) -> Option<(&'a str, T)> {
    let others = |access: &Access| {
        all.iter()
            .filter(|one| value(&one.1) != value(access))
            .count()
    };
    let (node, access) = all
        .iter()
        .min_by_key(|(node, access)| (others(access), *node))?;
    Some((node, value(access)))
}

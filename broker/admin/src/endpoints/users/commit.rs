//! Commits a change of users or roles, and waits until every node obeys it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::response::Response;
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::users::{Change, Outcome, UsersReply, check};
use flotte_core::session::wall_ms;
use flotte_core::state::Shared;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::endpoints::changes::{
    Object, invalid, obstacle, unconfirmed, unconfirmed_because, unknown,
};
use crate::endpoints::preconditions::{self, Expected};
use crate::problem::{ErrorKind, problem};
use crate::queries::{self, Query};

/// A node answers after this time, even if it is not done.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
const REPEAT_AFTER: Duration = Duration::from_millis(100);

/// Asks whether the connections of a node obey all changes that it has applied.
#[derive(Serialize, Deserialize)]
pub(crate) struct EnforceUsers {}

impl Query for EnforceUsers {
    const NAME: &'static str = "enforce_users";
    type Answer = bool;

    async fn answer(self, context: Context) -> bool {
        context
            .vitals
            .users_changed_ms
            .store(wall_ms(), Ordering::Relaxed);
        let enforced = flotte_core::users::enforced(&context.shared);
        tokio::time::timeout(ANSWER_WITHIN, enforced).await.is_ok()
    }
}

pub(super) async fn commit(
    shared: &Shared,
    change: Change,
    Expected(precondition): Expected,
) -> Result<UsersReply, Response> {
    check::command(&change).map_err(|why| invalid(&why))?;
    if let Some(obstacle) = obstacle(shared, "users and roles", FeatureLevel::USERS) {
        return Err(obstacle);
    }
    if has_connect_rule(&change)
        && let Some(obstacle) = obstacle(
            shared,
            "`connect` rules of users and roles",
            FeatureLevel::CONNECT_RULES,
        )
    {
        return Err(obstacle);
    }
    if check::has_previous_hashes(&change) {
        obstacle(shared, "previous passwords", FeatureLevel::PREVIOUS_HASHES)
            .map_or(Ok(()), Err)?;
    }
    let roles = match &change {
        Change::SetUsers(changes) => {
            Vec::from_iter(changes.roles.iter().map(|role| role.name.clone()))
        }
        _ => Vec::new(),
    };
    if !roles.is_empty() {
        obstacle(
            shared,
            "changes of roles and users in one step",
            FeatureLevel::ROLES_IN_BATCHES,
        )
        .map_or(Ok(()), Err)?;
    }
    let (object, name) = match &change {
        Change::RemoveUser(name) => (Object::User, name.clone()),
        Change::RemoveRole(name) => (Object::Role, name.clone()),
        Change::SetRole(role) => (Object::Role, role.name.clone()),
        Change::SetUsers(_) | Change::UsedHashes(_) => (Object::User, String::new()),
    };
    let reply = shared
        .cluster()
        .users()
        .change(change, precondition.clone())
        .await
        .map_err(unconfirmed)?;
    // A repeat changes nothing, but waits too: the first attempt may not be enforced yet.
    enforced_everywhere(shared).await?;
    Err(match reply.outcome() {
        Outcome::Done => return Ok(reply),
        Outcome::NotFound => unknown(object, &name),
        Outcome::PreconditionFailed => {
            let name = reply.user.unwrap_or_default().name;
            let object = if roles.contains(&name) {
                Object::Role
            } else {
                object
            };
            preconditions::failed(object, &name, &precondition.unwrap_or_default())
        }
        Outcome::UnknownRole => {
            let role = reply.role.unwrap_or_default().name;
            invalid(&format!(
                "`roles`: there is no role {role}: create it first, with `flotte ctl roles set`"
            ))
        }
        Outcome::RoleInUse => {
            let detail = format!(
                "users have the role {name}: `flotte ctl users list --role {name}` lists them"
            );
            problem(StatusCode::CONFLICT, ErrorKind::RoleInUse, &detail)
        }
        Outcome::Full => {
            let detail = format!(
                "the cluster keeps at most {} roles, and {} bytes of users and roles: remove some, or give its smallest node more memory",
                check::ROLES_MAX,
                shared.cluster().users().memory_max()
            );
            problem(
                StatusCode::INSUFFICIENT_STORAGE,
                ErrorKind::TooManyUsers,
                &detail,
            )
        }
    })
}

fn has_connect_rule(change: &Change) -> bool {
    let has = |rules: &Option<String>| rules.as_deref().is_some_and(check::has_connect_rule);
    match change {
        Change::SetUsers(changes) => changes.users.iter().any(|user| has(&user.rules)),
        Change::SetRole(role) => has(&role.rules),
        Change::RemoveUser(_) | Change::RemoveRole(_) | Change::UsedHashes(_) => false,
    }
}

/// A node that stays silent is declared down. Its lease has ended by then, so it serves nobody.
async fn enforced_everywhere(shared: &Shared) -> Result<(), Response> {
    let deadline = Instant::now() + shared.barrier_max();
    loop {
        let answers = queries::ask_all(shared, &EnforceUsers {}).await;
        let busy = answers.given.iter().filter(|(_, is_done)| !is_done);
        let mut late = answers.missing;
        late.extend(busy.map(|(node, _)| format!("node {node} is still checking its clients")));
        if late.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(unconfirmed_because(
                StatusCode::GATEWAY_TIMEOUT,
                &late.join("; "),
            ));
        }
        tokio::time::sleep(REPEAT_AFTER).await;
    }
}

//! The API for the roles of users.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use flotte_api::page::{Page, PageQuery};
use flotte_api::users::{SetRole, UserRole};
use flotte_cluster::users::{Change, RoleChange, RoleRecord, Users};

use super::commit::commit;
use super::{page_of, status_of, stored_rules};
use crate::context::Context;
use crate::endpoints::changes::{Object, invalid, unknown};
use crate::endpoints::preconditions::{Expected, has_tags, tag};
use crate::queries::paging::{LIMIT, LIMIT_MAX};

pub(crate) async fn list(
    State(context): State<Context>,
    Query(query): Query<PageQuery>,
) -> Json<Page<UserRole>> {
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let (users, after) = (
        context.shared.cluster().users().read(Users::clone),
        query.cursor.unwrap_or_default(),
    );
    Json(page_of(
        users.roles(&after),
        limit,
        |role| (&role.name, role.rules.len()),
        shown,
    ))
}

pub(crate) async fn show(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<(HeaderMap, Json<UserRole>), Response> {
    let has_tags = has_tags(&context.shared);
    let role = context
        .shared
        .cluster()
        .users()
        .read(|users| users.role(&name));
    let role = role.ok_or_else(|| unknown(Object::Role, &name))?;
    Ok((tag(has_tags.then_some(role.version)), Json(shown(role))))
}

pub(crate) async fn set(
    State(context): State<Context>,
    expected: Expected,
    Json(asked): Json<SetRole>,
) -> Result<(StatusCode, HeaderMap, Json<UserRole>), Response> {
    let has_tags = has_tags(&context.shared);
    let change = Change::SetRole(change_of(asked).map_err(|why| invalid(&why))?);
    let reply = commit(&context.shared, change, expected).await?;
    let (status, role) = (status_of(&reply), reply.role.unwrap_or_default());
    Ok((
        status,
        tag(has_tags.then_some(role.version)),
        Json(shown(role)),
    ))
}

pub(crate) async fn remove(
    State(context): State<Context>,
    Path(name): Path<String>,
    expected: Expected,
) -> Result<StatusCode, Response> {
    commit(&context.shared, Change::RemoveRole(name), expected).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) fn change_of(asked: SetRole) -> Result<RoleChange, String> {
    Ok(RoleChange {
        name: asked.name,
        rules: asked.rules.map(stored_rules).transpose()?,
    })
}

fn shown(role: RoleRecord) -> UserRole {
    UserRole {
        name: role.name,
        rules: serde_json::from_str(&role.rules).unwrap_or_default(),
    }
}

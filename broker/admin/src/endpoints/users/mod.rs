//! The API for the users of the cluster. Each node lists them from its own replica. No password is proposed or logged, and no hash
//! is shown.

mod commit;
pub(crate) mod costs;
pub(crate) mod roles;

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::{FromRequest as _, Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use flotte_api::page::Page;
use flotte_api::users::{Credential, SetUser, User, UserBatch, UserBatchResult, UsersQuery};
use flotte_auth::acl::{OwnRules, Refusal, unfit_name};
use flotte_auth::users::{PASSWORD_BYTES_MAX, check_hash, secret};
use flotte_cluster::id::GroupId;
use flotte_cluster::users::{
    Change, RoleNames, UserChange, UserChanges, UserRecord, Users, UsersReply, check,
};
use flotte_core::session::wall_ms;
use flotte_core::state::Shared;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::context::Context;
use crate::endpoints::changes::{Object, invalid, unknown};
use crate::endpoints::preconditions::{Expected, has_tags, tag};
use crate::erased;
use crate::problem::{ErrorKind, problem};
use crate::queries::paging::{LIMIT, LIMIT_MAX};
use crate::server::audit::Summary;
use crate::time::rfc3339;
pub(crate) use commit::EnforceUsers;
use commit::commit;

/// A page ends early when its rules have this size.
const PAGE_RULES_BYTES_MAX: usize = 512 << 10;
const UPLOAD_MAX: Duration = Duration::from_secs(60);

/// Generated secrets, by user name.
type Secrets = BTreeMap<String, String>;

pub(crate) async fn list(
    State(context): State<Context>,
    Query(query): Query<UsersQuery>,
) -> Response {
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let page = erased::spawn_blocking(move || {
        let users = context.shared.cluster().users().read(Users::clone);
        let (after, prefix) = (
            query.cursor.unwrap_or_default(),
            query.prefix.unwrap_or_default(),
        );
        let role = query.role.filter(|role| !role.is_empty());
        let found = users.page(&after, &prefix, role.as_deref(), limit + 1);
        Json(page_of(
            found.into_iter(),
            limit,
            |user| (&user.name, user.rules.len()),
            shown,
        ))
        .into_response()
    });
    page.await.unwrap_or_else(|error| {
        problem(
            StatusCode::INTERNAL_SERVER_ERROR,
            ErrorKind::Failed,
            &error.to_string(),
        )
    })
}

pub(crate) async fn show(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<(HeaderMap, Json<User>), Response> {
    let has_tags = has_tags(&context.shared);
    let user = context
        .shared
        .cluster()
        .users()
        .read(|users| users.user(&name));
    let user = user.ok_or_else(|| unknown(Object::User, &name))?;
    Ok((tag(has_tags.then_some(user.version)), Json(shown(user))))
}

pub(crate) async fn set(
    State(context): State<Context>,
    expected: Expected,
    Json(asked): Json<SetUser>,
) -> Response {
    let (summary, has_tags) = (Summary(summary_of(&asked)), has_tags(&context.shared));
    let warning = unfit_name(&asked.name);
    let answer = set_all(
        &context.shared,
        UserBatch {
            items: vec![asked],
            roles: Vec::new(),
        },
        expected,
    )
    .await
    .map(|(reply, secrets)| {
        let (status, secret) = (status_of(&reply), secrets.into_values().next());
        let (warning, user) = (
            warning.filter(|_| reply.created > 0),
            reply.user.unwrap_or_default(),
        );
        (
            status,
            tag(has_tags.then_some(user.version)),
            Json(User {
                secret,
                warning,
                ..shown(user)
            }),
        )
    });
    (Extension(summary), answer).into_response()
}

pub(crate) async fn set_batch(
    State(context): State<Context>,
    expected: Expected,
    request: Request,
) -> Response {
    let UserBatch { items, roles } = match upload(request).await {
        Ok(batch) => batch,
        Err(refusal) => return refusal,
    };
    if items.len() > check::BATCH_USERS_MAX {
        return invalid(&format!(
            "`items` may have at most {} users",
            check::BATCH_USERS_MAX
        ));
    }
    if context.shared.cluster().is_full_for(GroupId::META) {
        let detail =
            "a disk is full, so users can be changed only one by one: see `flotte ctl doctor`";
        return problem(
            StatusCode::INSUFFICIENT_STORAGE,
            ErrorKind::DiskFull,
            detail,
        );
    }
    if expected
        .0
        .as_ref()
        .is_some_and(|expected| !expected.versions.is_empty())
    {
        return invalid("`If-Match` of a batch must be `*`: each user has a tag of its own");
    }
    let warning = items.iter().find_map(|user| unfit_name(&user.name));
    let count = items.len() as u64;
    let [first, last] = [items.first(), items.last()].map(|user| user.map(|user| &user.name));
    let mut summary = json!({ "count": count, "first": first, "last": last });
    if !roles.is_empty() {
        summary["roles"] = json!(roles);
    }
    let summary = Summary(summary.to_string());
    let answer = set_all(&context.shared, UserBatch { items, roles }, expected)
        .await
        .map(|(reply, secrets)| {
            Json(UserBatchResult {
                created: reply.created,
                changed: count - reply.created,
                secrets,
                warning,
            })
        });
    (Extension(summary), answer).into_response()
}

pub(crate) async fn remove(
    State(context): State<Context>,
    Path(name): Path<String>,
    expected: Expected,
) -> Result<StatusCode, Response> {
    commit(&context.shared, Change::RemoveUser(name), expected).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Reads a body of up to 2 MiB.
async fn upload<T: DeserializeOwned>(request: Request) -> Result<T, Response> {
    let body = tokio::time::timeout(UPLOAD_MAX, Json::from_request(request, &())).await;
    let detail = format!("the body did not arrive within {UPLOAD_MAX:?}");
    let body = body.map_err(|_| {
        problem(
            StatusCode::REQUEST_TIMEOUT,
            ErrorKind::InvalidRequest,
            &detail,
        )
    })?;
    body.map(|Json(body)| body)
        .map_err(IntoResponse::into_response)
}

async fn set_all(
    shared: &Shared,
    UserBatch { items, roles }: UserBatch,
    expected: Expected,
) -> Result<(UsersReply, Secrets), Response> {
    let (mut users, mut passwords, mut secrets) = (Vec::new(), Vec::new(), Secrets::new());
    let roles = (0..)
        .zip(roles)
        .map(|(at, role)| roles::change_of(role).map_err(|why| format!("roles[{at}]: {why}")));
    let roles = roles
        .collect::<Result<_, _>>()
        .map_err(|why| invalid(&why))?;
    let is_alone = items.len() == 1;
    for (at, asked) in items.into_iter().enumerate() {
        passwords.extend(asked.password.clone().map(|password| (at, password)));
        let placed = |why| {
            if is_alone {
                why
            } else {
                format!("items[{at}]: {why}")
            }
        };
        users.push(change_of(asked, &mut secrets).map_err(|why| invalid(&placed(why)))?);
    }
    for (at, password) in passwords {
        let detail =
            "too many logins wait for a password check, so nothing was changed: repeat the request";
        // With a new salt, the same password would count as a change, and end the previous ones.
        let known = shared
            .cluster()
            .users()
            .read(|all| all.user(&users[at].name));
        let known = known
            .filter(|user| !user.previous_hashes.is_empty())
            .map(|user| user.hash);
        let hash = shared.auth.hash_password(password, known).await;
        users[at].hash =
            Some(hash.ok_or_else(|| {
                problem(StatusCode::SERVICE_UNAVAILABLE, ErrorKind::Busy, detail)
            })?);
    }
    Ok((
        commit(
            shared,
            Change::SetUsers(UserChanges { users, roles }),
            expected,
        )
        .await?,
        secrets,
    ))
}

/// Validates a request. The caller adds the hash of its password.
fn change_of(asked: SetUser, secrets: &mut Secrets) -> Result<UserChange, String> {
    let has_credential = asked.password.is_some()
        || asked.password_hash.is_some()
        || asked.generate_secret == Some(true);
    if asked.keep_previous == Some(true) && !has_credential {
        return Err(
            "`keep_previous` needs `password`, `password_hash` or `generate_secret`".into(),
        );
    }
    let hash = match (
        asked.password,
        asked.password_hash,
        asked.generate_secret.unwrap_or(false),
    ) {
        (Some(password), None, false) if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) => {
            return Err(format!(
                "`password` must have 1 to {PASSWORD_BYTES_MAX} bytes"
            ));
        }
        (_, None, false) => None,
        (None, Some(hash), false) => {
            check_hash(&hash).map_err(|error| format!("`password_hash`: {error}"))?;
            Some(hash)
        }
        (None, None, true) => Some(secret::hash(
            secrets
                .entry(asked.name.clone())
                .or_insert_with(secret::generate),
        )),
        _ => {
            return Err(
                "give only one of `password`, `password_hash` and `generate_secret`".into(),
            );
        }
    };
    let change = UserChange {
        name: asked.name,
        hash,
        disabled: asked.disabled,
        roles: asked.roles.map(|names| RoleNames { names }),
        rules: asked.rules.map(stored_rules).transpose()?,
        created_ms: wall_ms(),
        keep_previous: asked.keep_previous,
        previous_hashes: Vec::new(),
    };
    check::user_change(&change).map(|()| change)
}

fn stored_rules(rules: Vec<Value>) -> Result<String, String> {
    if rules.is_empty() {
        return Ok(String::new());
    }
    let rules = Value::Array(rules);
    OwnRules::parse(&rules, Refusal::User).map_err(|why| format!("`rules`: {why}"))?;
    Ok(rules.to_string())
}

/// The request for the audit log.
fn summary_of(asked: &SetUser) -> String {
    let mut summary = json!(asked);
    for key in ["password", "password_hash"] {
        if let Some(value) = summary.get_mut(key) {
            *value = "(hidden)".into();
        }
    }
    summary.to_string()
}

fn status_of(reply: &UsersReply) -> StatusCode {
    if reply.created > 0 {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    }
}

/// `measure` gives the name of a record, and the size of its rules.
fn page_of<R, T>(
    records: impl Iterator<Item = R>,
    limit: usize,
    measure: fn(&R) -> (&str, usize),
    show: fn(R) -> T,
) -> Page<T> {
    let (mut items, mut last, mut bytes) = (Vec::new(), None, 0);
    for record in records {
        if items.len() == limit || bytes >= PAGE_RULES_BYTES_MAX {
            return Page::of_one_node(items, last);
        }
        let (name, size) = measure(&record);
        (last, bytes) = (Some(name.to_owned()), bytes + size);
        items.push(show(record));
    }
    Page::of_one_node(items, None)
}

fn shown(user: UserRecord) -> User {
    User {
        name: user.name,
        credential: match user.hash.as_str() {
            "" => Credential::None,
            hash if secret::is_hash(hash) => Credential::Secret,
            _ => Credential::Password,
        },
        keeps_previous: !user.previous_hashes.is_empty(),
        disabled: user.disabled,
        roles: user.roles,
        rules: serde_json::from_str(&user.rules).unwrap_or_default(),
        created_at: rfc3339(user.created_ms),
        secret: None,
        warning: None,
    }
}

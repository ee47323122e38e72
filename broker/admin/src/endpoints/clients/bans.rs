//! The API for bans. They are replicated, so each node lists them from its own replica.

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::bans as model;
use flotte_api::bans::{BanKind, BanQuery, NewBan};
use flotte_api::page::{Page, PageQuery};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::meta::{Ban, BanTarget, Bans, IpNetwork};
use flotte_config::network::Network;
use metrics::counter;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::endpoints::changes::{obstacle, unconfirmed};
use crate::problem::{ErrorKind, problem};
use crate::queries;
use crate::queries::paging::{LIMIT, LIMIT_MAX};
use crate::time::rfc3339;

/// Has a node close the connections of banned clients. It answers when they are closed.
#[derive(Serialize, Deserialize)]
pub(crate) struct CloseBanned {
    /// Look only at this client id.
    client: Option<String>,
}

impl queries::Query for CloseBanned {
    const NAME: &'static str = "close_banned";
    type Answer = ();

    async fn answer(self, context: Context) {
        flotte_core::bans::close_banned(context.shared, self.client).await;
    }
}

/// Lists client ids, then users, then addresses. A cursor is `KIND:VALUE`.
pub(crate) async fn list(
    State(context): State<Context>,
    Query(query): Query<PageQuery>,
) -> Response {
    let after = match query.cursor.as_deref().map(target_of_cursor) {
        Some(None) => {
            let detail = "`cursor` must be `next` of the previous page";
            return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidCursor, detail);
        }
        after => after.flatten(),
    };
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let bans = context
        .shared
        .cluster()
        .bans()
        .list(after.as_ref(), limit + 1);
    let has_more = bans.len() > limit;
    let items: Vec<_> = bans.into_iter().take(limit).map(shown).collect();
    let last = items.last().filter(|_| has_more);
    let next = last.map(|last| format!("{}:{}", last.kind.name(), last.value));
    Json(Page::of_one_node(items, next)).into_response()
}

pub(crate) async fn add(State(context): State<Context>, Json(new): Json<NewBan>) -> Response {
    let (shared, reason) = (&context.shared, new.reason.unwrap_or_default());
    let target = match target_of(new.kind, &new.value) {
        Ok(target) => target,
        Err(why) => return invalid(&why),
    };
    if reason.len() > Ban::REASON_BYTES_MAX {
        let max = Ban::REASON_BYTES_MAX;
        return invalid(&format!("`reason` may have at most {max} bytes"));
    }
    if new.duration_s == Some(0) {
        return invalid("`duration_s` must be at least 1: leave it out for a ban without an end");
    }
    if let Some(obstacle) = obstacle(shared, "bans", FeatureLevel::BANS) {
        return obstacle;
    }
    let duration_s = new.duration_s.unwrap_or(0);
    match shared
        .cluster()
        .bans()
        .add(&target, reason, duration_s)
        .await
    {
        Ok(Some(ban)) => {
            // A node that does not answer closes its connections without being asked.
            let client = (new.kind == BanKind::Client).then_some(new.value);
            queries::ask_all(shared, &CloseBanned { client }).await;
            (StatusCode::CREATED, Json(shown(ban))).into_response()
        }
        Ok(None) => {
            counter!("flotte_bans_refused_total", "reason" => "quota").increment(1);
            let detail = format!(
                "the cluster keeps at most {} bans, with {} MiB of names and reasons: remove some, or ban a user or a network",
                Bans::COUNT_MAX,
                Bans::BYTES_MAX >> 20
            );
            problem(
                StatusCode::INSUFFICIENT_STORAGE,
                ErrorKind::TooManyBans,
                &detail,
            )
        }
        Err(refused) => unconfirmed(refused),
    }
}

pub(crate) async fn remove(
    State(context): State<Context>,
    Query(query): Query<BanQuery>,
) -> Response {
    let target = match target_of(query.kind, &query.value) {
        Ok(target) => target,
        Err(why) => return invalid(&why),
    };
    if let Some(obstacle) = obstacle(&context.shared, "bans", FeatureLevel::BANS) {
        return obstacle;
    }
    match context.shared.cluster().bans().remove(&target).await {
        Ok(Some(_)) => StatusCode::NO_CONTENT.into_response(),
        Ok(None) => {
            let detail = format!("there is no ban of {target}: `flotte ctl bans` lists all");
            problem(StatusCode::NOT_FOUND, ErrorKind::UnknownBan, &detail)
        }
        Err(refused) => unconfirmed(refused),
    }
}

fn target_of_cursor(cursor: &str) -> Option<BanTarget> {
    let (name, value) = cursor.split_once(':')?;
    let kinds = [BanKind::Client, BanKind::User, BanKind::Address];
    let kind = kinds.into_iter().find(|kind| kind.name() == name)?;
    target_of(kind, value).ok()
}

fn target_of(kind: BanKind, value: &str) -> Result<BanTarget, String> {
    let max = BanTarget::NAME_BYTES_MAX;
    match kind {
        BanKind::Address => {
            let network = value.parse::<Network>();
            let (address, prefix) = network.map_err(|why| format!("`value`: {why}"))?.parts();
            Ok(BanTarget::Network(IpNetwork::new(address, prefix)))
        }
        _ if !(1..=max).contains(&value.len()) => {
            Err(format!("`value` must have 1 to {max} bytes"))
        }
        BanKind::Client => Ok(BanTarget::Client(value.into())),
        BanKind::User => Ok(BanTarget::User(value.into())),
    }
}

pub(crate) fn shown(ban: Ban) -> model::Ban {
    let (kind, value) = match ban.target {
        BanTarget::Client(id) => (BanKind::Client, id),
        BanTarget::User(name) => (BanKind::User, name),
        BanTarget::Network(network) => (BanKind::Address, network.to_string()),
    };
    model::Ban {
        kind,
        value,
        reason: ban.reason,
        created_at: rfc3339(ban.since_ms),
        until: ban.until_ms.map(rfc3339),
    }
}

fn invalid(detail: &str) -> Response {
    problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidBan, detail)
}

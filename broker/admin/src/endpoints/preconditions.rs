//! `ETag`, `If-Match` and `If-None-Match` for users, roles and sinks (RFC 9110). A tag is the version of its object in quotes.

use axum::extract::FromRequestParts;
use axum::http::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::users::Precondition;
use flotte_core::state::Shared;

use super::changes::{Object, invalid, obstacle};
use crate::context::Context;
use crate::problem::{ErrorKind, problem};

const TAGS_MAX: usize = 100;
/// It stands for a weak or foreign tag, which matches no object.
const NO_VERSION: u64 = u64::MAX;

/// What a request expects of the object that it changes.
pub(crate) struct Expected(pub(crate) Option<Precondition>);

impl FromRequestParts<Context> for Expected {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Response> {
        let precondition = parse(&parts.headers).map_err(invalid)?;
        if precondition.is_some() {
            let things = "`If-Match` and `If-None-Match`";
            obstacle(&context.shared, things, FeatureLevel::PRECONDITIONS).map_or(Ok(()), Err)?;
        }
        Ok(Self(precondition))
    }
}

fn parse(headers: &HeaderMap) -> Result<Option<Precondition>, &'static str> {
    let mut expected = Precondition::default();
    for value in headers.get_all(IF_NONE_MATCH) {
        if value != "*" {
            return Err("`If-None-Match` of a change must be `*`");
        }
        expected.absent = true;
    }
    let lists = headers.get_all(IF_MATCH).iter();
    for tag in lists
        .flat_map(|list| list.to_str().unwrap_or_default().split(','))
        .map(str::trim)
    {
        let strong = tag
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        match strong {
            _ if expected.versions.len() == TAGS_MAX => return Err("`If-Match` has too many tags"),
            Some(text) => expected.versions.push(
                text.parse()
                    .ok()
                    .filter(|version: &u64| version.to_string() == text)
                    .unwrap_or(NO_VERSION),
            ),
            None if tag.is_empty() && !expected.versions.is_empty() => {}
            None if tag == "*" => expected.present = true,
            None if tag.starts_with("W/\"") => expected.versions.push(NO_VERSION),
            None => {
                return Err("`If-Match` must be `*`, or the `ETag` of an answer with its quotes");
            }
        }
    }
    Ok((expected != Precondition::default()).then_some(expected))
}

/// Versions rise only from their feature level on. Read the level before the version, or a stale 0 could get a tag.
pub(super) fn has_tags(shared: &Shared) -> bool {
    shared.cluster().feature_level() >= FeatureLevel::PRECONDITIONS
}

/// The header `ETag`, if there is a version.
pub(super) fn tag(version: Option<u64>) -> HeaderMap {
    let value = version.and_then(|version| HeaderValue::try_from(format!("\"{version}\"")).ok());
    HeaderMap::from_iter(value.map(|value| (ETAG, value)))
}

pub(super) fn failed(object: Object, name: &str, expected: &Precondition) -> Response {
    let noun = object.noun();
    let detail = match expected {
        Precondition { absent: true, .. } => {
            format!("the {noun} {name:?} exists already, so nothing was changed")
        }
        Precondition { present: true, .. } => {
            format!("there is no {noun} {name:?}, so nothing was changed")
        }
        _ => format!(
            "the {noun} {name:?} was changed or removed meanwhile, so nothing was changed: read it again"
        ),
    };
    problem(
        StatusCode::PRECONDITION_FAILED,
        ErrorKind::PreconditionFailed,
        &detail,
    )
}

//! Decides who may send a request, by the access that its route declares. Every change and every refusal goes to the audit log.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use flotte_api::me::Me;
use flotte_auth::admin::TokensFile;
use flotte_auth::admin::tokens::{Invalid, Name, Role};

use super::audit::{self, Audit, Caller};
use super::route::{self, Access};
use super::routing::{Routes, Rules, Table};
use super::{live_token, origin_guard, page};
use crate::context::Context;
use crate::problem::{ErrorKind, problem};

/// Who may use the API at the port or the socket.
pub(crate) enum Policy {
    /// Whoever can open the socket is an operator.
    Socket,
    /// The port is on loopback and has no tokens. Every user of this machine is an operator.
    Loopback,
    /// The port is open to the network and has no tokens. Nobody may use the API.
    MonitoringOnly,
    /// The connection began with a PROXY header, so anybody may be behind it. Nobody may use the API.
    Proxied,
    /// The token decides, also if the file has no tokens left.
    Tokens(Arc<TokensFile>),
}

/// The check in front of the routes.
pub(crate) struct Gate {
    policy: Policy,
    rules: Rules,
    context: Context,
    audit: Arc<Audit>,
}

/// Why a request is refused.
enum Denial {
    /// Holds the explanation.
    NotServed(&'static str),
    NoToken,
    Token(Invalid),
    /// The token with its role, and who may send the request.
    Role(Name, Role, Access),
    Origin(origin_guard::Refusal),
}

impl Gate {
    /// Puts a gate in front of all routes, including their fallback.
    pub(crate) fn before(
        table: Table,
        policy: Policy,
        context: &Context,
        audit: &Arc<Audit>,
    ) -> Routes {
        let (router, rules) = table.finish();
        let gate = Arc::new(Gate {
            policy,
            rules: rules.clone(),
            context: context.clone(),
            audit: Arc::clone(audit),
        });
        let router = router.with_state(context.clone());
        let router = router.layer(from_fn_with_state(gate, pass));
        Routes { router, rules }
    }

    /// Returns who the caller is, for the audit log, and the caller's role if the request may pass.
    fn judge(&self, request: &Request, access: Access) -> (String, Result<Role, Denial>) {
        let origin = || origin_guard::check_origin(&self.context, request).map_err(Denial::Origin);
        let tokens = match &self.policy {
            Policy::Socket => return ("socket".into(), origin().and(Ok(Role::Operator))),
            Policy::Loopback => {
                let checked = origin_guard::check_host_and_origin(&self.context, request);
                let verdict = checked.map_err(Denial::Origin).and(Ok(Role::Operator));
                return ("loopback".into(), verdict);
            }
            Policy::MonitoringOnly => {
                let detail = "without `admin.tokens_file`, this port serves only /healthz, /readyz and /metrics: configure \
                              tokens, or run `flotte ctl` on the node";
                return (audit::STRANGER.into(), Err(Denial::NotServed(detail)));
            }
            Policy::Proxied => {
                let detail = "after a PROXY header, this port serves only /healthz, /readyz and /metrics: connect without one";
                return (audit::STRANGER.into(), Err(Denial::NotServed(detail)));
            }
            Policy::Tokens(file) => file.current(),
        };
        let Some(token) = token_of(request) else {
            return (audit::STRANGER.into(), Err(Denial::NoToken));
        };
        let (name, verdict) = match tokens.check(&token, SystemTime::now()) {
            Ok(entry) if access.admits(entry.role) => {
                (entry.name.clone(), origin().and(Ok(entry.role)))
            }
            Ok(entry) => (
                entry.name.clone(),
                Err(Denial::Role(entry.name.clone(), entry.role, access)),
            ),
            Err(Invalid::Expired(name)) => {
                (name.clone(), Err(Denial::Token(Invalid::Expired(name))))
            }
            Err(invalid) => return (audit::STRANGER.into(), Err(Denial::Token(invalid))),
        };
        (format!("token:{name}"), verdict)
    }

    /// Lets a live view check its token again and again.
    fn add_pass(&self, request: &mut Request) {
        if let (Policy::Tokens(file), live_token::PATH) = (&self.policy, request.uri().path()) {
            let (file, token) = (Arc::clone(file), token_of(request).unwrap_or_default());
            request
                .extensions_mut()
                .insert(live_token::Pass { file, token });
        }
    }
}

async fn pass(State(gate): State<Arc<Gate>>, mut request: Request, next: Next) -> Response {
    let access = gate.rules.access(request.method(), request.uri().path());
    if matches!(access, Access::Anybody) {
        return next.run(request).await;
    }
    let is_page = page::is_read(request.method(), request.uri().path());
    // The page asks for the token, so its own files cannot need one.
    if is_page && matches!(gate.policy, Policy::Tokens(_)) {
        return next.run(request).await;
    }
    let (who, verdict) = gate.judge(&request, access);
    if let Ok(role) = &verdict {
        let (who, role) = (who.clone(), role.to_string());
        request.extensions_mut().insert(Me { who, role });
    }
    let from = request.extensions().get::<SocketAddr>().copied();
    gate.add_pass(&mut request);
    let caller = Caller { who, from };
    match (verdict, access) {
        (Ok(_), Access::Anybody | Access::AnyRole | Access::Viewer) => next.run(request).await,
        (Ok(_), Access::Publisher) => {
            audit::recorded(caller, route::Audit::Summary, request, next).await
        }
        (Ok(_), Access::Operator(shown, _)) => audit::recorded(caller, shown, request, next).await,
        (Err(denial), _) => {
            gate.audit.refused(caller, &request, denial.label());
            match denial {
                Denial::NotServed(reason) if is_page => page::absent(reason),
                _ => denial.into_response(),
            }
        }
    }
}

/// The token of a request. Only a live view may bring it as a subprotocol.
fn token_of(request: &Request) -> Option<String> {
    let (headers, is_live) = (request.headers(), request.uri().path() == live_token::PATH);
    let offered = || live_token::offered_token(headers).filter(|_| is_live);
    bearer(headers).map(str::to_owned).or_else(offered)
}

/// The token of the only `Authorization` header (RFC 6750, 2.1).
fn bearer(headers: &HeaderMap) -> Option<&str> {
    let mut all = headers.get_all(header::AUTHORIZATION).into_iter();
    let only = all.next().filter(|_| all.next().is_none())?;
    let (scheme, token) = only.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

impl Denial {
    /// The reason in the audit log and in the metric.
    fn label(&self) -> &'static str {
        match self {
            Denial::NotServed(_) => "not_served",
            Denial::NoToken => "no_token",
            Denial::Token(Invalid::Short | Invalid::Unknown) => "bad_token",
            Denial::Token(Invalid::Expired(_)) => "expired",
            Denial::Role(..) => "role",
            Denial::Origin(_) => "origin",
        }
    }
}

impl IntoResponse for Denial {
    fn into_response(self) -> Response {
        // RFC 6750, 3.1.
        let invalid = (StatusCode::UNAUTHORIZED, r#"Bearer error="invalid_token""#);
        let ((status, challenge), detail) = match self {
            Denial::Origin(refusal) => return refusal.into_response(),
            Denial::NotServed(detail) => return problem(StatusCode::NOT_FOUND, ErrorKind::NotServed, detail),
            Denial::NoToken => (
                (StatusCode::UNAUTHORIZED, r#"Bearer realm="flotte""#),
                "this request needs a token: use `flotte ctl --url URL --token-file FILE`, or send `Authorization: Bearer TOKEN`"
                    .to_owned(),
            ),
            Denial::Token(Invalid::Short) => (
                invalid,
                "the token is too short: create one with `flotte token new`".to_owned(),
            ),
            Denial::Token(Invalid::Unknown) => (
                invalid,
                "the token is wrong or revoked: it is not in this node's `admin.tokens_file`".to_owned(),
            ),
            Denial::Token(Invalid::Expired(name)) => (
                invalid,
                format!("the token `{name}` has expired: create another one with `flotte token new`"),
            ),
            Denial::Role(name, role, access) => {
                let other = access.role().filter(|needed| *needed != Role::Operator);
                let other = other.map(|needed| format!(" or {needed}")).unwrap_or_default();
                (
                    (StatusCode::FORBIDDEN, r#"Bearer error="insufficient_scope""#),
                    format!("the token `{name}` has the role {role}, and this request needs the role operator{other}"),
                )
            }
        };
        let kind = match status {
            StatusCode::FORBIDDEN => ErrorKind::Forbidden,
            _ => ErrorKind::Unauthorized,
        };
        let challenge = [(
            header::WWW_AUTHENTICATE,
            HeaderValue::from_static(challenge),
        )];
        (challenge, problem(status, kind, &detail)).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_comes_from_exactly_one_bearer_header() {
        for (values, token) in [
            (&["Bearer abc"][..], Some("abc")),
            (&["bEARER   abc"], Some("abc")),
            (&["Basic abc"], None),
            (&["abc"], None),
            (&["Bearer abc", "Bearer abc"], None),
        ] {
            let pair = |value: &&str| (header::AUTHORIZATION, value.parse().unwrap());
            let headers: HeaderMap = values.iter().map(pair).collect();
            assert_eq!(bearer(&headers), token, "{values:?}");
        }
    }
}

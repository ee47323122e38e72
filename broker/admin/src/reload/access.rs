//! Reloads users, the sources of logins, and the access rules.

use std::sync::Arc;

use flotte_auth::acl::Subject;
use flotte_auth::http::Http;
use flotte_auth::jwt::Jwt;
use flotte_core::session::{Session, Wake};
use flotte_core::state::Shared;
use metrics::counter;

use super::{Cause, Reloadable};

pub(super) const USERS: &str = "users";
pub(super) const JWT: &str = "jwt";
pub(super) const HTTP: &str = "http";
pub(super) const RULES: &str = "acl";

/// Reloads users. Clients of deleted users are disconnected (0x87). A changed password disconnects nobody.
pub(super) fn users(shared: Arc<Shared>) -> Reloadable {
    Reloadable::new(USERS, move |cause| {
        let table = shared
            .auth
            .read_again()
            .map_err(|error| error.to_string())?;
        if let (Cause::FileChanged, Some(table), Some(path)) =
            (cause, &table, &shared.config.auth.password_file)
        {
            // Nobody reads the warnings of an automatic reload, and a damaged file would disconnect the users that it lacks.
            let problem = table.problems().first().map(ToString::to_string);
            if let Some(why) = problem.or(table.is_empty().then(|| "it has no user".into())) {
                return Err(format!(
                    "{path:?}: {why}; `flotte ctl reload` applies it anyway"
                ));
            }
        }
        let shared = Arc::clone(&shared);
        Ok(Box::new(move || {
            let Some(table) = table else {
                return Ok(Vec::new());
            };
            let warnings = table.problems().iter().map(ToString::to_string).collect();
            shared.auth.replace(table);
            close_unknown(&shared);
            Ok(warnings)
        }))
    })
}

/// Reloads the keys of tokens. Connected clients stay until their tokens expire.
pub(super) fn jwt(shared: Arc<Shared>) -> Reloadable {
    Reloadable::in_one_step(JWT, move || {
        let reloaded = shared.auth.jwt().map_or(Ok(()), Jwt::reload);
        reloaded
            .map(|()| Vec::new())
            .map_err(|error| error.to_string())
    })
}

/// Reloads the CAs and headers for the HTTP service.
pub(super) fn http(shared: Arc<Shared>) -> Reloadable {
    Reloadable::in_one_step(HTTP, move || {
        let reloaded = shared.auth.http().map_or(Ok(()), Http::reload);
        reloaded
            .map(|()| Vec::new())
            .map_err(|error| error.to_string())
    })
}

/// Reloads the access rules. They apply at once to publishes and to deliveries on existing subscriptions.
pub(super) fn rules(shared: Arc<Shared>) -> Reloadable {
    Reloadable::new(RULES, move |_| {
        let acl = shared.router.acl();
        let rules = acl.read_again().map_err(|error| error.to_string())?;
        let shared = Arc::clone(&shared);
        Ok(Box::new(move || {
            let Some(rules) = rules else {
                return Ok(Vec::new());
            };
            let warnings = rules.warnings().iter().map(ToString::to_string).collect();
            shared.router.acl().replace(rules);
            let sessions = shared.registry.all();
            shared.router.rules_changed(&sessions);
            close_denied(&shared, &sessions);
            Ok(warnings)
        }))
    })
}

fn close_unknown(shared: &Shared) {
    for session in shared.registry.all() {
        let gone = session.client_info().is_some_and(|info| {
            !shared
                .auth
                .user_exists(info.username.as_deref(), info.proof)
        });
        if gone {
            let _ = session.close(Wake::UNAUTHORIZED, Box::new(|| ()));
        }
    }
}

/// Disconnects (0x87) the clients that may no longer use their client identifier.
fn close_denied(shared: &Shared, sessions: &[Arc<Session>]) {
    let Some(rules) = shared.router.acl().rules() else {
        return;
    };
    for session in sessions {
        let is_denied = |who: Arc<Subject>| !rules.may_connect(&who);
        if session.is_connected() && session.subject().is_some_and(is_denied) {
            counter!("flotte_acl_denied_total", "action" => "connect").increment(1);
            session.wake(Wake::UNAUTHORIZED);
        }
    }
}

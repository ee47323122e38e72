//! Checks the claims of a token whose signature is verified, and makes an identity of them. Pure: the time is an argument.

use std::sync::Arc;

use flotte_config::auth::{Config, Dialect, Method, Placeholder, Templates};
use flotte_mqtt::ClientId;
use flotte_mqtt::reason::ReasonCode;
use flotte_text::visible::cut;
use serde_json::Value;

use super::Token;
use crate::acl::{OwnRules, Refusal};
use crate::login::{AuthError, Identity, Proof, time_from, user_from};

/// Reads the claims, which are JSON. `fact` tells what CONNECT has, and `now_ms` counts from the Unix epoch.
pub fn identity_from(
    config: &Config,
    claims: &[u8],
    fact: &dyn Fn(Placeholder) -> Option<String>,
    now_ms: u64,
) -> Result<Identity, AuthError> {
    let claims = serde_json::from_slice(claims).ok().filter(Value::is_object);
    let claims = claims.ok_or_else(|| bad("the claims of the token are no JSON object"))?;
    let find = |name: &str| claim(&claims, name);
    let user = user(config, &claims, fact).ok_or_else(|| {
        bad("the token has no valid user name in the claim of `auth.jwt.user_claim`")
    })?;
    let of_user =
        |error: AuthError, more: &str| error.with_detail(format_args!("token of {user}{more}"));
    let ends_at_ms = check_time(config, &claims, now_ms).map_err(|why| of_user(bad(why), ""))?;
    check_parties(config, &claims)
        .and_then(|()| check_values(config, &claims, fact))
        .map_err(|(why, name)| {
            let value = shown(find(name).unwrap_or(&Value::Null));
            of_user(bad(why), &format!(": its `{name}` is {value}"))
        })?;
    let mut identity = Identity::new(Some(user.clone()), Proof::Jwt);
    if let Some(name) = &config.jwt_client_id_claim {
        let id = find(name)
            .and_then(Value::as_str)
            .filter(|id| !id.is_empty());
        let id = id.and_then(|id| ClientId::try_from(id).ok());
        let missing =
            bad("the token has no client identifier in the claim of `auth.jwt.client_id_claim`");
        let id = id.ok_or_else(|| of_user(missing, ""))?;
        let client = fact(Placeholder::ClientId).unwrap_or_default();
        if !client.is_empty() && client != id.as_str() {
            let why = "the token is for another client identifier";
            return Err(of_user(
                AuthError::by(Method::Jwt, ReasonCode::NotAuthorized, why),
                "",
            ));
        }
        identity.client = Some(id);
    }
    let malformed = |why| {
        of_user(
            bad("the rules of the token are malformed"),
            &format!(": {why}"),
        )
    };
    identity.rules = rules(config, &claims).map_err(malformed)?;
    identity.ends_at_ms = ends_at_ms;
    Ok(identity)
}

fn user(
    config: &Config,
    claims: &Value,
    fact: &dyn Fn(Placeholder) -> Option<String>,
) -> Option<Arc<str>> {
    let named = claim(claims, &config.jwt_user_claim);
    if config.jwt_dialect == Dialect::Flotte || config.jwt_user_claim != "sub" {
        return named.and_then(user_from);
    }
    // EMQX always takes the name in CONNECT. Here a signed name comes first, unless a claim verifies that of CONNECT.
    let is_verified = config
        .jwt_verify_claims
        .as_ref()
        .is_some_and(Templates::has_username);
    match claims.get("username").or(named).filter(|_| !is_verified) {
        Some(signed) => user_from(signed),
        None => user_from(
            &fact(Placeholder::Username)
                .filter(|name| !Token::is_in(name))?
                .into(),
        ),
    }
}

fn rules(config: &Config, claims: &Value) -> Result<Option<OwnRules>, String> {
    let named = match (config.jwt_dialect, config.jwt_rules_claim.as_str()) {
        (Dialect::Emqx, "rules") => claims.get("acl"),
        (_, name) => claim(claims, name),
    };
    match config.jwt_dialect {
        Dialect::Flotte => named
            .map(|list| OwnRules::parse(list, Refusal::Token))
            .transpose(),
        Dialect::Emqx => OwnRules::of_emqx(
            &claims["is_superuser"],
            named.unwrap_or(&Value::Null),
            Refusal::Token,
        ),
    }
}

/// The error has the reason and the name of the claim.
fn check_values<'a>(
    config: &'a Config,
    claims: &Value,
    fact: &dyn Fn(Placeholder) -> Option<String>,
) -> Result<(), (&'static str, &'a str)> {
    for (name, wanted) in config.jwt_verify_claims.iter().flat_map(Templates::pairs) {
        let given = match claim(claims, name) {
            Some(Value::Array(audiences)) if name == "aud" => audiences.as_slice(),
            one => one.map_or(&[][..], std::slice::from_ref),
        };
        if !Placeholder::fill(wanted, fact).is_some_and(|wanted| given.contains(&wanted.into())) {
            return Err((
                "a claim of the token does not match `auth.jwt.verify_claims`",
                name,
            ));
        }
    }
    Ok(())
}

/// A name that begins with `/` is a JSON pointer.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    match name.starts_with('/') {
        true => claims.pointer(name),
        false => claims.get(name),
    }
}

/// Returns when the token stops counting.
fn check_time(config: &Config, claims: &Value, now_ms: u64) -> Result<Option<u64>, &'static str> {
    let time = |name: &str| {
        let read = |value: &Value| {
            let text = value
                .as_str()
                .filter(|_| config.jwt_dialect == Dialect::Emqx);
            let number = text.and_then(|text| text.parse().ok()).map(Value::Number);
            time_from(number.as_ref().unwrap_or(value))
                .ok_or("`exp` or `nbf` of the token is no number")
        };
        claims.get(name).map(read).transpose()
    };
    let leeway_ms = u64::from(config.jwt_leeway_s) * 1_000;
    if time("nbf")?.is_some_and(|from| from.saturating_sub(leeway_ms) > now_ms) {
        return Err("the token is not valid yet");
    }
    match time("exp")?.map(|until| until.saturating_add(leeway_ms)) {
        Some(end) if end <= now_ms => Err("the token has expired"),
        None if config.jwt_require_exp => Err("the token has no `exp`: see `auth.jwt.require_exp`"),
        end => Ok(end),
    }
}

/// The error has the reason and the name of the claim.
fn check_parties<'a>(config: &'a Config, claims: &Value) -> Result<(), (&'static str, &'a str)> {
    if config
        .jwt_issuer
        .as_ref()
        .is_some_and(|issuer| claims["iss"] != *issuer)
    {
        return Err((
            "the token is of another issuer than `auth.jwt.issuer`",
            "iss",
        ));
    }
    let audiences = match claim(claims, &config.jwt_audience_claim) {
        Some(Value::Array(many)) => many.as_slice(),
        one => one.map_or(&[][..], std::slice::from_ref),
    };
    let mut audiences = audiences.iter().filter_map(Value::as_str);
    match &config.jwt_audience {
        Some(ours) if !audiences.any(|one| ours.contains(one)) => Err((
            "the token is for another audience than `auth.jwt.audience`",
            &config.jwt_audience_claim,
        )),
        _ => Ok(()),
    }
}

/// A claim for the log, shortened and escaped.
fn shown(claim: &Value) -> String {
    let text = match claim {
        Value::Null => "missing".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(many) => many
            .iter()
            .filter_map(Value::as_str)
            .collect::<Vec<_>>()
            .join(", "),
        other => other.to_string(),
    };
    cut(&text, 128)
}

fn bad(why: &'static str) -> AuthError {
    AuthError::by(Method::Jwt, ReasonCode::BadUserNameOrPassword, why)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(config: &Config, claims: Value) -> Result<Identity, AuthError> {
        identity_from(
            config,
            claims.to_string().as_bytes(),
            &|_| Some("c".into()),
            100_000,
        )
    }

    #[test]
    fn the_leeway_counts_at_both_ends() {
        let config = Config::default();
        let end = |nbf: Value, exp: Value| {
            let identity = read(&config, json!({"sub": "ann", "nbf": nbf, "exp": exp}));
            identity.ok().map(|identity| identity.ends_at_ms.unwrap())
        };
        assert_eq!(end(json!(105), json!(95.5)), Some(100_500));
        assert_eq!(end(json!(-1), json!(1e300)), Some(u64::MAX));
        assert_eq!(end(json!(106), json!(200)), None);
        assert_eq!(end(json!(0), json!(95)), None);
        assert_eq!(end(json!("999"), json!(200)), None);
        assert_eq!(end(json!(0), json!(null)), None);
    }

    #[test]
    fn claims_may_be_nested_and_exp_may_be_optional() {
        let config = Config {
            jwt_user_claim: "/device/id".into(),
            jwt_rules_claim: "https://example.com/rules".into(),
            jwt_require_exp: false,
            ..Config::default()
        };
        let claims = json!({"device": {"id": 7}, "https://example.com/rules": []});
        let identity = read(&config, claims).unwrap();
        assert_eq!(identity.username.as_deref(), Some("7"));
        assert_eq!(
            (identity.rules, identity.ends_at_ms),
            (Some(OwnRules::default()), None)
        );
        for user in [json!(""), json!("a\u{0}"), json!(["a"]), json!(null)] {
            assert!(read(&config, json!({"device": {"id": user}})).is_err());
        }
    }
}

//! Reads an answer of the HTTP service. Pure. The reader is strict, because a misspelt `rules` that is ignored would widen the
//! client's rights. Errors quote no value: the service may repeat a password.

use std::sync::Arc;

use flotte_text::visible::cut;
use serde_json::Value;

use crate::acl::{OwnRules, Refusal};
use crate::login::{time_from, user_from};

const YEAR_5000_MS: u64 = 95_617_584_000_000;

/// What the service was asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    Login,
    /// A login, of a service that was written for EMQX.
    EmqxLogin,
    Rules,
}

/// What the service decided.
#[derive(Debug, PartialEq, Eq)]
pub enum Answer {
    Allow(Grant),
    Deny,
    /// The next method decides.
    Ignore,
}

/// What the service says about a client that it allows.
#[derive(Debug, PartialEq, Eq)]
pub struct Grant {
    pub user: Option<Arc<str>>,
    pub rules: Option<OwnRules>,
    /// When the login expires, in ms since the Unix epoch.
    pub ends_at_ms: Option<u64>,
}

impl Question {
    /// Reads the answer to this question. `now_ms` counts from the Unix epoch. The error says why the answer is invalid.
    pub fn read(self, status: u16, body: &[u8], now_ms: u64) -> Result<Answer, String> {
        match status {
            _ if self == Question::EmqxLogin => return read_emqx(status, body, now_ms),
            200 => {}
            401 | 403 => return Ok(Answer::Deny),
            _ => return Err(format!("status {status}: expected 200, 401 or 403")),
        }
        let answer: Value =
            serde_json::from_slice(body).map_err(|error| format!("invalid JSON: {error}"))?;
        let fields = answer.as_object().ok_or("expected a JSON object")?;
        let known: &[&str] = match (self, answer["result"].as_str()) {
            (_, Some("deny")) => return Ok(Answer::Deny),
            (Question::Login, Some("ignore")) => return Ok(Answer::Ignore),
            (Question::Login, Some("allow")) => &["result", "user", "rules", "expires_at"],
            (Question::Login | Question::EmqxLogin, _) => {
                return Err("`result` must be \"allow\", \"deny\" or \"ignore\"".into());
            }
            (Question::Rules, Some("allow")) if fields.contains_key("rules") => {
                &["result", "rules"]
            }
            (Question::Rules, _) => {
                return Err("`result` must be \"deny\", or \"allow\" beside `rules`".into());
            }
        };
        if let Some(key) = fields.keys().find(|key| !known.contains(&key.as_str())) {
            let (key, known) = (cut(key, 32), known.join("`, `"));
            return Err(format!("unknown field `{key}`: the fields are `{known}`"));
        }
        let given = |name: &str| fields.get(name).filter(|value| !value.is_null());
        let user = given("user").map(|user| user_from(user).ok_or("`user` is no valid user name"));
        let end = given("expires_at")
            .map(|end| time_from(end).ok_or("`expires_at` must be seconds since 1970"));
        let rules = fields
            .get("rules")
            .map(|list| OwnRules::parse(list, Refusal::Service));
        let grant = Grant {
            user: user.transpose()?,
            rules: rules.transpose()?,
            ends_at_ms: end.transpose()?,
        };
        Ok(grant.unless_expired(now_ms))
    }
}

impl Grant {
    fn unless_expired(self, now_ms: u64) -> Answer {
        match self.ends_at_ms {
            Some(end) if end <= now_ms => Answer::Deny,
            _ => Answer::Allow(self),
        }
    }
}

/// Such services often send fields of their own, so unknown fields are ignored.
fn read_emqx(status: u16, body: &[u8], now_ms: u64) -> Result<Answer, String> {
    let answer: Value = match status {
        200 if body.trim_ascii_start().starts_with(b"{") => {
            serde_json::from_slice(body).map_err(|error| format!("invalid JSON: {error}"))?
        }
        200 => form_urlencoded::parse(body.trim_ascii()).collect(),
        204 => serde_json::json!({ "result": "allow" }),
        400..=499 => return Ok(Answer::Ignore),
        _ => return Err(format!("status {status}: expected 200, 204 or 4xx")),
    };
    match answer["result"].as_str() {
        Some("allow") => {}
        Some("deny") => return Ok(Answer::Deny),
        _ => return Ok(Answer::Ignore),
    }
    if !answer["clientid_override"].is_null() {
        return Err("`clientid_override` is not supported".into());
    }
    // A time in ms would never be reached.
    let time = |end| {
        time_from(end)
            .filter(|ms| *ms < YEAR_5000_MS)
            .ok_or("`expire_at` must be seconds since 1970")
    };
    let grant = Grant {
        user: None,
        rules: OwnRules::of_emqx(&answer["is_superuser"], &answer["acl"], Refusal::Service)?,
        ends_at_ms: Some(&answer["expire_at"])
            .filter(|end| !end.is_null())
            .map(time)
            .transpose()?,
    };
    Ok(grant.unless_expired(now_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_allow_allows() {
        let login = |status, body: &str| Question::Login.read(status, body.as_bytes(), 10_000);
        let allow = r#"{"result": "allow", "user": "ann", "rules": [], "expires_at": 11}"#;
        let grant = Grant {
            user: Some("ann".into()),
            rules: Some(OwnRules::default()),
            ends_at_ms: Some(11_000),
        };
        assert_eq!(login(200, allow), Ok(Answer::Allow(grant)));
        assert_eq!(login(403, allow), Ok(Answer::Deny));
        assert_eq!(login(200, &allow.replace("11", "10")), Ok(Answer::Deny));
        assert_eq!(
            login(200, r#"{"result": "ignore", "x": 1}"#),
            Ok(Answer::Ignore)
        );
        for (status, body) in [
            (302, allow),
            (204, ""),
            (200, ""),
            (200, "\"secret\""),
            (200, "{}"),
            (200, r#"{"result": "secret"}"#),
            (200, r#"{"result": "allow", "acl": []}"#),
            (200, r#"{"result": "allow", "rules": null}"#),
            (200, r#"{"result": "allow", "user": ["secret"]}"#),
            (200, r#"{"result": "allow", "expires_at": "secret"}"#),
        ] {
            assert!(!login(status, body).unwrap_err().contains("secret"));
        }
        for body in [r#"{"result": "allow"}"#, r#"{"result": "ignore"}"#, allow] {
            assert!(Question::Rules.read(200, body.as_bytes(), 0).is_err());
        }
    }
}

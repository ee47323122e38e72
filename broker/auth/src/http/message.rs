//! Gives a login request the form that the configuration asks for. The client's texts are always escaped.

use flotte_config::auth::{Config, Dialect, Encoding, Placeholder};
use form_urlencoded::{Serializer, byte_serialize};
use serde_json::Value;

use crate::login::Attempt;
use crate::service::Message;

const FIELDS_OF_EMQX: [(&str, &str); 3] = [
    ("clientid", "${clientid}"),
    ("password", "${password}"),
    ("username", "${username}"),
];

pub(super) fn json(fields: &Value) -> Message {
    Message {
        uri: None,
        body: Some(("application/json", fields.to_string().into())),
    }
}

/// Whether an `allow` vouches for the name in CONNECT. A service for EMQX cannot name a user, so it means the name that it gets.
/// It can check that name only against a password or a certificate.
pub(super) fn checks_name(config: &Config) -> bool {
    let is_sent = |placeholder: &str| {
        let in_body = match &config.http_body {
            Some(body) => body.pairs().any(|(_, text)| text.contains(placeholder)),
            None => FIELDS_OF_EMQX.iter().any(|(_, text)| *text == placeholder),
        };
        in_body
            || config
                .http_url
                .iter()
                .any(|url| url.uri().to_string().contains(placeholder))
    };
    config.http_dialect == Dialect::Emqx
        && is_sent("${username}")
        && (is_sent("${password}") || is_sent("${cert_common_name}"))
}

/// `usual` has the fields of Flotte's own dialect. `None` if the password is not UTF-8, or a value does not fit into the address.
pub(super) fn login(config: &Config, attempt: &Attempt<'_>, usual: &Value) -> Option<Message> {
    let field = |(name, text): (&str, &str)| {
        Some((
            name.to_owned(),
            Placeholder::fill(text, |one| attempt.fact(one))?,
        ))
    };
    let fields: Value = match (&config.http_body, config.http_dialect) {
        (Some(body), _) => body.pairs().map(field).collect::<Option<_>>()?,
        (None, Dialect::Emqx) => FIELDS_OF_EMQX
            .into_iter()
            .map(field)
            .collect::<Option<_>>()?,
        (None, Dialect::Flotte) if config.http_encoding == Encoding::Json => {
            return Some(json(usual));
        }
        (None, Dialect::Flotte) => usual.clone(),
    };
    let mut address = config.http_url.as_ref()?.uri().to_string();
    if config.http_dialect == Dialect::Emqx {
        let escaped =
            |text: String| String::from_iter(byte_serialize(text.as_bytes())).replace('+', "%20");
        // A server may decode a path before it resolves it. Then such a value could reach another endpoint.
        let is_segment =
            |text: &String| !text.trim_matches('.').is_empty() && !text.contains(['/', '\\']);
        let (path, query) = address.split_at(address.find('?').unwrap_or(address.len()));
        address = Placeholder::fill(path, |one| {
            attempt.fact(one).filter(is_segment).map(escaped)
        })? + &Placeholder::fill(query, |one| attempt.fact(one).map(escaped))?;
    }
    let pairs = fields
        .as_object()?
        .iter()
        .filter_map(|(name, value)| Some((name, value.as_str()?)));
    let form = || Serializer::new(String::new()).extend_pairs(pairs).finish();
    let body = match config.http_encoding {
        Encoding::Json => json(&fields).body,
        Encoding::Form => Some(("application/x-www-form-urlencoded", form().into())),
        Encoding::Query => {
            address.push(if address.contains('?') { '&' } else { '?' });
            address += &form();
            None
        }
    };
    Some(Message {
        uri: Some(address.parse().ok()?),
        body,
    })
}

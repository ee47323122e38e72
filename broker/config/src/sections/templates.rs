//! Texts with placeholders for the facts of a login, such as `${username}`.

use std::borrow::Cow;

use crate::values::value::{Invalid, Raw, Setting, quoted};

/// A fact of a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placeholder {
    Username,
    Password,
    ClientId,
    Address,
    Certificate,
    Listener,
}

const PLACEHOLDERS: [(&str, Placeholder); 6] = [
    ("username", Placeholder::Username),
    ("password", Placeholder::Password),
    ("clientid", Placeholder::ClientId),
    ("peerhost", Placeholder::Address),
    ("cert_common_name", Placeholder::Certificate),
    ("listener", Placeholder::Listener),
];

/// Names, each with a text whose placeholders are all known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Templates(Vec<(String, String)>);

impl Placeholder {
    /// Replaces the placeholders of a text, but none inside the values. `None` if one is unknown or has no value.
    pub fn fill(text: &str, value: impl Fn(Placeholder) -> Option<String>) -> Option<String> {
        let mut parts = text.split("${");
        let mut filled = parts.next()?.to_owned();
        for part in parts {
            let (name, rest) = part.split_once('}')?;
            filled += &value(PLACEHOLDERS.iter().find(|(known, _)| *known == name)?.1)?;
            filled += rest;
        }
        Some(filled)
    }

    pub(crate) fn are_known(text: &str) -> bool {
        Self::fill(text, |_| Some(String::new())).is_some()
    }

    pub(crate) fn listed() -> String {
        PLACEHOLDERS
            .map(|(name, _)| format!("${{{name}}}"))
            .join(", ")
    }
}

impl Templates {
    /// The keys whose whole table is their value.
    pub(crate) const KEYS: [&str; 2] = ["auth.http.body", "auth.jwt.verify_claims"];

    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(name, text)| (name.as_str(), text.as_str()))
    }

    pub fn has_username(&self) -> bool {
        self.pairs().any(|(_, text)| text.contains("${username}"))
    }
}

impl Setting for Templates {
    fn kind() -> Cow<'static, str> {
        "table".into()
    }
    fn allowed() -> Cow<'static, str> {
        format!(
            "a table of strings, which may hold {}",
            Placeholder::listed()
        )
        .into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        let pair = |(name, value): &(String, Raw)| match value {
            Raw::Text(text) if Placeholder::are_known(text) => Ok((name.clone(), text.clone())),
            _ => Err(Invalid),
        };
        match raw {
            Raw::Table => Ok(Self(Vec::new())),
            Raw::Fields(fields) => fields.iter().map(pair).collect::<Result<_, _>>().map(Self),
            // A variable holds an inline table.
            Raw::Word(text) => {
                let value = toml::de::DeValue::parse(text).map_err(|_| Invalid)?;
                Self::parse(&crate::load::layer::raw(value.get_ref()))
            }
            _ => Err(Invalid),
        }
    }
    fn to_toml(&self) -> Option<String> {
        let pairs = self
            .pairs()
            .map(|(name, text)| format!("{} = {}", quoted(name), quoted(text)));
        Some(format!("{{ {} }}", Vec::from_iter(pairs).join(", ")))
    }
}

//! `[metrics]`: what /metrics counts beside its fixed series.

use std::borrow::Cow;

use flotte_mqtt::topic::TopicFilter;

use crate::load::section::section;
use crate::values::value::{Invalid, Raw, Setting, quoted};

/// A set of filters fits into the bits of a `u64`.
pub const TOPICS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;

section! {
    /// What /metrics counts beside its fixed series. It is served on the admin port.
    "metrics" {
        /// Up to 64 named topic filters, such as `{ readings = "fleet/+/data" }`. Each counts the messages and payload bytes that are
        /// published to its topics. In the environment: `NAME=FILTER,NAME=FILTER`.
        topics: CountedTopics = CountedTopics::default();
    }
}

/// Filters with their names, which differ.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CountedTopics(pub Vec<(String, TopicFilter)>);

impl CountedTopics {
    /// The key whose table is one value.
    pub(crate) const KEY: &str = "metrics.topics";

    fn read(raw: &Raw) -> Result<Self, String> {
        let pairs: Vec<(&str, Option<&str>)> = match raw {
            Raw::Table => Vec::new(),
            Raw::Fields(fields) => (fields.iter())
                .map(|(name, filter)| (name.as_str(), filter.text()))
                .collect(),
            Raw::Word(text) => (text.split(',').filter(|pair| !pair.trim().is_empty()))
                .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
                .map(|(name, filter)| (name.trim(), Some(filter.trim())))
                .collect(),
            _ => return Err("give each filter a name".into()),
        };
        if pairs.len() > TOPICS_MAX {
            return Err(format!("it has {} filters", pairs.len()));
        }
        let mut all = Self::default();
        for (name, filter) in pairs {
            let shown = quoted(name);
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
                return Err(format!(
                    "{shown}: a name has 1 to {NAME_BYTES_MAX} letters, digits, `.`, `-` or `_`"
                ));
            }
            if all.0.iter().any(|(known, _)| known == name) {
                return Err(format!("{shown} is there twice"));
            }
            let filter = filter.ok_or_else(|| format!("{shown}: its value must be one filter"))?;
            if filter.starts_with("$share/") {
                return Err(format!("{shown}: leave out `$share/NAME/`"));
            }
            let filter = TopicFilter::try_from(filter).map_err(|why| format!("{shown}: {why}"))?;
            all.0.push((name.into(), filter));
        }
        Ok(all)
    }
}

impl Setting for CountedTopics {
    fn kind() -> Cow<'static, str> {
        "table".into()
    }

    fn allowed() -> Cow<'static, str> {
        format!("a table of up to {TOPICS_MAX} names, each with a topic filter").into()
    }

    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        Self::read(raw).map_err(|_| Invalid)
    }

    fn why_refused(raw: &Raw) -> Option<String> {
        Self::read(raw).err()
    }

    fn to_toml(&self) -> Option<String> {
        let pair = |(name, filter): &(String, TopicFilter)| {
            (quoted(name), Raw::Text(filter.as_str().into()))
        };
        let fields = Vec::from_iter(self.0.iter().map(pair));
        Some(match fields[..] {
            [] => Raw::Table.to_string(),
            _ => Raw::Fields(fields).to_string(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_filter_and_its_fault() {
        let read = |text: &str| CountedTopics::read(&Raw::Word(text.into()));
        assert_eq!(read("a=x/#, b.2 = y/+").map(|all| all.0.len()), Ok(2));
        let many = Vec::from_iter((0..=TOPICS_MAX).map(|number| format!("n{number}=a"))).join(",");
        for (text, cause) in [
            ("a=x/#/y", "\"a\": "),
            ("a=x,a=y", "twice"),
            ("a b=x", "a name has"),
            ("a=$share/g/x", "leave out"),
            (&many, "65 filters"),
        ] {
            assert!(read(text).is_err_and(|why| why.contains(cause)), "{text}");
        }
    }
}

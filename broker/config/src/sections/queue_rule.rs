//! `[[session.queue]]`: the limits of the durable queues whose names match some patterns.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use super::session::Overflow;
use crate::values::size::Size;
use crate::values::value::{Invalid, Raw, Setting};

/// The ranges of the limits of a queue.
pub(super) const MESSAGES: RangeInclusive<u64> = 1..=100_000_000;
pub(super) const BYTES: RangeInclusive<u64> = 1_024..=1 << 40;

/// It has a pattern and a limit at least. A pattern for `share` stands alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueRule {
    pub client: Option<String>,
    pub user: Option<String>,
    pub share: Option<String>,
    pub max_messages: Option<u32>,
    pub max_bytes: Option<Size>,
    pub overflow: Option<Overflow>,
}

impl QueueRule {
    /// Reads one table, or says what is wrong with it.
    fn read(raw: &Raw) -> Result<Self, String> {
        let mut rule = Self::default();
        for (key, value) in &fields_of(raw).ok_or("it is no table")? {
            match key.as_str() {
                "client" => rule.client = field(key, value, None)?,
                "user" => rule.user = field(key, value, None)?,
                "share" => rule.share = field(key, value, None)?,
                "max_messages" => rule.max_messages = field(key, value, Some(MESSAGES))?,
                "max_bytes" => rule.max_bytes = field(key, value, Some(BYTES))?,
                "overflow" => rule.overflow = field(key, value, None)?,
                _ => return Err(format!("{key:?} is no key of it")),
            }
        }
        let is_of_clients = rule.client.is_some() || rule.user.is_some();
        let has_limit =
            rule.max_messages.is_some() || rule.max_bytes.is_some() || rule.overflow.is_some();
        let why = match &rule.share {
            None if !is_of_clients => "it has no pattern",
            Some(_) if is_of_clients => "the queue of a share has no client and no user",
            Some(share) if share.contains('/') => "`share` is only the NAME in $share/NAME/FILTER",
            _ if !has_limit => "it sets no limit",
            _ => return Ok(rule),
        };
        Err(why.to_owned())
    }
}

fn fields_of(raw: &Raw) -> Option<Vec<(String, Raw)>> {
    match raw {
        Raw::Fields(fields) => Some(fields.clone()),
        Raw::Table => Some(Vec::new()),
        // The environment gives KEY=VALUE;KEY=VALUE.
        Raw::Word(text) => {
            let pairs = text.split(';').map(|pair| pair.split_once('='));
            let field =
                |(key, value): (&str, &str)| (key.trim().into(), Raw::Word(value.trim().into()));
            pairs.map(|pair| pair.map(field)).collect()
        }
        _ => None,
    }
}

fn field<T: Setting>(
    key: &str,
    raw: &Raw,
    range: Option<RangeInclusive<u64>>,
) -> Result<Option<T>, String> {
    let value = T::parse(raw).map_err(|Invalid| match T::why_refused(raw) {
        Some(why) => format!("`{key}`: {why}"),
        None => format!("`{key}` must be {}", T::allowed()),
    })?;
    match range.zip(value.magnitude()) {
        Some((range, magnitude)) if !range.contains(&magnitude) => {
            let [from, to] = [*range.start(), *range.end()].map(T::show_magnitude);
            Err(format!("`{key}` must be from {from} to {to}"))
        }
        _ => Ok(Some(value)),
    }
}

impl Setting for QueueRule {
    fn kind() -> Cow<'static, str> {
        "table".into()
    }

    fn allowed() -> Cow<'static, str> {
        "a table with patterns (`client`, `user` or `share`) and limits (`max_messages`, `max_bytes`, `overflow`); in the \
         environment, KEY=VALUE;KEY=VALUE"
            .into()
    }

    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        Self::read(raw).map_err(|_| Invalid)
    }

    fn to_toml(&self) -> Option<String> {
        let fields = [
            ("client", self.client.to_toml()),
            ("user", self.user.to_toml()),
            ("share", self.share.to_toml()),
            ("max_messages", self.max_messages.to_toml()),
            ("max_bytes", self.max_bytes.to_toml()),
            ("overflow", self.overflow.to_toml()),
        ];
        let fields = fields
            .into_iter()
            .filter_map(|(key, value)| Some(format!("{key} = {}", value?)));
        Some(format!("{{ {} }}", fields.collect::<Vec<_>>().join(", ")))
    }

    fn why_refused(raw: &Raw) -> Option<String> {
        Self::read(raw).err()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::Config;

    fn load(text: &str) -> Result<Vec<QueueRule>, String> {
        let loaded = Config::load_text(Path::new("f.toml"), text);
        loaded
            .map(|loaded| loaded.config.session.queue)
            .map_err(|errors| errors[0].to_string())
    }

    #[test]
    fn the_file_and_the_environment_give_the_same_rules() {
        let text = "[[session.queue]]\nclient = 'backend-*'\nmax_bytes = '8 GiB'\n[[session.queue]]\nshare = 'jobs'\noverflow = 'refuse'\n";
        let rules = load(text).unwrap();
        assert_eq!(rules[0].max_bytes, Some(Size::mib(8_192)));
        let words =
            Raw::Word("client=backend-*; max_bytes=8 GiB, share=jobs;overflow=refuse".into());
        assert_eq!(Setting::parse(&words), Ok(rules.clone()));
        let printed = format!("[session]\nqueue = {}", rules.to_toml().unwrap());
        assert_eq!(load(&printed), Ok(rules));
    }

    #[test]
    fn a_bad_rule_is_refused_with_its_reason() {
        for (rule, why) in [
            ("max_messages = 5", "it has no pattern"),
            ("client = 'a'", "it sets no limit"),
            ("client = 'a'\nmax_msgs = 5", "\"max_msgs\" is no key"),
            (
                "user = 'a'\nmax_messages = 0",
                "`max_messages` must be from 1 to",
            ),
            (
                "user = 'a'\noverflow = 'drop'",
                "`overflow` must be \"drop-old\"",
            ),
            ("share = '$share/a/b'\nmax_messages = 1", "only the NAME"),
            (
                "share = 'a'\nuser = 'b'\nmax_messages = 1",
                "has no client and no user",
            ),
        ] {
            let good = "[[session.queue]]\nuser = 'x'\nmax_messages = 9";
            let error = load(&format!("{good}\n[[session.queue]]\n{rule}\n")).unwrap_err();
            assert!(error.contains(why) && error.contains("item 2"), "{error}");
        }
    }
}

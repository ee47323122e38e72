//! The topic filter of a rule, with the placeholders `%u` (user name) and `%c` (client identifier). It is matched against topic
//! names and compared with subscription filters. The caller supplies the client's identity.
//!
//! A client must not widen or escape a rule by its choice of name. An allow filter has no effect if a substituted value contains
//! `/`, `+` or `#`, or would produce a `$...` topic. A deny filter matches such a value literally, slashes included.

use std::borrow::Cow;

use flotte_config::acl::Effect;
use flotte_mqtt::topic::{TopicError, TopicFilter, TopicName};

use super::who::{Names, Traits};

/// A filter as written in the ACL file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern {
    levels: Box<[Level]>,
    /// Whether any level contains a placeholder.
    is_template: bool,
}

/// A filter with the placeholders bound to one client.
#[derive(Debug)]
pub struct Filled<'a> {
    levels: Cow<'a, [Level]>,
    subject: &'a Names,
}

/// How a rule's filter relates to a subscription's filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The rule matches every topic of the subscription.
    Covers,
    /// The rule matches some topics of the subscription.
    Overlaps,
    /// The rule matches no topic of the subscription.
    Apart,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Level {
    /// `+`
    One,
    /// `#`
    Rest,
    Text(Box<str>),
    /// A level that contains `%u` or `%c`.
    Template(Box<[Piece]>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Piece {
    Text(Box<str>),
    User,
    Client,
}

/// Why a text is not a valid filter for a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("{0}")]
    Filter(#[from] TopicError),
    #[error("a shared subscription is checked by its filter alone: remove `$share/NAME/`")]
    Share,
}

impl Pattern {
    /// Parses a filter. `%u` and `%c` stand for the user name and the client identifier. Any other `%` is literal.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        Self::of_levels(text, Level::parse)
    }

    /// Parses a filter like Mosquitto 2.1: `%u` and `%c` are placeholders only if they are a whole level.
    pub fn whole_levels(text: &str) -> Result<Self, PatternError> {
        Self::of_levels(text, |level| match level {
            "%u" | "%c" => Level::parse(level),
            _ => Level::literal(level),
        })
    }

    /// Parses a filter without placeholders.
    pub fn literal(text: &str) -> Result<Self, PatternError> {
        Self::of_levels(text, Level::literal)
    }

    fn of_levels(text: &str, level: impl Fn(&str) -> Level) -> Result<Self, PatternError> {
        let filter = TopicFilter::try_from(text)?;
        if text.starts_with("$share/") {
            return Err(PatternError::Share);
        }
        let levels: Box<[Level]> = filter.levels().map(level).collect();
        let is_template = levels
            .iter()
            .any(|level| matches!(level, Level::Template(_)));
        Ok(Self {
            levels,
            is_template,
        })
    }

    /// Binds the placeholders to a client. Returns `None` if the filter has no effect for this client.
    pub fn filled<'a>(&'a self, subject: &'a Names, effect: Effect) -> Option<Filled<'a>> {
        let mut levels = Cow::Borrowed(&*self.levels);
        if self.is_template {
            let mut spans_levels = false;
            for (at, level) in self.levels.iter().enumerate() {
                if let Level::Template(pieces) = level {
                    spans_levels |= check(pieces, subject, effect, at == 0)?;
                }
            }
            if spans_levels {
                levels = Cow::Owned(self.spelled_out(subject));
            }
        }
        Some(Filled { levels, subject })
    }

    /// Like [`Pattern::filled`], as a plain filter.
    pub(super) fn filter_for(&self, subject: &Names, effect: Effect) -> Option<TopicFilter> {
        self.filled(subject, effect)?;
        let levels = self.spelled_out(subject);
        let texts = levels.iter().map(|level| match level {
            Level::One => Some("+"),
            Level::Rest => Some("#"),
            Level::Text(text) => Some(&**text),
            Level::Template(_) => None,
        });
        texts
            .collect::<Option<Vec<&str>>>()?
            .join("/")
            .as_str()
            .try_into()
            .ok()
    }

    /// Whether the filter has a placeholder, so that its topics depend on the client.
    pub(super) fn is_template(&self) -> bool {
        self.is_template
    }

    /// Whether the filter may match the topic for some client. It takes a level with a placeholder for any text.
    pub(super) fn may_match(&self, name: &TopicName, effect: Effect) -> bool {
        let mut theirs = name.levels();
        for level in &self.levels {
            match (level, theirs.next()) {
                (Level::Rest, _) => return true,
                // In a deny filter, a value with slashes spans levels.
                (Level::Template(_), Some(_)) if effect == Effect::Deny => return true,
                (Level::One | Level::Template(_), Some(_)) => {}
                (Level::Text(text), Some(their)) if **text == *their => {}
                _ => return false,
            }
        }
        theirs.next().is_none()
    }

    /// Substitutes the placeholders and splits the result into levels. Needed when a value contains slashes.
    fn spelled_out(&self, subject: &Names) -> Vec<Level> {
        let mut levels = Vec::with_capacity(self.levels.len());
        for level in &self.levels {
            let Level::Template(pieces) = level else {
                levels.push(level.clone());
                continue;
            };
            let values = pieces.iter().filter_map(|piece| piece.value(subject));
            let text: String = values.map(|(text, _)| text).collect();
            levels.extend(text.split('/').map(|level| Level::Text(level.into())));
        }
        levels
    }
}

/// Warns of a user name that gets nothing from a filter with `%u`.
pub fn unfit_name(user: &str) -> Option<String> {
    let sign = user.chars().find(|sign| "/+#".contains(*sign))?;
    Some(format!(
        "the user name {user:?} has `{sign}`, so no topic filter with `%u` allows it anything"
    ))
}

/// Returns whether the substituted values span several levels, or `None` if they disable the filter. Uses the cached traits
/// instead of scanning the values, because a client can make them long.
fn check(pieces: &[Piece], subject: &Names, effect: Effect, is_first: bool) -> Option<bool> {
    let mut slash = false;
    for piece in pieces {
        // An anonymous client has no value for `%u`.
        let (_, traits) = piece.value(subject)?;
        if traits.wildcard {
            return None;
        }
        slash |= traits.slash;
    }
    let takes_dollar = is_first
        && match pieces.first() {
            Some(Piece::Text(_)) | None => false,
            Some(value) => value
                .value(subject)
                .is_some_and(|(text, _)| text.is_empty() || text.starts_with('$')),
        };
    if effect == Effect::Allow && (slash || takes_dollar) {
        return None;
    }
    Some(slash)
}

impl Piece {
    fn value<'a>(&'a self, subject: &'a Names) -> Option<(&'a str, Traits)> {
        match self {
            Self::Text(text) => Some((text, Traits::default())),
            Self::User => subject.user_value(),
            Self::Client => Some(subject.client_value()),
        }
    }
}

impl Filled<'_> {
    /// Whether the topic name matches, by the same rules as for a subscription.
    pub fn matches(&self, name: &TopicName) -> bool {
        // [MQTT-4.7.2-1]
        if name.starts_with_dollar() && self.starts_with_wildcard() {
            return false;
        }
        let mut theirs = name.levels();
        for level in self.levels.iter() {
            match (level, theirs.next()) {
                (Level::Rest, _) => return true,
                (Level::One, Some(_)) => {}
                (level, Some(their)) if self.is_text(level, their) => {}
                _ => return false,
            }
        }
        theirs.next().is_none()
    }

    /// Compares this filter with a subscription's filter.
    pub fn relation(&self, filter: &TopicFilter) -> Relation {
        if self.covers(filter) {
            Relation::Covers
        } else if self.overlaps(filter) {
            Relation::Overlaps
        } else {
            Relation::Apart
        }
    }

    fn covers(&self, filter: &TopicFilter) -> bool {
        // [MQTT-4.7.2-1]
        if filter.as_str().starts_with('$') && self.starts_with_wildcard() {
            return false;
        }
        let mut theirs = spread(filter);
        for level in self.spread() {
            match (level, theirs.next()) {
                // `#` also matches the parent level.
                (Level::Rest, _) => return true,
                (Level::One, Some(their)) if their != "#" => {}
                (level, Some(their)) if self.is_text(level, their) => {}
                _ => return false,
            }
        }
        theirs.next().is_none()
    }

    fn overlaps(&self, filter: &TopicFilter) -> bool {
        let their_wildcard = filter.as_str().starts_with(['+', '#']);
        let our_dollar = self.starts_with_dollar();
        // [MQTT-4.7.2-1]
        if our_dollar && their_wildcard
            || filter.as_str().starts_with('$') && self.starts_with_wildcard()
        {
            return false;
        }
        let (mut ours, mut theirs) = (self.spread(), spread(filter));
        loop {
            match (ours.next(), theirs.next()) {
                (Some(Level::Rest), _) | (_, Some("#")) | (None, None) => return true,
                (Some(Level::One), Some(_)) | (Some(_), Some("+")) => {}
                (Some(level), Some(their)) if self.is_text(level, their) => {}
                _ => return false,
            }
        }
    }

    /// The levels of this filter, normalised as in [`spread`].
    fn spread(&self) -> impl Iterator<Item = &Level> {
        let is_parentless = match &*self.levels {
            [Level::Rest] => true,
            [first, Level::Rest] => self.is_text(first, ""),
            _ => false,
        };
        let (head, tail) = match is_parentless {
            true => self.levels.split_at(self.levels.len() - 1),
            false => (&*self.levels, &[] as _),
        };
        let one = is_parentless.then_some(&Level::One);
        head.iter().chain(one).chain(tail)
    }

    /// Whether `level` equals `their` after substitution. Always false for a wildcard level.
    fn is_text(&self, level: &Level, their: &str) -> bool {
        match level {
            Level::One | Level::Rest => false,
            Level::Text(text) => **text == *their,
            Level::Template(pieces) => {
                let rest = pieces.iter().try_fold(their, |rest, piece| {
                    rest.strip_prefix(piece.value(self.subject)?.0)
                });
                rest == Some("")
            }
        }
    }

    fn starts_with_dollar(&self) -> bool {
        match self.levels.first() {
            Some(Level::Text(text)) => text.starts_with('$'),
            Some(Level::Template(pieces)) => {
                let mut values = pieces.iter().filter_map(|piece| piece.value(self.subject));
                values
                    .find(|(text, _)| !text.is_empty())
                    .is_some_and(|(text, _)| text.starts_with('$'))
            }
            Some(Level::One | Level::Rest) | None => false,
        }
    }

    fn starts_with_wildcard(&self) -> bool {
        matches!(self.levels.first(), Some(Level::One | Level::Rest))
    }
}

/// The levels of a filter, with `#` and `/#` normalised to `+/#` and `/+/#`. These match the same topics, because the parent
/// would be the empty topic name, which is invalid.
fn spread(filter: &TopicFilter) -> impl Iterator<Item = &str> {
    let spread = match filter.as_str() {
        "#" => "+/#",
        "/#" => "/+/#",
        other => other,
    };
    spread.split('/')
}

impl Level {
    fn parse(text: &str) -> Self {
        if text.contains("%u") || text.contains("%c") {
            Self::Template(pieces(text))
        } else {
            Self::literal(text)
        }
    }

    fn literal(text: &str) -> Self {
        match text {
            "+" => Self::One,
            "#" => Self::Rest,
            text => Self::Text(text.into()),
        }
    }
}

fn pieces(text: &str) -> Box<[Piece]> {
    let (mut pieces, mut rest) = (Vec::new(), text);
    let mut from = 0;
    while let Some(at) = rest[from..].find('%').map(|at| at + from) {
        let value = match rest.as_bytes().get(at + 1) {
            Some(b'u') => Piece::User,
            Some(b'c') => Piece::Client,
            _ => {
                from = at + 1;
                continue;
            }
        };
        if at > 0 {
            pieces.push(Piece::Text(rest[..at].into()));
        }
        pieces.push(value);
        (rest, from) = (&rest[at + 2..], 0);
    }
    if !rest.is_empty() {
        pieces.push(Piece::Text(rest.into()));
    }
    pieces.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn named(username: Option<&str>, client: &str) -> Names {
        Names::new(username.map(Into::into), client.try_into().unwrap(), None)
    }

    fn matches(pattern: &str, subject: &Names, effect: Effect, name: &str) -> bool {
        let pattern = Pattern::parse(pattern).unwrap();
        let filled = pattern.filled(subject, effect);
        filled.is_some_and(|filled| filled.matches(&name.try_into().unwrap()))
    }

    fn relation(pattern: &str, filter: &str) -> Relation {
        let (pattern, subject) = (Pattern::parse(pattern).unwrap(), named(None, "c"));
        let filled = pattern.filled(&subject, Effect::Allow).unwrap();
        filled.relation(&filter.try_into().unwrap())
    }

    #[test]
    fn placeholders_are_replaced_at_any_position() {
        let ann = named(Some("ann"), "c-1");
        for (pattern, name) in [
            ("dev/%c/+", "dev/c-1/x"),
            ("%u/%c/#", "ann/c-1"),
            ("a/%u-%c!", "a/ann-c-1!"),
            ("%%u/%x/%", "%ann/%x/%"),
        ] {
            assert!(matches(pattern, &ann, Effect::Allow, name), "{pattern}");
        }
        assert!(!matches("dev/%c/+", &ann, Effect::Allow, "dev/c-2/x"));
    }

    #[test]
    fn a_user_placeholder_never_matches_an_anonymous_client() {
        for effect in [Effect::Allow, Effect::Deny] {
            assert!(!matches("a/%u", &named(None, "c"), effect, "a/"));
        }
    }

    #[test]
    fn a_chosen_name_cannot_widen_a_grant() {
        for client in ["#", "+", "a/b", "/", "+/#", "a#", "$SYS"] {
            let subject = named(Some(client), client);
            for (pattern, name) in [
                ("%c/#", "x"),
                ("%c/#", "x/y"),
                ("%u/#", "a/b/c"),
                ("%c/#", "a/b/c"),
                ("%c/#", "$SYS/broker/uptime"),
                ("dev/%c/+", "dev/x/y"),
                ("dev/%c/+", "dev/a/b/y"),
                ("dev/x%c", "dev/xa/b"),
            ] {
                let allowed = matches(pattern, &subject, Effect::Allow, name);
                assert!(!allowed, "{client} by {pattern} to {name}");
            }
        }
        assert!(matches("$%c/x", &named(None, "a"), Effect::Allow, "$a/x"));
    }

    #[test]
    fn a_chosen_name_cannot_escape_a_denial() {
        assert!(matches(
            "own/%c",
            &named(None, "a/b"),
            Effect::Deny,
            "own/a/b"
        ));
        assert!(matches("%c/x", &named(None, "$a"), Effect::Deny, "$a/x"));
        assert!(!matches("own/%c", &named(None, "#"), Effect::Deny, "own/a"));
        let own = Pattern::parse("own/%c").unwrap();
        let slash = named(None, "a/b");
        let filled = own.filled(&slash, Effect::Deny).unwrap();
        assert_eq!(
            filled.relation(&"own/#".try_into().unwrap()),
            Relation::Overlaps
        );
        assert!(own.filled(&named(None, "#"), Effect::Deny).is_none());
    }

    #[test]
    fn invalid_rule_filters_are_refused() {
        assert_eq!(Pattern::parse("$share/g/a"), Err(PatternError::Share));
        for text in ["", "a/#/b", "a+", "%c#"] {
            assert!(
                matches!(Pattern::parse(text), Err(PatternError::Filter(_))),
                "{text}"
            );
        }
    }

    #[test]
    fn dollar_topics_match_only_if_named_explicitly() {
        assert_eq!(relation("#", "$SYS/#"), Relation::Apart);
        assert_eq!(relation("+/x", "$SYS/x"), Relation::Apart);
        assert_eq!(relation("$SYS/#", "#"), Relation::Apart);
        assert_eq!(relation("$SYS/#", "$SYS/broker/+"), Relation::Covers);
    }

    #[test]
    fn a_multi_level_wildcard_includes_the_parent() {
        assert_eq!(relation("a/#", "a"), Relation::Covers);
        assert_eq!(relation("a/+", "a/#"), Relation::Overlaps);
        assert_eq!(relation("a/+/#", "a/#"), Relation::Overlaps);
        assert_eq!(relation("+/#", "#"), Relation::Covers);
        assert_eq!(relation("a", "a/#"), Relation::Overlaps);
    }

    fn level() -> impl Strategy<Value = &'static str> {
        prop_oneof![3 => Just("a"), 3 => Just("b"), 1 => Just("$s"), 1 => Just(""), 3 => Just("+")]
    }

    fn filter() -> impl Strategy<Value = String> {
        let levels = prop::collection::vec(level(), 1..4);
        (levels, 0..3).prop_map(|(levels, rest)| {
            let filter = levels.join("/");
            match rest {
                0 => format!("{filter}/#"),
                1 if levels.len() == 1 => "#".to_owned(),
                _ if filter.is_empty() => "/".to_owned(),
                _ => filter,
            }
        })
    }

    /// All non-empty topics or filters with up to `depth` levels taken from `levels`.
    fn texts(levels: &[&str], depth: usize) -> Vec<String> {
        let mut longest: Vec<String> = levels.iter().map(|&level| level.into()).collect();
        let mut all = longest.clone();
        for _ in 1..depth {
            let pairs = longest
                .iter()
                .flat_map(|text| levels.iter().map(move |level| (text, level)));
            longest = pairs
                .map(|(text, level)| format!("{text}/{level}"))
                .collect();
            all.extend_from_slice(&longest);
        }
        all.retain(|text| !text.is_empty());
        all
    }

    /// A reference model of the documented behaviour: replaces `%c` as plain text if the client's name permits it.
    fn naive(pattern: &str, client: &str, effect: Effect) -> Option<Pattern> {
        let odd = client.contains(['+', '#'])
            || effect == Effect::Allow
                && (client.contains('/') || pattern.starts_with("%c") && client.starts_with('$'));
        (!odd).then(|| Pattern::literal(&pattern.replace("%c", client)).unwrap())
    }

    proptest! {
        #[test]
        fn filled_filters_are_those_with_the_name_put_in(
            pattern in prop_oneof![
                Just("%c"), Just("%c/#"), Just("a/%c/+"), Just("+/x%c"), Just("a%ca/%c"), Just("$%c")
            ],
            client in "[ab/+#$]{1,4}",
            name in "[ab$x]{1,3}(/[ab$]{0,3}){0,3}",
            other in filter(),
            deny in any::<bool>(),
        ) {
            let effect = if deny { Effect::Deny } else { Effect::Allow };
            let (parsed, subject) = (Pattern::parse(pattern).unwrap(), named(None, &client));
            let nobody = named(None, "x");
            let filled = parsed.filled(&subject, effect);
            let plain = naive(pattern, &client, effect);
            prop_assert_eq!(filled.is_some(), plain.is_some());
            let (Some(filled), Some(plain)) = (filled, plain) else { return Ok(()) };
            let plain = plain.filled(&nobody, effect).unwrap();
            let name = TopicName::try_from(name.as_str()).unwrap();
            prop_assert_eq!(filled.matches(&name), plain.matches(&name));
            let other = TopicFilter::try_from(other.as_str()).unwrap();
            prop_assert_eq!(filled.relation(&other), plain.relation(&other), "{}", other);
        }
    }

    #[test]
    fn relations_agree_with_the_sets_of_matching_topics() {
        // "other" is a level that appears in no filter.
        let names = texts(&["a", "$s", "", "other"], 5);
        let names: Vec<_> = names
            .iter()
            .map(|name| TopicName::try_from(name.as_str()).unwrap())
            .collect();
        let mut filters = texts(&["a", "$s", "", "+"], 3);
        filters.extend(
            texts(&["a", "$s", "", "+"], 3)
                .iter()
                .map(|above| format!("{above}/#")),
        );
        filters.extend(["#".into(), "/#".into()]);
        let subject = named(None, "c");
        let belong = |filter: &String| -> Vec<bool> {
            let (pattern, filter) = (
                Pattern::parse(filter).unwrap(),
                TopicFilter::try_from(filter.as_str()).unwrap(),
            );
            let filled = pattern.filled(&subject, Effect::Allow).unwrap();
            names
                .iter()
                .for_each(|name| assert_eq!(filled.matches(name), filter.matches(name)));
            names.iter().map(|name| filter.matches(name)).collect()
        };
        let sets: Vec<_> = filters.iter().map(belong).collect();
        for (ours, our_names) in filters.iter().zip(&sets) {
            for (theirs, their_names) in filters.iter().zip(&sets) {
                let (mut some, mut all) = (false, true);
                for (our, _) in our_names
                    .iter()
                    .zip(their_names)
                    .filter(|(_, their)| **their)
                {
                    some |= our;
                    all &= our;
                }
                let expected = match (some, all) {
                    (true, true) => Relation::Covers,
                    (true, false) => Relation::Overlaps,
                    (false, _) => Relation::Apart,
                };
                assert_eq!(relation(ours, theirs), expected, "{ours} {theirs}");
            }
        }
    }
}

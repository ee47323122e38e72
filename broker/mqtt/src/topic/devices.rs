//! Patterns that say which level of a topic holds a client id, such as `fleet/{client}/cmd/#`. That client *owns* the topic.
//! Replicated state depends on these rules, so a change needs a feature level.

use std::fmt;

use super::{TopicError, TopicFilter};

/// The level of a pattern that holds the client id.
const CLIENT: &str = "{client}";
/// Each uncached match of a topic tries all patterns.
const PATTERNS_MAX: usize = 64;
const PATTERN_BYTES_MAX: usize = 1_024;

/// Why a pattern is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("a pattern needs exactly one level that is `{{client}}`")]
    NotOneClient,
    #[error("the only placeholder is `{{client}}`, and it must fill its whole level")]
    Braces,
    #[error("a pattern must not begin with `$`, because those topics belong to the broker")]
    Dollar,
    #[error("a pattern has at most {PATTERN_BYTES_MAX} bytes")]
    TooLong,
    #[error("{0}")]
    Filter(TopicError),
    #[error("some topics also fit `{0}`, and a topic can have only one owner")]
    Overlaps(String),
    #[error("a cluster has at most {PATTERNS_MAX} patterns")]
    TooMany,
}

/// A topic filter in which one level is `{client}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DevicePattern {
    text: Box<str>,
    /// The pattern with `+` for the client id.
    filter: TopicFilter,
    /// The position of the client id among the levels.
    client_level: usize,
}

impl DevicePattern {
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(PatternError::TooLong);
        }
        if text.starts_with('$') {
            return Err(PatternError::Dollar);
        }
        let levels = || text.split('/');
        if levels().any(|level| level != CLIENT && level.contains(['{', '}'])) {
            return Err(PatternError::Braces);
        }
        let mut clients = levels().enumerate().filter(|(_, level)| *level == CLIENT);
        let (Some((client_level, _)), None) = (clients.next(), clients.next()) else {
            return Err(PatternError::NotOneClient);
        };
        let filter = TopicFilter::try_from(text.replace(CLIENT, "+").as_str());
        Ok(Self {
            text: text.into(),
            filter: filter.map_err(PatternError::Filter)?,
            client_level,
        })
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The filter that matches the topics of all owners.
    pub fn filter(&self) -> &TopicFilter {
        &self.filter
    }

    /// The one client that owns a topic, or all topics that a filter matches. Both are given as valid text.
    pub fn owner_of<'a>(&self, text: &'a str) -> Option<&'a str> {
        if text.starts_with('$') {
            return None;
        }
        let (mut levels, mut owner) = (text.split('/'), None);
        for (at, wanted) in self.filter.levels().enumerate() {
            if wanted == "#" {
                return owner;
            }
            match levels.next()? {
                "#" => return None,
                // Below a mountpoint, the broker's Sparkplug certificates have this level. Every node needs them.
                "+" | "$sparkplug" if at == self.client_level => return None,
                level if at == self.client_level => owner = Some(level),
                level if wanted == "+" || wanted == level => {}
                _ => return None,
            }
        }
        owner.filter(|_| levels.next().is_none())
    }

    /// Tells whether some topic fits the pattern and also matches the filter.
    pub fn overlaps(&self, filter: &TopicFilter) -> bool {
        if filter.as_str().starts_with('$') {
            return false;
        }
        let (mut ours, mut theirs) = (self.filter.levels(), filter.levels());
        loop {
            match (ours.next(), theirs.next()) {
                (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
                (Some(a), Some(b)) if a == b || a == "+" || b == "+" => {}
                _ => return false,
            }
        }
    }

    /// The client id that an overlapping filter names, or `None` if it has a wildcard in that place.
    fn client_in<'a>(&self, filter: &'a TopicFilter) -> Option<&'a str> {
        let level = filter.levels().nth(self.client_level);
        level.filter(|level| !matches!(*level, "+" | "#"))
    }
}

impl fmt::Display for DevicePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Patterns that do not overlap, in the order in which they were added.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceTopics(Vec<DevicePattern>);

impl DeviceTopics {
    /// Parses a list. The error names the first pattern that is refused.
    pub fn parse<S: AsRef<str>>(texts: &[S]) -> Result<Self, String> {
        let mut all = Self::default();
        for text in texts.iter().map(AsRef::as_ref) {
            let added = DevicePattern::parse(text).and_then(|pattern| all.add(pattern));
            added.map_err(|why| format!("`{}`: {why}", text.escape_debug()))?;
        }
        Ok(all)
    }

    pub fn add(&mut self, pattern: DevicePattern) -> Result<(), PatternError> {
        self.check(&pattern)?;
        self.0.push(pattern);
        Ok(())
    }

    /// Tells whether a pattern could be added.
    pub fn check(&self, pattern: &DevicePattern) -> Result<(), PatternError> {
        match self.0.iter().find(|known| known.overlaps(&pattern.filter)) {
            Some(known) => Err(PatternError::Overlaps(known.to_string())),
            None if self.0.len() >= PATTERNS_MAX => Err(PatternError::TooMany),
            None => Ok(()),
        }
    }

    pub fn patterns(&self) -> &[DevicePattern] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// See [`DevicePattern::owner_of`].
    pub fn owner_of<'a>(&self, text: &'a str) -> Option<&'a str> {
        self.0.iter().find_map(|pattern| pattern.owner_of(text))
    }

    /// Like [`DeviceTopics::owner_of`], after the position of the pattern and that of the owner among the levels.
    pub fn place_of<'a>(&self, text: &'a str) -> Option<(usize, usize, &'a str)> {
        let mut all = self.0.iter().enumerate();
        all.find_map(|(at, pattern)| Some((at, pattern.client_level, pattern.owner_of(text)?)))
    }

    /// The owners of the topics that a filter matches, one for each pattern that it overlaps. `None` stands for all clients.
    pub fn owners_in<'a>(&self, filter: &'a TopicFilter) -> impl Iterator<Item = Option<&'a str>> {
        let overlapping = self.0.iter().filter(|pattern| pattern.overlaps(filter));
        overlapping.map(|pattern| pattern.client_in(filter))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::topic::TopicName;

    /// All texts of up to `depth` of these levels.
    fn texts(levels: &[&str], depth: usize) -> Vec<String> {
        let mut all: Vec<String> = levels.iter().map(|level| (*level).to_owned()).collect();
        if depth > 1 {
            for rest in texts(levels, depth - 1) {
                all.extend(levels.iter().map(|level| format!("{level}/{rest}")));
            }
        }
        all
    }

    #[test]
    fn bad_patterns_are_refused_with_the_reason() {
        for (text, why) in [
            ("fleet/+/status", PatternError::NotOneClient),
            ("", PatternError::NotOneClient),
            ("{client}/{client}", PatternError::NotOneClient),
            ("fleet/dev-{client}", PatternError::Braces),
            ("{user}/{client}", PatternError::Braces),
            ("$SYS/{client}", PatternError::Dollar),
            (
                "#/{client}",
                PatternError::Filter(TopicError::MisplacedHash),
            ),
            ("a\0/{client}", PatternError::Filter(TopicError::NotText)),
        ] {
            assert_eq!(DevicePattern::parse(text), Err(why), "{text}");
        }
        let error = DeviceTopics::parse(&["a/{client}/#", "b/{client}", "{client}/x"]).unwrap_err();
        assert!(error.starts_with("`{client}/x`: some topics also fit `a/{client}/#`"));
        let many: Vec<_> = (0..=PATTERNS_MAX)
            .map(|n| format!("{n}/{CLIENT}"))
            .collect();
        assert!(DeviceTopics::parse(&many[1..]).is_ok() && DeviceTopics::parse(&many).is_err());
    }

    #[test]
    fn a_filter_is_own_only_with_a_literal_id_and_within_one_pattern() {
        let all = DeviceTopics::parse(&["fleet/{client}/cmd/#", "fleet/{client}/status"]).unwrap();
        for own in [
            "fleet/7/cmd",
            "fleet/7/cmd/#",
            "fleet/7/cmd/+/x",
            "fleet/7/status",
        ] {
            assert_eq!(all.owner_of(own), Some("7"), "{own}");
        }
        for other in [
            "fleet/7/#",
            "fleet/+/status",
            "fleet/7/+",
            "fleet/7/status/#",
            "fleet/7",
            "fleet/$sparkplug/cmd/#",
        ] {
            assert_eq!(all.owner_of(other), None, "{other}");
        }
    }

    #[test]
    fn owners_and_overlaps_agree_with_plain_matching() {
        let topics = texts(&["a", "b", "$c"], 4);
        let topics = topics.iter().map(|text| TopicName::try_from(text.as_str()));
        let topics: Vec<TopicName> = topics.flatten().collect();
        let filters = texts(&["a", "$c", "+", "#"], 3);
        let filters = filters
            .iter()
            .map(|text| TopicFilter::try_from(text.as_str()));
        let filters: Vec<TopicFilter> = filters.flatten().collect();
        for text in texts(&["a", "+", "#", CLIENT], 3) {
            let Ok(all) = DeviceTopics::parse(&[&text]) else {
                continue;
            };
            let pattern = &all.patterns()[0];
            for topic in &topics {
                let owner = topic.levels().nth(pattern.client_level);
                let owner = owner.filter(|_| pattern.filter.matches(topic));
                assert_eq!(all.owner_of(topic.as_str()), owner, "{text} {topic}");
            }
            for filter in &filters {
                let matched = topics.iter().filter(|topic| filter.matches(topic));
                let owners: Vec<_> = matched.map(|one| all.owner_of(one.as_str())).collect();
                let only = owners[0].filter(|_| owners.iter().all(|one| *one == owners[0]));
                assert_eq!(all.owner_of(filter.as_str()), only, "{text} {filter}");
                let named: Vec<_> = all.owners_in(filter).collect();
                let is_named =
                    |owner: &&str| named.iter().any(|one| one.is_none_or(|one| one == *owner));
                assert!(owners.iter().flatten().all(is_named), "{text} {filter}");
            }
        }
    }
}

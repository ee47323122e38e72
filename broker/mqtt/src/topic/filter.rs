//! Topic filters of subscriptions. [`TopicFilter::matches`] is the reference implementation of section 4.7; the trees are tested
//! against it.

use std::fmt;

use super::{TopicError, TopicName};
use crate::text::ByteStr;

/// A topic filter: 1 to 65,535 bytes of MQTT text, with wildcards only in valid positions.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TopicFilter(ByteStr);

impl TopicFilter {
    /// Copies the filter into its own buffer; see [`ByteStr::compact`].
    #[must_use]
    pub fn compact(&self) -> Self {
        Self(self.0.compact())
    }

    /// Validates an MQTT string as a filter. Use [`super::SubscriptionFilter`] to parse `$share/...`; this function treats it as
    /// an ordinary filter.
    pub fn parse(text: ByteStr) -> Result<Self, TopicError> {
        // [MQTT-4.7.3-1]
        if text.is_empty() {
            return Err(TopicError::Empty);
        }
        let filter = Self(text);
        if filter.is_wildcard() {
            filter.check_wildcards()?;
        }
        Ok(filter)
    }

    fn check_wildcards(&self) -> Result<(), TopicError> {
        let mut levels = self.0.as_bytes().split(|byte| *byte == b'/').peekable();
        while let Some(level) = levels.next() {
            // [MQTT-4.7.1-2]
            if level.contains(&b'#') && (level != b"#" || levels.peek().is_some()) {
                return Err(TopicError::MisplacedHash);
            }
            // [MQTT-4.7.1-3]
            if level.contains(&b'+') && level != b"+" {
                return Err(TopicError::MisplacedPlus);
            }
        }
        Ok(())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn text(&self) -> &ByteStr {
        &self.0
    }

    /// The parts between slashes; empty ones count.
    pub fn levels(&self) -> impl Iterator<Item = &str> {
        self.0.split('/')
    }

    pub fn level_count(&self) -> usize {
        self.0.bytes().filter(|byte| *byte == b'/').count() + 1
    }

    pub fn is_wildcard(&self) -> bool {
        // A valid filter has these characters as wildcards only. Without an early exit, the loop uses vector instructions.
        let is_wildcard = |byte: u8| (byte == b'+') | (byte == b'#');
        self.0
            .bytes()
            .fold(false, |any, byte| any | is_wildcard(byte))
    }

    /// Whether this filter matches `name`. Linear in both lengths; allocates nothing.
    pub fn matches(&self, name: &TopicName) -> bool {
        // [MQTT-4.7.2-1]
        if name.starts_with_dollar() && self.0.starts_with(['+', '#']) {
            return false;
        }
        let mut levels = name.levels();
        for wanted in self.levels() {
            if wanted == "#" {
                return true;
            }
            match levels.next() {
                Some(level) if wanted == "+" || wanted == level => {}
                _ => return false,
            }
        }
        levels.next().is_none()
    }

    /// Whether some topic name matches both filters.
    pub fn overlaps(&self, other: &TopicFilter) -> bool {
        // [MQTT-4.7.2-1]
        if self.0.starts_with('$') != other.0.starts_with('$') {
            return false;
        }
        let (mut ours, mut theirs) = (self.levels(), other.levels());
        loop {
            match (ours.next(), theirs.next()) {
                (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
                (Some(a), Some(b)) if a == b || a == "+" || b == "+" => {}
                _ => return false,
            }
        }
    }

    /// The narrowest filter that matches all names of two filters that overlap.
    #[must_use]
    pub fn widened(&self, other: &TopicFilter) -> TopicFilter {
        let (mut ours, mut theirs, mut levels) = (self.levels(), other.levels(), Vec::new());
        while levels.last() != Some(&"#") {
            levels.push(match (ours.next(), theirs.next()) {
                (None, None) => break,
                (Some("#") | None, _) | (_, Some("#") | None) => "#",
                (Some(a), Some(b)) => {
                    if a == b {
                        a
                    } else {
                        "+"
                    }
                }
            });
        }
        // Only a text of nearly 64 KiB can become too long.
        Self::try_from(levels.join("/").as_str()).unwrap_or_else(|_| self.clone())
    }
}

impl TryFrom<&str> for TopicFilter {
    type Error = TopicError;

    fn try_from(text: &str) -> Result<Self, TopicError> {
        Self::parse(ByteStr::try_from(text).map_err(|_| TopicError::NotText)?)
    }
}

impl fmt::Display for TopicFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TopicFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(filter: &str, name: &str) -> bool {
        let filter = TopicFilter::try_from(filter).unwrap();
        filter.matches(&TopicName::try_from(name).unwrap())
    }

    #[test]
    fn misplaced_wildcards_are_refused() {
        for text in [
            "#", "+", "/", "a/#", "+/+", "/+", "+/", "a//#", "$SYS/#", "$share/x",
        ] {
            assert!(TopicFilter::try_from(text).is_ok(), "{text}");
        }
        for text in ["a#", "#/a", "a/#/b", "##", "a/b#", "+#"] {
            assert_eq!(
                TopicFilter::try_from(text),
                Err(TopicError::MisplacedHash),
                "{text}"
            );
        }
        for text in ["a+", "+a", "a/+b/c", "++"] {
            assert_eq!(
                TopicFilter::try_from(text),
                Err(TopicError::MisplacedPlus),
                "{text}"
            );
        }
        assert_eq!(TopicFilter::try_from(""), Err(TopicError::Empty));
    }

    #[test]
    fn hash_matches_its_parent_and_everything_below() {
        for name in [
            "sport/tennis",
            "sport/tennis/",
            "sport/tennis/a",
            "sport/tennis/a/b",
        ] {
            assert!(matches("sport/tennis/#", name), "{name}");
        }
        assert!(!matches("sport/tennis/#", "sport"));
        assert!(!matches("sport/tennis/#", "sport/tennis2"));
        assert!(matches("#", "a/b") && matches("#", "/"));
    }

    #[test]
    fn plus_matches_one_level_even_an_empty_one() {
        assert!(matches("sport/+", "sport/a") && matches("sport/+", "sport/"));
        assert!(!matches("sport/+", "sport") && !matches("sport/+", "sport/a/b"));
        assert!(matches("+/+", "/finance") && matches("/+", "/finance"));
        assert!(!matches("+", "/finance"));
    }

    #[test]
    fn first_level_wildcards_never_match_dollar_topics() {
        assert!(!matches("#", "$SYS/a") && !matches("+/a", "$SYS/a") && !matches("+", "$SYS"));
        assert!(matches("$SYS/#", "$SYS/a") && matches("$SYS/+", "$SYS/a"));
        assert!(matches("$SYS/#", "$SYS"));
        assert!(matches("a/#", "a/$SYS") && matches("+/+", "a/$b"));
    }

    #[test]
    fn case_and_slashes_are_significant() {
        assert!(!matches("ACCOUNTS", "Accounts"));
        assert!(!matches("/finance", "finance") && !matches("a/", "a") && !matches("a", "a/"));
    }

    #[test]
    fn counts_levels_and_knows_wildcards() {
        assert_eq!(TopicFilter::try_from("a/+/").unwrap().level_count(), 3);
        assert!(TopicFilter::try_from("a/+/").unwrap().is_wildcard());
        assert!(!TopicFilter::try_from("a/b").unwrap().is_wildcard());
    }
}

//! Patterns for names. Session groups match them in `apply`, so the meaning of a pattern must be the same in all versions.

/// A text pattern. `*` matches any number of characters, and `?` matches one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Glob {
    Exact(Box<str>),
    /// The pieces between the stars. A pattern without a star has one piece.
    Wild(Box<[Piece]>),
}

/// A text in which `ANY` matches any single character.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    text: Box<str>,
    /// Whether `text` contains `ANY`.
    is_wild: bool,
}

/// The internal form of the wildcard `?`. No name contains U+0000 [MQTT-1.5.4-2], so a `?` in a user name stays literal.
const ANY: char = '\0';

impl Glob {
    pub fn new(text: &str) -> Self {
        if text.contains(['*', '?']) {
            Self::Wild(text.split('*').map(Piece::new).collect())
        } else {
            Self::Exact(text.into())
        }
    }

    /// Builds a glob with `%u` replaced by `user`. Wildcards in `user` stay literal.
    pub fn with_user(text: &str, user: &str) -> Self {
        let piece = |text: &str| Piece::new(text).with_user(user);
        Self::Wild(text.split('*').map(piece).collect())
    }

    /// The literal text, if the glob is exact.
    pub fn exact(&self) -> Option<&str> {
        match self {
            Self::Exact(text) => Some(text),
            Self::Wild(_) => None,
        }
    }

    /// Whether all of `text` matches. Clients choose their names, so this takes linear time, unless a `?` follows a star.
    pub fn matches(&self, text: &str) -> bool {
        let pieces = match self {
            Self::Exact(exact) => return **exact == *text,
            Self::Wild(pieces) => pieces,
        };
        match &**pieces {
            [] => text.is_empty(),
            [only] => only.strip(text) == Some(""),
            [first, between @ .., last] => {
                let rest = first.strip(text);
                // No backtracking is needed: the first match leaves the most text for the remaining pieces.
                let rest = between.iter().fold(rest, |rest, piece| piece.find(rest?));
                rest.is_some_and(|rest| last.ends(rest))
            }
        }
    }
}

impl Piece {
    fn new(text: &str) -> Self {
        Self {
            text: text.replace('?', ANY.encode_utf8(&mut [0; 4])).into(),
            is_wild: text.contains('?'),
        }
    }

    fn with_user(self, user: &str) -> Self {
        Self {
            text: self.text.replace("%u", user).into(),
            ..self
        }
    }

    /// Matches this piece at the start of `text` and returns the rest.
    fn strip<'a>(&self, text: &'a str) -> Option<&'a str> {
        if !self.is_wild {
            return text.strip_prefix(&*self.text);
        }
        let mut rest = text.chars();
        for wanted in self.text.chars() {
            let found = rest.next()?;
            if wanted != ANY && wanted != found {
                return None;
            }
        }
        Some(rest.as_str())
    }

    /// Finds the first match of this piece and returns the text after it.
    fn find<'a>(&self, text: &'a str) -> Option<&'a str> {
        if !self.is_wild {
            let at = text.find(&*self.text)?;
            return Some(&text[at + self.text.len()..]);
        }
        let mut places = text.char_indices();
        places.find_map(|(at, _)| self.strip(&text[at..]))
    }

    /// Whether `text` ends with this piece.
    fn ends(&self, text: &str) -> bool {
        if !self.is_wild {
            return text.ends_with(&*self.text);
        }
        let chars = self.text.chars().count();
        let mut places = text.char_indices().rev();
        let at = places.nth(chars.saturating_sub(1)).map(|(at, _)| at);
        at.is_some_and(|at| self.strip(&text[at..]) == Some(""))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn globs_match_the_whole_text() {
        for (glob, fits, fails) in [
            (
                "sensor-*",
                &["sensor-", "sensor-1", "sensor-a/b"][..],
                &["sensor", "xsensor-1"][..],
            ),
            ("?", &["a", "é", "#"], &["", "ab"]),
            ("*", &["", "anything"], &[]),
            (
                "a*b*c",
                &["abc", "a-b-b-c", "abbcc"],
                &["ab", "acb", "abcd"],
            ),
            ("*-?", &["x-1", "--1"], &["x-", "x1"]),
            ("plain", &["plain"], &["plain1", "Plain", ""]),
        ] {
            let glob = Glob::new(glob);
            assert!(fits.iter().all(|text| glob.matches(text)), "{glob:?}");
            assert!(!fails.iter().any(|text| glob.matches(text)), "{glob:?}");
        }
        assert_eq!(Glob::new("plain").exact(), Some("plain"));
        assert_eq!(Glob::new("pl?in").exact(), None);
    }

    fn naive(glob: &[char], text: &[char]) -> bool {
        match glob.split_first() {
            None => text.is_empty(),
            Some(('*', rest)) => (0..=text.len()).any(|taken| naive(rest, &text[taken..])),
            Some((wanted, rest)) => text.split_first().is_some_and(|(found, text)| {
                (*wanted == '?' || wanted == found) && naive(rest, text)
            }),
        }
    }

    proptest! {
        #[test]
        fn globs_are_those_of_the_naive_matcher(glob in "[ab*?é]{0,8}", text in "[abé]{0,10}") {
            let chars = |text: &str| text.chars().collect::<Vec<_>>();
            prop_assert_eq!(Glob::new(&glob).matches(&text), naive(&chars(&glob), &chars(&text)));
        }
    }
}

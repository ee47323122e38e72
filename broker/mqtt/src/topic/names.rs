//! The index of retained messages: sorted topic names, queried by filter in pages. A query skips subtrees that the filter cannot
//! match, and the work per page is bounded.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Bound;

use smallvec::SmallVec;

use super::{TopicFilter, TopicName};
use crate::cow_map::{CowMap, Iter};

/// A page ends early after examining this many names per requested item.
const STEPS_PER_ITEM: usize = 8;
const STEPS_MIN: usize = 256;

/// A value in a [`NameTree`]. It holds its own name, so the tree needs no separate key.
pub trait Named: Clone + 'static {
    /// The bytes of the topic name. They must not change while the value is in the tree.
    fn name(&self) -> &[u8];
}

/// A set of values under their topic names, ordered so that a topic is directly followed by all
/// topics below it. Getters and commands only; iteration order depends on the content alone, so
/// replicas agree. A clone is cheap: it shares its memory with the original.
#[derive(Debug, Clone)]
pub struct NameTree<V> {
    set: CowMap<Item<V>, ()>,
}

impl<V: Named> NameTree<V> {
    pub fn new() -> Self {
        Self {
            set: CowMap::default(),
        }
    }

    /// Inserts a value and returns the previous value with the same name.
    pub fn insert(&mut self, value: V) -> Option<V> {
        let (previous, ()) = self.set.insert(Item(value), ())?;
        Some(previous.0)
    }

    pub fn remove(&mut self, name: &TopicName) -> Option<V> {
        self.take(name.as_str().as_bytes())
    }

    /// Removes the value with the same name as `other`.
    pub fn remove_named_as(&mut self, other: &V) -> Option<V> {
        self.take(other.name())
    }

    fn take(&mut self, name: &[u8]) -> Option<V> {
        let (previous, ()) = self.set.remove(probe(&name))?;
        Some(previous.0)
    }

    pub fn get(&self, name: &TopicName) -> Option<&V> {
        self.find(name.as_str().as_bytes())
    }

    /// The value with the same name as `other`.
    pub fn get_named_as(&self, other: &V) -> Option<&V> {
        self.find(other.name())
    }

    fn find(&self, name: &[u8]) -> Option<&V> {
        let (found, ()) = self.set.get_key_value(probe(&name))?;
        Some(&found.0)
    }

    pub fn len(&self) -> usize {
        self.set.len()
    }

    pub fn is_empty(&self) -> bool {
        self.set.is_empty()
    }

    /// All values, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &V> {
        self.set.iter().map(|(item, ())| &item.0)
    }

    /// The values from the name `start` on, in order. The name need not exist.
    pub fn iter_from(&self, start: &str) -> impl Iterator<Item = &V> {
        let range = self.range(Bound::Included(&start.as_bytes()));
        range.map(|(item, ())| &item.0)
    }

    /// Returns `false` only if no name matches `filter`. It takes a single search, and checks only the levels before the first
    /// wildcard.
    pub fn may_match(&self, filter: &TopicFilter) -> bool {
        let prefix = literal_prefix(filter);
        let first = self.range(Bound::Included(&prefix)).next();
        let rest = first.and_then(|(Item(value), ())| value.name().strip_prefix(prefix));
        rest.is_some_and(|rest| rest.is_empty() || filter.is_wildcard())
    }

    /// Visits, in order, at most `limit` values whose names match `filter` and follow `after`. The name `after` need not exist
    /// any more. Returns the cursor to pass as `after` for the next page, or `None` at the end. The work per page is bounded, so
    /// even a short or empty page may have a next page.
    pub fn page(
        &self,
        filter: &TopicFilter,
        after: Option<&str>,
        limit: usize,
        mut visit: impl FnMut(&V),
    ) -> Option<String> {
        let levels: SmallVec<[&[u8]; 16]> = filter.levels().map(str::as_bytes).collect();
        let steps_max = limit.saturating_mul(STEPS_PER_ITEM).max(STEPS_MIN);
        let (mut steps, mut visited) = (0, 0);
        let mut seek = Vec::new();
        let mut range = match after {
            Some(after) => self.range(Bound::Excluded(&after.as_bytes())),
            None => self.range(Bound::Included(&literal_prefix(filter))),
        };
        loop {
            let (Item(value), ()) = range.next()?;
            match classify(&levels, value.name(), &mut seek) {
                Verdict::Match => {
                    visit(value);
                    visited += 1;
                }
                Verdict::Pass => {}
                Verdict::Seek => range = self.range(Bound::Included(&&*seek)),
                Verdict::End => return None,
            }
            steps += 1;
            if visited == limit || steps == steps_max {
                return Some(String::from_utf8_lossy(value.name()).into_owned());
            }
        }
    }

    fn range<'a>(&self, start: Bound<&&'a [u8]>) -> Iter<'_, Item<V>, ()> {
        self.set.iter_from::<dyn Leveled + 'a>(start.map(probe))
    }
}

impl<V: Named> Default for NameTree<V> {
    fn default() -> Self {
        Self::new()
    }
}

/// The levels before the first wildcard. No name that the filter matches sorts before them.
fn literal_prefix(filter: &TopicFilter) -> &[u8] {
    let text = filter.as_str().as_bytes();
    match text.iter().position(|byte| matches!(byte, b'+' | b'#')) {
        Some(wildcard) => &text[..wildcard.saturating_sub(1)],
        None => text,
    }
}

enum Verdict {
    Match,
    /// No match, but the next name may match.
    Pass,
    /// No match before the key in the `seek` buffer.
    Seek,
    /// No match from here on.
    End,
}

/// Compares a name with a filter's levels. For `Verdict::Seek`, it writes the smallest key that could match next into `seek`.
/// That key is always greater than `name`.
fn classify(filter: &[&[u8]], name: &[u8], seek: &mut Vec<u8>) -> Verdict {
    let starts_wild = matches!(filter.first(), Some(&(b"+" | b"#")));
    if starts_wild && name.starts_with(b"$") {
        // [MQTT-4.7.2-1]; `%` is the character after `$`.
        return seek_to(seek, b"", b"%");
    }
    let mut start = 0;
    // The end of the last level matched by a `+`. Later matches can differ in that level.
    let mut plus_end = None;
    for wanted in filter {
        if *wanted == b"#" {
            return Verdict::Match;
        }
        if start > name.len() {
            // The name is too short, but the names below it come next.
            return Verdict::Pass;
        }
        let rest = &name[start..];
        let slash = rest.iter().position(|byte| *byte == b'/');
        let level = &rest[..slash.unwrap_or(rest.len())];
        let end = start + level.len();
        match level.cmp(wanted) {
            _ if *wanted == b"+" => plus_end = Some(end),
            Ordering::Equal => {}
            Ordering::Less => return seek_to(seek, &name[..start], wanted),
            Ordering::Greater => return seek_behind(seek, name, plus_end),
        }
        start = end + 1;
    }
    if start > name.len() {
        Verdict::Match
    } else {
        seek_behind(seek, name, plus_end)
    }
}

fn seek_to(seek: &mut Vec<u8>, prefix: &[u8], level: &[u8]) -> Verdict {
    seek.clear();
    seek.extend_from_slice(prefix);
    seek.extend_from_slice(level);
    Verdict::Seek
}

/// Seeks past the whole subtree of the level that the last `+` matched. Without a `+`, the search ends.
fn seek_behind(seek: &mut Vec<u8>, name: &[u8], plus_end: Option<usize>) -> Verdict {
    match plus_end {
        // The slash sorts first, and U+0001 is the next smallest character.
        Some(end) => seek_to(seek, &name[..end], b"\x01"),
        None => Verdict::End,
    }
}

/// Compares topic names by level: a slash sorts before any other character. MQTT text has no NUL, so the slash can count as 0.
pub fn level_order(a: &[u8], b: &[u8]) -> Ordering {
    let weight = |byte: u8| if byte == b'/' { 0 } else { byte };
    match a.iter().zip(b).find(|(a, b)| a != b) {
        Some((a, b)) => weight(*a).cmp(&weight(*b)),
        None => a.len().cmp(&b.len()),
    }
}

/// A value, ordered by its name.
#[derive(Debug, Clone)]
struct Item<V>(V);

/// A common key type for values and borrowed names, so that lookups do not allocate.
trait Leveled {
    fn bytes(&self) -> &[u8];
}

impl<V: Named> Leveled for Item<V> {
    fn bytes(&self) -> &[u8] {
        self.0.name()
    }
}

impl Leveled for &[u8] {
    fn bytes(&self) -> &[u8] {
        self
    }
}

fn probe<'a, 'b>(name: &'a &'b [u8]) -> &'a (dyn Leveled + 'b) {
    name
}

impl<'a, V: Named> Borrow<dyn Leveled + 'a> for Item<V> {
    fn borrow(&self) -> &(dyn Leveled + 'a) {
        self
    }
}

impl Ord for dyn Leveled + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        level_order(self.bytes(), other.bytes())
    }
}

impl PartialOrd for dyn Leveled + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for dyn Leveled + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for dyn Leveled + '_ {}

impl<V: Named> Ord for Item<V> {
    fn cmp(&self, other: &Self) -> Ordering {
        level_order(self.bytes(), other.bytes())
    }
}

impl<V: Named> PartialOrd for Item<V> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<V: Named> PartialEq for Item<V> {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl<V: Named> Eq for Item<V> {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::topic::strategies::{filter_text, name_text};

    fn name(text: &str) -> TopicName {
        TopicName::try_from(text).unwrap()
    }

    fn filter(text: &str) -> TopicFilter {
        TopicFilter::try_from(text).unwrap()
    }

    #[derive(Debug, Clone, PartialEq, Eq)]
    struct Entry {
        name: String,
        value: usize,
    }

    impl Named for Entry {
        fn name(&self) -> &[u8] {
            self.name.as_bytes()
        }
    }

    fn entry(name: &str, value: usize) -> Entry {
        Entry {
            name: name.to_owned(),
            value,
        }
    }

    fn tree(names: &[&str]) -> NameTree<Entry> {
        let mut tree = NameTree::new();
        for (index, text) in names.iter().enumerate() {
            tree.insert(entry(text, index));
        }
        tree
    }

    fn pages(tree: &NameTree<Entry>, filter: &TopicFilter, limit: usize) -> Vec<String> {
        let mut found = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let before = found.len();
            after = tree.page(filter, after.as_deref(), limit, |entry| {
                found.push(entry.name.clone())
            });
            assert!(found.len() - before <= limit);
            if after.is_none() {
                return found;
            }
        }
    }

    #[test]
    fn a_topic_sorts_directly_before_its_subtopics() {
        let tree = tree(&["a!", "b", "a/b", "a", "a/", "a b", "a//x"]);
        let order: Vec<_> = tree.iter().map(|entry| entry.name.as_str()).collect();
        assert_eq!(order, ["a", "a/", "a//x", "a/b", "a b", "a!", "b"]);
        let rest = tree.iter_from("a/a").map(|entry| entry.name.as_str());
        assert_eq!(rest.collect::<Vec<_>>(), ["a/b", "a b", "a!", "b"]);
    }

    #[test]
    fn insert_replaces_and_remove_returns_the_value() {
        let mut tree = NameTree::new();
        assert_eq!(tree.insert(entry("a/b", 1)), None);
        assert_eq!(tree.insert(entry("a/b", 2)), Some(entry("a/b", 1)));
        assert_eq!(tree.get(&name("a/b")), Some(&entry("a/b", 2)));
        assert_eq!(tree.len(), 1);
        assert_eq!(tree.remove(&name("a")), None);
        assert_eq!(tree.remove_named_as(&entry("a", 2)), None);
        assert_eq!(
            tree.remove_named_as(&entry("a/b", 9)),
            Some(entry("a/b", 2))
        );
        assert!(tree.is_empty());
    }

    #[test]
    fn paging_continues_after_a_removed_topic() {
        let mut tree = tree(&["a/1", "a/2", "a/3", "b"]);
        let mut first = Vec::new();
        let cursor = tree.page(&filter("a/+"), None, 2, |entry| {
            first.push(entry.name.clone())
        });
        assert_eq!(
            (first.as_slice(), cursor.as_deref()),
            (["a/1".into(), "a/2".into()].as_slice(), Some("a/2"))
        );
        tree.remove(&name("a/2"));
        let mut second = Vec::new();
        let cursor = tree.page(&filter("a/+"), Some("a/2"), 2, |entry| {
            second.push(entry.name.clone())
        });
        assert_eq!((second, cursor), (vec!["a/3".to_owned()], None));
    }

    #[test]
    fn a_page_that_finds_nothing_still_ends_and_can_be_continued() {
        let mut tree = NameTree::new();
        for i in 0..STEPS_MIN * 3 {
            tree.insert(entry(&format!("room/{i:05}/temperature"), i));
        }
        tree.insert(entry("room/99999/door", 0));
        let mut calls = 0;
        let cursor = tree.page(&filter("room/+/door"), None, 1, |_| calls += 1);
        assert!(
            cursor.is_some() && calls == 0,
            "the work of one page is bounded"
        );
        assert_eq!(pages(&tree, &filter("room/+/door"), 1), ["room/99999/door"]);
    }

    #[test]
    fn subtrees_that_cannot_match_are_skipped() {
        let mut tree = NameTree::new();
        for i in 0..STEPS_MIN * 4 {
            tree.insert(entry(&format!("big/{i}"), i));
        }
        tree.insert(entry("zoo/x", 0));
        let mut found = 0;
        assert_eq!(tree.page(&filter("zoo/#"), None, 10, |_| found += 1), None);
        assert_eq!(tree.page(&filter("+/x"), None, 10, |_| found += 1), None);
        assert_eq!(found, 2, "both were reached within one page");
    }

    #[test]
    fn a_literal_prefix_is_found_with_one_search() {
        // Searching level by level would take one step for each of these names, more than a page allows.
        let names = (0..2 * STEPS_MIN).map(|depth| "b/".repeat(depth) + "a");
        let mut tree = NameTree::new();
        names.for_each(|text| drop(tree.insert(entry(&text, 0))));
        let deepest = filter(&("b/".repeat(2 * STEPS_MIN - 1) + "+"));
        let mut found = 0;
        assert_eq!(tree.page(&deepest, None, 2, |_| found += 1), None);
        assert_eq!(found, 1);
    }

    #[test]
    fn filters_of_other_branches_are_ruled_out() {
        let tree = tree(&["a/1/x", "c"]);
        for text in ["a/1", "a/2/+", "b/#", "d"] {
            assert!(!tree.may_match(&filter(text)), "{text}");
        }
    }

    #[test]
    fn dollar_topics_are_hidden_from_first_level_wildcards() {
        let tree = tree(&["$SYS/a", "#nope".trim_start_matches('#'), "$", "%"]);
        assert_eq!(pages(&tree, &filter("#"), 1), ["%", "nope"]);
        assert_eq!(pages(&tree, &filter("$SYS/#"), 1), ["$SYS/a"]);
    }

    #[test]
    fn a_name_of_32768_levels_is_supported() {
        let deep = "/".repeat(32_767);
        let tree = tree(&[&deep]);
        assert_eq!(pages(&tree, &filter("#"), 3).len(), 1);
        assert_eq!(
            pages(&tree, &filter(&format!("{}+", "+/".repeat(32_000))), 3).len(),
            0
        );
        assert_eq!(
            pages(&tree, &filter(&format!("{}+", "+/".repeat(32_767))), 3).len(),
            1
        );
    }

    proptest! {
        #[test]
        fn pages_agree_with_the_naive_matcher(
            names in prop::collection::vec(name_text(), 0..40),
            filters in prop::collection::vec(filter_text(), 1..8),
            limit in 1usize..6,
        ) {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let tree = tree(&names);
            for text in &filters {
                let filter = filter(text);
                let expected: Vec<String> = tree
                    .iter()
                    .map(|entry| entry.name.clone())
                    .filter(|text| filter.matches(&name(text)))
                    .collect();
                prop_assert!(expected.is_empty() || tree.may_match(&filter), "{}", text);
                prop_assert_eq!(pages(&tree, &filter, limit), expected, "{}", text);
            }
        }
    }
}

//! Pages of lists to which every node contributes. Each node sends its first items from the cursor on, sorted by key. The node
//! that was asked merges them. No node keeps anything between two pages.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotte_api::page::Page;
use flotte_core::state::Shared;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{ANSWER_BYTES_MAX, Query, Scope, ask_some};
use crate::erased;

/// The default page size.
pub(crate) const LIMIT: usize = 100;
pub(crate) const LIMIT_MAX: usize = 1_000;
/// How often the nodes are asked to fill one page. One answer may be too small for it.
const ROUNDS_MAX: usize = 8;
/// A longer key does not fit into a URL everywhere. Its cursor is its beginning, then [`CUT`], then its hash.
const CURSOR_BYTES_MAX: usize = 1_024;
const CUT: &str = "~sha256~";

/// An item of such a list.
pub(crate) trait Listed: Serialize {
    /// Sorts and identifies the item.
    fn key(&self) -> String;

    /// Takes in another node's item with the same key.
    fn merge(&mut self, other: Self);
}

/// The part of a list that is wanted.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Window {
    /// The lowest key.
    pub(crate) from: String,
    limit: usize,
}

impl Window {
    /// The items after the key `cursor`.
    pub(crate) fn after(cursor: Option<&str>, limit: Option<usize>) -> Self {
        Self {
            from: cursor.map_or(String::new(), |key| format!("{key}\0")),
            limit: limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX),
        }
    }
}

/// Collects the items with the lowest keys, from several sorted sources.
pub(crate) struct First<T> {
    limit: usize,
    /// Sorted by key, and at most `limit` + 1. The extra item shows that more follow. Boxes keep an insertion cheap.
    items: Vec<(String, Box<T>)>,
}

impl<T> First<T> {
    pub(crate) fn new(window: &Window) -> Self {
        Self {
            limit: window.limit.clamp(1, LIMIT_MAX),
            items: Vec::new(),
        }
    }

    /// Tells whether an item with this key, or with a higher one, could still get in.
    pub(crate) fn wants(&self, key: &str) -> bool {
        let is_before = |(last, _): &(String, _)| key < last.as_str();
        self.items.len() <= self.limit || self.items.last().is_some_and(is_before)
    }

    /// Adds an item, unless its key is taken.
    pub(crate) fn insert(&mut self, key: String, item: T) {
        if let Err(at) = self.items.binary_search_by(|(other, _)| other.cmp(&key)) {
            self.items.insert(at, (key, Box::new(item)));
        }
        if self.items.len() > self.limit + 1 {
            self.items.pop();
        }
    }

    /// Returns the sorted items, and the last key if more follow.
    pub(crate) fn finish(mut self) -> (Vec<T>, Option<String>) {
        let mut end = None;
        if self.items.len() > self.limit {
            self.items.pop();
            end = self.items.last().map(|(key, _)| key.clone());
        }
        (self.items.into_iter().map(|(_, item)| *item).collect(), end)
    }
}

/// One node's sorted items.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Part<T> {
    items: Vec<T>,
    /// The part is complete up to this key. `None` if nothing follows.
    end: Option<String>,
}

impl<T: Listed> Part<T> {
    /// Takes as many items as fit into an answer.
    pub(crate) fn new(items: impl Iterator<Item = T>, end: Option<String>) -> Self {
        let (items, is_cut) = fitting(items);
        let end = items.last().filter(|_| is_cut).map(T::key).or(end);
        Self { items, end }
    }
}

impl<T> Default for Part<T> {
    fn default() -> Self {
        Self {
            items: Vec::new(),
            end: None,
        }
    }
}

/// Takes as many items as fit into an answer, and tells whether any are left.
pub(crate) fn fitting<T: Serialize>(mut all: impl Iterator<Item = T>) -> (Vec<T>, bool) {
    let (mut items, mut json) = (Vec::new(), Vec::new());
    while json.len() < ANSWER_BYTES_MAX
        && let Some(item) = all.next()
    {
        let _ = serde_json::to_writer(&mut json, &item);
        items.push(item);
    }
    (
        items,
        json.len() >= ANSWER_BYTES_MAX && all.next().is_some(),
    )
}

/// Gets a page from all nodes, or from the node with the name `node`. `next` is a key, shortened if it is long.
pub(crate) async fn page<T: Listed, Q: Query<Answer = Part<T>>>(
    shared: &Shared,
    node: Option<&str>,
    mut window: Window,
    query: impl Fn(Window) -> Q,
) -> Page<T> {
    if let Some(beginning) = beginning_of(&window.from) {
        let cursor = window.from.trim_end_matches('\0');
        // If the item is gone, the page repeats the items with the same beginning. It must not skip any.
        let mut from = beginning.to_owned();
        let mut search = Some(Window {
            from: from.clone(),
            limit: LIMIT,
        });
        while let Some(next) = search {
            let found = gather(shared, node, next, &query).await;
            let mut keys = found.items.iter().map(T::key);
            if let Some(key) = keys.find(|key| shortened(key) == cursor) {
                from = format!("{key}\0");
                break;
            }
            let more = found
                .next
                .filter(|key| key.starts_with(beginning) && found.missing.is_empty());
            search = more.map(|key| Window::after(Some(&key), None));
        }
        window.from = from;
    }
    let mut page = gather(shared, node, window, &query).await;
    page.next = page.next.as_deref().map(shortened);
    page
}

/// The beginning of the key, if this cursor is a shortened key.
pub(crate) fn beginning_of(cursor: &str) -> Option<&str> {
    let (beginning, _hash) = cursor.rsplit_once(CUT)?;
    (cursor.len() > CURSOR_BYTES_MAX).then_some(beginning)
}

pub(crate) fn shortened(key: &str) -> String {
    if key.len() <= CURSOR_BYTES_MAX {
        return key.to_owned();
    }
    let beginning = &key[..key.floor_char_boundary(CURSOR_BYTES_MAX)];
    format!(
        "{beginning}{CUT}{}",
        URL_SAFE_NO_PAD.encode(Sha256::digest(key))
    )
}

async fn gather<T: Listed, Q: Query<Answer = Part<T>>>(
    shared: &Shared,
    node: Option<&str>,
    mut window: Window,
    query: impl Fn(Window) -> Q,
) -> Page<T> {
    let (mut page, limit) = (Page::of_one_node(Vec::new(), None), window.limit);
    let scope = Scope {
        node,
        timeout: None,
    };
    for _ in 0..ROUNDS_MAX {
        let answers = ask_some(shared, &query(window), scope).await;
        let parts = answers.given.into_iter().map(|(_, part)| part);
        let part = merge(parts.collect(), limit - page.items.len());
        page.items.extend(part.items);
        (page.next, page.missing) = (part.end, answers.missing);
        // Do not wait again for a node that has not answered.
        if page.next.is_none() || page.items.len() == limit || !page.missing.is_empty() {
            break;
        }
        window = Window::after(page.next.as_deref(), Some(limit - page.items.len()));
    }
    page
}

fn merge<T: Listed>(parts: Vec<Part<T>>, limit: usize) -> Part<T> {
    // Stop where the earliest unfinished part ends: that node's later items are not known yet.
    let mut end = parts.iter().filter_map(|part| part.end.clone()).min();
    let mut all = Vec::new();
    for part in parts {
        all.extend(part.items.into_iter().map(|item| (item.key(), item)));
    }
    erased::sort_by(&mut all, |a, b| a.0.cmp(&b.0));
    let (mut items, mut last) = (Vec::<T>::new(), None);
    for (key, item) in all {
        if end.as_ref().is_some_and(|end| key > *end) {
            break;
        }
        if let Some(known) = items.last_mut().filter(|_| last.as_ref() == Some(&key)) {
            known.merge(item);
        } else if items.len() == limit {
            end = last;
            break;
        } else {
            items.push(item);
            last = Some(key);
        }
    }
    Part { items, end }
}

#[cfg(test)]
mod tests {
    use flotte_api::clients::Client;

    use super::*;

    /// A star marks a connected client.
    fn part(node: &str, ids: &[&str], end: Option<&str>) -> Part<Client> {
        let clients = ids.iter().map(|id| Client {
            client_id: id.trim_end_matches('*').into(),
            node: node.into(),
            connected: id.ends_with('*'),
            ..Client::default()
        });
        Part::new(clients, end.map(Into::into))
    }

    fn merged(parts: [Part<Client>; 2], limit: usize) -> String {
        let Part { items, end } = merge(parts.into(), limit);
        let names = items
            .iter()
            .map(|one| format!("{}@{} ", one.client_id, one.node));
        format!("{}{end:?}", names.collect::<String>())
    }

    #[test]
    fn parts_of_all_nodes_are_merged_in_order() {
        let parts = || [part("1", &["a", "d"], None), part("2", &["b", "c"], None)];
        assert_eq!(merged(parts(), 4), "a@1 b@2 c@2 d@1 None");
        assert_eq!(merged(parts(), 3), r#"a@1 b@2 c@2 Some("c")"#);
    }

    #[test]
    fn merge_stops_at_the_end_of_an_unfinished_part() {
        let parts = [part("1", &["a"], Some("b")), part("2", &["a2", "x"], None)];
        assert_eq!(merged(parts, 9), r#"a@1 a2@2 Some("b")"#);
    }

    #[test]
    fn merge_prefers_the_connected_session() {
        let (old, new) = (|| part("1", &["a"], None), || part("2", &["a*"], None));
        assert_eq!(merged([old(), new()], 9), "a@2 None");
        assert_eq!(merged([new(), old()], 9), "a@2 None");
    }

    #[test]
    fn a_part_ends_at_the_size_of_an_answer() {
        let ids = ["a", "b", "c"].map(|letter| letter.repeat(ANSWER_BYTES_MAX / 2));
        let cut = part("1", &ids.each_ref().map(String::as_str), None);
        assert!(cut.items.len() == 2 && cut.end.as_ref() == Some(&ids[1]));
    }

    #[test]
    fn the_lowest_keys_are_kept() {
        let mut first = First::new(&Window::after(None, Some(2)));
        for key in ["d", "b", "e", "a"] {
            first.insert(key.into(), key);
        }
        assert!(first.wants("c") && !first.wants("d"));
        assert_eq!(first.finish(), (vec!["a", "b"], Some("b".into())));
    }
}

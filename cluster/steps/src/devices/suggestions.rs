//! Finds patterns of device topics in samples of topics or filters. A level with many different values counts as the client id.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flotte_mqtt::topic::{DevicePattern, DeviceTopics};

/// A level needs this many different values to be a client id, and a pattern must fit as many texts.
const MANY: usize = 32;
const SUGGESTED_MAX: usize = 8;

type Levels<'a> = Vec<&'a str>;

/// About `count` of `len` items. A fixed step could meet the same topic of each device, so the golden ratio spreads them.
pub fn sample<T>(
    items: impl Iterator<Item = T>,
    len: usize,
    count: usize,
) -> impl Iterator<Item = T> {
    const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;
    let bound = u64::MAX / (len / count + 1) as u64;
    let chosen = (0_u64..)
        .zip(items)
        .filter(move |(at, _)| at.wrapping_mul(GOLDEN) <= bound);
    chosen.map(|(_, item)| item)
}

/// Patterns that overlap neither `declared` nor each other. Those that fit the most texts of a sample come first.
pub fn suggest(samples: &[Vec<String>], declared: &DeviceTopics) -> Vec<DevicePattern> {
    let mut found = Vec::from_iter(samples.iter().flat_map(|sample| candidates(sample)));
    found.sort_by_key(|(count, _)| Reverse(*count));
    let patterns = found
        .iter()
        .flat_map(|(_, text)| DevicePattern::parse(text));
    let mut all = declared.clone();
    let fitting = patterns.filter(|pattern| all.add(pattern.clone()).is_ok());
    fitting.take(SUGGESTED_MAX).collect()
}

/// Each pattern with the number of texts that fit it.
fn candidates(sample: &[String]) -> Vec<(usize, String)> {
    let texts = sample.iter().filter(|text| !text.starts_with('$'));
    let texts: Vec<Levels> = texts.map(|text| text.split('/').collect()).collect();
    // The first level tells applications apart, unless it varies like an id.
    let has_roots = variety(&texts, 0) < MANY;
    let mut families = BTreeMap::<_, Vec<Levels>>::new();
    for levels in texts {
        families
            .entry(has_roots.then_some(levels[0]))
            .or_default()
            .push(levels);
    }
    families
        .values()
        .flat_map(|family| of_family(family))
        .collect()
}

fn of_family(texts: &[Levels]) -> Vec<(usize, String)> {
    let depth = texts.iter().map(Vec::len).max().unwrap_or(0);
    let varieties = Vec::from_iter((0..depth).map(|at| variety(texts, at)));
    // A site before the id has fewer values. A message id behind it may have a few more.
    let least = varieties
        .iter()
        .max()
        .map_or(MANY, |most| MANY.max(most / 2));
    let Some(at) = varieties.iter().position(|variety| *variety >= least) else {
        return Vec::new();
    };
    let mut kinds = BTreeMap::<_, Vec<&Levels>>::new();
    let has_id = |levels: &&Levels| levels.get(at).is_some_and(|id| !matches!(*id, "+" | "#"));
    for levels in texts.iter().filter(has_id) {
        kinds.entry(levels.get(at + 1)).or_default().push(levels);
    }
    // A wildcard behind the id would include the telemetry, and each publish to a device topic costs a commit.
    let frequent = kinds
        .into_iter()
        .filter(|(kind, all)| all.len() >= MANY && !matches!(*kind, Some(&("+" | "#"))));
    let patterns = frequent.map(|(kind, all)| {
        let common = |level: usize| match all.iter().all(|one| one[level] == all[0][level]) {
            true => all[0][level],
            false => "+",
        };
        let rest = all.iter().any(|one| one.len() > at + 2).then_some("#");
        let levels = (0..at)
            .map(common)
            .chain(["{client}"])
            .chain(kind.copied())
            .chain(rest);
        (all.len(), Vec::from_iter(levels).join("/"))
    });
    patterns.collect()
}

/// How many different values a level has.
fn variety(texts: &[Levels], at: usize) -> usize {
    BTreeSet::from_iter(texts.iter().filter_map(|levels| levels.get(at))).len()
}

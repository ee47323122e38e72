//! The topics of births and deaths, and the topics under which the broker stores them. Pure.
//!
//! A *root* is what precedes the namespace: nothing, or the mountpoint of a listener with its last `/`.

use flotte_mqtt::topic::{TopicFilter, TopicName};

pub const NAMESPACE: &str = "spBv1.0";
/// A birth is stored with this prefix between its root and its namespace. So the clients of a mountpoint find it.
pub const CERTIFICATES: &str = "$sparkplug/certificates/";
/// A death is stored with this prefix before its whole topic. These messages are never sent to clients.
pub const DEATHS: &str = "$sparkplug/flotte-deaths/";

/// The message types that the broker stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    NodeBirth,
    NodeDeath,
    DeviceBirth,
    DeviceDeath,
}

impl Kind {
    pub fn is_birth(self) -> bool {
        matches!(self, Kind::NodeBirth | Kind::DeviceBirth)
    }

    /// The name in topics.
    pub fn name(self) -> &'static str {
        match self {
            Kind::NodeBirth => "NBIRTH",
            Kind::NodeDeath => "NDEATH",
            Kind::DeviceBirth => "DBIRTH",
            Kind::DeviceDeath => "DDEATH",
        }
    }
}

/// An edge node, or one of its devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entity<'a> {
    pub root: &'a str,
    pub group: &'a str,
    pub edge_node: &'a str,
    pub device: Option<&'a str>,
}

impl<'a> Entity<'a> {
    /// Parses the topic of a birth or a death below one of these roots. Returns `None` for any other topic.
    pub fn parse(topic: &'a str, mut roots: impl Iterator<Item = &'a str>) -> Option<(Kind, Self)> {
        roots.find_map(|root| Self::parse_below(root, topic.strip_prefix(root)?))
    }

    /// Parses `spBv1.0/GROUP/TYPE/EDGE_NODE[/DEVICE]`, which follows `root`.
    pub fn parse_below(root: &'a str, topic: &'a str) -> Option<(Kind, Self)> {
        let mut levels = topic.strip_prefix(NAMESPACE)?.strip_prefix('/')?.split('/');
        let (group, name, edge_node) = (levels.next()?, levels.next()?, levels.next()?);
        let device = levels.next();
        let kind = match (name, device) {
            ("NBIRTH", None) => Kind::NodeBirth,
            ("NDEATH", None) => Kind::NodeDeath,
            ("DBIRTH", Some(_)) => Kind::DeviceBirth,
            ("DDEATH", Some(_)) => Kind::DeviceDeath,
            _ => return None,
        };
        let is_named = !group.is_empty() && !edge_node.is_empty() && device != Some("");
        let entity = Entity {
            root,
            group,
            edge_node,
            device,
        };
        (is_named && levels.next().is_none()).then_some((kind, entity))
    }

    /// The topic under which its last birth is stored.
    pub fn birth_topic(self) -> String {
        self.topic(
            [self.root, CERTIFICATES],
            Kind::NodeBirth,
            Kind::DeviceBirth,
        )
    }

    /// The topic under which its death is stored.
    pub fn death_topic(self) -> String {
        self.topic([DEATHS, self.root], Kind::NodeDeath, Kind::DeviceDeath)
    }

    fn topic(self, [first, second]: [&str; 2], of_node: Kind, of_device: Kind) -> String {
        let (group, edge_node) = (self.group, self.edge_node);
        let (name, slash, device) = match self.device {
            None => (of_node.name(), "", ""),
            Some(device) => (of_device.name(), "/", device),
        };
        format!("{first}{second}{NAMESPACE}/{group}/{name}/{edge_node}{slash}{device}")
    }
}

/// Tells whether a retained message is a stored death.
pub fn is_stored_death(topic: &[u8]) -> bool {
    topic.starts_with(DEATHS.as_bytes())
}

/// The topic on which a certificate was published. Returns `None` for any other topic. Any root counts, because another node
/// may have a mountpoint that this one lacks. Shared queues must agree: see `cluster/users/src/topic_rules.rs`.
pub fn original_topic(topic: &TopicName) -> Option<TopicName> {
    let (root, original) = split_at_levels(topic.as_str(), CERTIFICATES)?;
    let is_sparkplug = original.split('/').next() == Some(NAMESPACE);
    is_sparkplug.then(|| [root, original].concat().as_str().try_into().ok())?
}

/// The filter for the original topics of the certificates that `filter` names. Returns `None` if it names none.
pub fn original_filter(filter: &TopicFilter) -> Option<TopicFilter> {
    let (root, below) = split_at_levels(filter.as_str(), "$sparkplug/")?;
    let mut levels = below.splitn(3, '/');
    for wanted in ["certificates", NAMESPACE] {
        match levels.next()? {
            "#" => return format!("{root}{NAMESPACE}/#").as_str().try_into().ok(),
            level if level == "+" || level == wanted => {}
            _ => return None,
        }
    }
    let rest = levels.next()?;
    format!("{root}{NAMESPACE}/{rest}").as_str().try_into().ok()
}

/// Tells whether a filter may match a certificate below a mountpoint, where `+` matches `$sparkplug`. A `#` at that level
/// does not count: it matches the original topic, too.
pub fn may_match_mounted(filter: &TopicFilter) -> bool {
    let fits = |(slash, _)| {
        let mut levels = filter.as_str()[slash..].split('/').skip(1);
        let mut fits = |wanted| match levels.next() {
            Some("#") => Err(true),
            Some(level) if level == "+" || level == wanted => Ok(()),
            _ => Err(false),
        };
        fits("$sparkplug").is_ok()
            && fits("certificates").and_then(|()| fits(NAMESPACE)) != Err(false)
    };
    filter.as_str().match_indices('/').any(fits)
}

/// The text before and after the first place where these whole levels stand.
fn split_at_levels<'a>(text: &'a str, levels: &str) -> Option<(&'a str, &'a str)> {
    let mut places = text.match_indices(levels).map(|(at, _)| text.split_at(at));
    let (root, rest) = places.find(|(root, _)| root.is_empty() || root.ends_with('/'))?;
    Some((root, &rest[levels.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn births_and_deaths_are_stored_under_their_own_topics() {
        for (birth, death) in [
            ("spBv1.0/g/NBIRTH/e", "spBv1.0/g/NDEATH/e"),
            ("spBv1.0/g/DBIRTH/e/d", "spBv1.0/g/DDEATH/e/d"),
        ] {
            let (born, entity) = Entity::parse_below("", birth).unwrap();
            let (died, same) = Entity::parse_below("", death).unwrap();
            assert!(born.is_birth() && !died.is_birth() && entity == same);
            assert_eq!(entity.birth_topic(), format!("{CERTIFICATES}{birth}"));
            assert_eq!(entity.death_topic(), format!("{DEATHS}{death}"));
        }
    }

    #[test]
    fn a_certificate_stays_below_its_mountpoint_where_wildcards_reach_it() {
        let birth = "m/n/spBv1.0/g/NBIRTH/e";
        let (_, entity) = Entity::parse(birth, ["", "m/", "m/n/"].into_iter()).unwrap();
        let stored = entity.birth_topic();
        assert_eq!(stored, "m/n/$sparkplug/certificates/spBv1.0/g/NBIRTH/e");
        assert!(is_stored_death(entity.death_topic().as_bytes()));
        let original = original_topic(&stored.as_str().try_into().unwrap());
        assert_eq!(original.unwrap().as_str(), birth);
        let filters = ["m/+/#", "m/+/+/certificates/+/g/#", "m/#", "m/+/+/temp"];
        let matches = filters.map(|one| may_match_mounted(&one.try_into().unwrap()));
        assert_eq!(matches, [true, true, false, false]);
    }

    #[test]
    fn other_topics_are_neither_births_nor_deaths() {
        for topic in [
            "spBv1.0/g/NDATA/e",
            "spBv1.0/STATE/host",
            "spBv1.0/g/NBIRTH",
            "spBv1.0/g/NBIRTH/e/d",
            "spBv1.0/g/DBIRTH/e",
            "spBv1.0/g/DBIRTH/e/",
            "spBv1.0/g/DBIRTH/e/d/more",
            "spBv1.0//NBIRTH/e",
            "spBv1.0/g/NBIRTH/",
            "spBv1.01/g/NBIRTH/e",
            "site/spBv1.0/g/NBIRTH/e",
        ] {
            assert_eq!(
                Entity::parse(topic, ["", "other/"].into_iter()),
                None,
                "{topic}"
            );
        }
    }

    #[test]
    fn a_filter_matches_a_certificate_exactly_if_its_original_matches_the_birth() {
        let birth = TopicName::try_from("spBv1.0/g/NBIRTH/e").unwrap();
        let certificate = TopicName::try_from(format!("{CERTIFICATES}{birth}").as_str()).unwrap();
        assert_eq!(original_topic(&certificate), Some(birth.clone()));
        let mut beginnings = vec![String::new()];
        let mut matching = 0;
        for level in certificate.levels() {
            let longer = |before: &String| [level, "+", "x"].map(|one| format!("{before}{one}/"));
            beginnings = beginnings.iter().flat_map(longer).collect();
            for beginning in &beginnings {
                for text in [
                    format!("{beginning}#"),
                    beginning.trim_end_matches('/').into(),
                ] {
                    let filter = TopicFilter::try_from(text.as_str()).unwrap();
                    let matches = original_filter(&filter).is_some_and(|one| one.matches(&birth));
                    assert_eq!(matches, filter.matches(&certificate), "{text}");
                    matching += usize::from(matches);
                }
            }
        }
        assert_eq!(matching, 63 + 32);
    }
}

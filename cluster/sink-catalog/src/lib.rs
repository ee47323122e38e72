//! The sinks in the meta group: which messages each one takes, and where its lanes are. It knows nothing about their targets. Pure.

mod lane_id;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::topic::{TopicFilter, TopicName};
pub use flotte_proto::SinkRecord;
pub use flotte_proto::change_sink::Change;
pub use flotte_proto::sink_reply::Outcome;
pub use lane_id::{LaneId, PREFIX};

pub const SINKS_MAX: usize = 64;
const LANES_MAX: u32 = 64;
const TOPICS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 64;
const SETTINGS_BYTES_MAX: usize = 64 << 10;

/// All sinks, by name.
#[derive(Debug, Default)]
pub struct Sinks(BTreeMap<String, Arc<Sink>>);

/// A valid sink.
#[derive(Debug)]
pub struct Sink {
    pub record: SinkRecord,
    filters: Vec<TopicFilter>,
    /// The last one holds the dead letters.
    lanes: Vec<Bytes>,
}

/// The lane that takes a publisher's messages for one sink.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MatchedLane {
    pub group: GroupId,
    pub lane: Bytes,
    pub takes_qos0: bool,
}

impl Sinks {
    pub fn get(&self, name: &str) -> Option<&Arc<Sink>> {
        self.0.get(name)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Sink>> {
        self.0.values()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Tells whether the sink of a lane exists.
    pub fn own(&self, lane: &[u8]) -> bool {
        let sink = LaneId::parse(lane).and_then(|id| self.get(id.sink));
        sink.is_some_and(|sink| sink.lanes.iter().any(|one| one == lane))
    }

    /// One lane for each sink that matches, in a cluster with this many session groups.
    pub fn matching(&self, topic: &TopicName, publisher: &[u8], groups: u32) -> Vec<MatchedLane> {
        // The output of a sink enters no sink that publishes, so nothing loops.
        let sinks = self
            .iter()
            .filter(|sink| sink.filter_of(topic).is_some())
            .filter(|sink| !(sink.record.republishes && LaneId::fits(publisher)));
        let lanes = sinks.map(|sink| {
            let lane = sink.lanes[GroupId::of(publisher, sink.record.lanes).0 as usize - 1].clone();
            MatchedLane {
                group: GroupId::of(&lane, groups),
                lane,
                takes_qos0: sink.record.qos0,
            }
        });
        lanes.collect()
    }

    /// Applies the command of the log entry at `index`.
    pub fn apply(&mut self, change: Change, index: u64) -> Result<Outcome, String> {
        let record = match change {
            Change::Remove(name) => {
                return Ok(self
                    .0
                    .remove(&name)
                    .map_or(Outcome::NotFound, |_| Outcome::Done));
            }
            Change::Set(record) => record,
        };
        let known = self.get(&record.name).map(|sink| sink.record.version);
        if known.unwrap_or(0) != record.version {
            return Ok(Outcome::Conflict);
        }
        if known.is_none() && self.0.len() >= SINKS_MAX {
            return Ok(Outcome::Full);
        }
        self.restore(SinkRecord {
            version: index,
            ..record
        })?;
        Ok(Outcome::Done)
    }

    pub fn restore(&mut self, record: SinkRecord) -> Result<(), String> {
        self.0
            .insert(record.name.clone(), Arc::new(Sink::new(record)?));
        Ok(())
    }
}

impl Sink {
    /// An error names the field as in the API. Apply uses these rules too, so a change of them needs a new feature level.
    pub fn new(record: SinkRecord) -> Result<Self, String> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        if !(1..=NAME_BYTES_MAX).contains(&record.name.len())
            || !record.name.bytes().all(is_plain)
            || record.name.starts_with('.')
        {
            return Err(format!(
                "`name`: use 1 to {NAME_BYTES_MAX} letters, digits, `.`, `-` or `_`, and no leading dot"
            ));
        }
        if !(1..=LANES_MAX).contains(&record.lanes) {
            return Err(format!("`lanes` is {}: use 1 to {LANES_MAX}", record.lanes));
        }
        if !(1..=TOPICS_MAX).contains(&record.topics.len()) {
            return Err(format!("`topics`: name 1 to {TOPICS_MAX} topic filters"));
        }
        if record.settings.len() > SETTINGS_BYTES_MAX {
            return Err(format!(
                "the settings of a sink may have at most {SETTINGS_BYTES_MAX} bytes"
            ));
        }
        let filters = record.topics.iter().map(|text| {
            if text.starts_with("$share/") {
                return Err(format!(
                    "`topics`: {text:?}: a sink has its own queue, so leave out `$share/NAME/`"
                ));
            }
            TopicFilter::try_from(text.as_str())
                .map_err(|error| format!("`topics`: {text:?}: {error}"))
        });
        let numbers = (0..record.lanes).map(Some).chain([None]);
        let lanes = numbers.map(|number| {
            LaneId {
                sink: &record.name,
                id: record.id,
                number,
            }
            .to_string()
            .into()
        });
        Ok(Self {
            filters: filters.collect::<Result<_, _>>()?,
            lanes: lanes.collect(),
            record,
        })
    }

    /// The first filter that matches a topic.
    pub fn filter_of(&self, topic: &TopicName) -> Option<&TopicFilter> {
        self.filters.iter().find(|filter| filter.matches(topic))
    }

    /// The ids of all lanes, including [`Sink::dead_lane`].
    pub fn lanes(&self) -> &[Bytes] {
        &self.lanes
    }

    pub fn dead_lane(&self) -> &Bytes {
        &self.lanes[self.record.lanes as usize]
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn record(name: &str, version: u64) -> SinkRecord {
        SinkRecord {
            name: name.into(),
            version,
            topics: vec!["#".into(), "a/+".into()],
            lanes: 8,
            ..SinkRecord::default()
        }
    }

    #[test]
    fn a_message_gets_one_lane_and_the_default_lanes_use_all_default_groups() {
        let mut sinks = Sinks::default();
        sinks.restore(record("s", 1)).unwrap();
        let matching =
            |topic: &str, client: u8| sinks.matching(&topic.try_into().unwrap(), &[client], 8);
        let lanes = Vec::from_iter((0..100).flat_map(|client| matching("a/b", client)));
        assert_eq!(lanes.len(), 100);
        assert_eq!(
            BTreeSet::from_iter(lanes.iter().map(|lane| lane.group)).len(),
            8
        );
        assert_eq!(matching("$SYS/presence/a", 0), []);
        assert!(sinks.own(&lanes[0].lane));
        sinks
            .restore(SinkRecord {
                id: 1,
                ..record("s", 1)
            })
            .unwrap();
        assert!(!sinks.own(&lanes[0].lane));
    }

    #[test]
    fn the_output_of_a_sink_enters_only_sinks_that_do_not_publish() {
        let mut sinks = Sinks::default();
        sinks.restore(record("plain", 1)).unwrap();
        let republishing = SinkRecord {
            republishes: true,
            ..record("again", 1)
        };
        sinks.restore(republishing).unwrap();
        let lanes = |publisher: &[u8]| sinks.matching(&"a/b".try_into().unwrap(), publisher, 8);
        assert_eq!(lanes(b"device").len(), 2);
        let of_output = lanes(&sinks.get("again").unwrap().lanes()[0]);
        assert_eq!(of_output.len(), 1);
        assert!(of_output[0].lane.starts_with(b"$sink/plain/"));
    }

    #[test]
    fn a_change_must_name_the_version_that_it_replaces() {
        let mut sinks = Sinks::default();
        let mut set = |name: &str, version, index| {
            sinks
                .apply(Change::Set(record(name, version)), index)
                .unwrap()
        };
        assert_eq!(
            [set("s", 3, 4), set("s", 0, 5), set("s", 0, 6)],
            [Outcome::Conflict, Outcome::Done, Outcome::Conflict]
        );
        assert!((1..SINKS_MAX).all(|name| set(&name.to_string(), 0, 7) == Outcome::Done));
        assert_eq!(
            [set("more", 0, 8), set("s", 5, 9)],
            [Outcome::Full, Outcome::Done]
        );
    }
}

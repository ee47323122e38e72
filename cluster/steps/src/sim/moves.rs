//! Adds a pattern over retained messages, on the real state machines. Replicas lag, commands arrive late, and leaders are replaced
//! while they still work. Publishers and readers go on, and a map of the committed messages judges them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_state::group::{GroupMachine, device_version, is_device_version};
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::machine::Machine;
use flotte_mqtt::topic::TopicFilter;
use flotte_proto::change_device_topics::Step;
use flotte_proto::meta_command::Command as Meta;
use flotte_proto::session_command::Command;
use flotte_proto::{
    Batch, ChangeDeviceTopics, ClusterSettings, DeviceRetain, EntryReply, Found, GroupEntry,
    Member, Retain, RetainReply, RetainedMessage, Up, batch_reply, retain_reply,
};
use prost::Message;

use super::world::rng::Rng;
use crate::devices::Page;
use crate::devices::leftovers::{Leftovers, MoveStep, adopt_one};

const PATTERN: &str = "d/{client}";
const DEVICES: u64 = 12;
const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(2)];
const REPLICAS: usize = 3;

/// A log with its replicas. The first one has applied all entries.
struct Group<M> {
    entries: Vec<Bytes>,
    replicas: [(M, usize); REPLICAS],
}

impl<M: Machine> Group<M> {
    fn new(machine: impl Fn() -> M) -> Self {
        Self {
            entries: Vec::new(),
            replicas: std::array::from_fn(|_| (machine(), 0)),
        }
    }

    /// Returns the reply to the last command.
    fn commit(&mut self, commands: Vec<Bytes>, time_ms: u64) -> Bytes {
        let batch = Batch {
            node_id: 1,
            incarnation: 1,
            sequence: self.entries.len() as u64 + 1,
            commands,
            ..Batch::default()
        };
        let entry = GroupEntry {
            time_ms,
            batches: vec![batch],
            feature_level: FeatureLevel::PATTERN_MOVES.number(),
            ..GroupEntry::default()
        };
        self.entries.push(entry.encode_to_vec().into());
        let reply = self.advance(0).expect("an entry is new");
        match EntryReply::decode(reply)
            .expect("a reply")
            .batches
            .remove(0)
            .result
        {
            Some(batch_reply::Result::Replies(mut all)) => all.replies.pop().expect("a command"),
            other => panic!("not applied: {other:?}"),
        }
    }

    fn advance(&mut self, replica: usize) -> Option<Bytes> {
        let (machine, applied) = &mut self.replicas[replica];
        let entry = self.entries.get(*applied)?.clone();
        *applied += 1;
        Some(
            machine
                .apply(*applied as u64, 1, entry)
                .expect("the entry is valid"),
        )
    }

    /// A replica, once it has applied `index`.
    fn at(&mut self, replica: usize, index: u64) -> &M {
        while (self.replicas[replica].1 as u64) < index {
            self.advance(replica);
        }
        &self.replicas[replica].0
    }

    fn index(&self) -> u64 {
        self.entries.len() as u64
    }
}

/// A command that is not committed yet.
#[allow(clippy::large_enum_variant)]
enum Sent {
    Meta(Meta),
    Group(GroupId, Command),
}

/// A replay of `#` at one node, up to the indexes at its start.
struct Reader {
    node: usize,
    upto: u64,
    bounds: BTreeMap<GroupId, u64>,
    moved_index: u64,
    after: Option<String>,
    /// The page of the meta group while the session groups are asked, with their bounds.
    begun: Option<(Page, Leftovers, BTreeMap<GroupId, u64>)>,
    /// The messages at the start that have not come yet.
    missing: BTreeMap<Bytes, Bytes>,
    /// The topics that have changed since the start. They come live.
    changed: BTreeSet<Bytes>,
}

struct World {
    rng: Rng,
    time_ms: u64,
    meta: Group<MetaMachine>,
    groups: BTreeMap<GroupId, Group<GroupMachine>>,
    model: BTreeMap<Bytes, Bytes>,
    publishes: Vec<Sent>,
    /// The remaining commands of a step of each leader, the next one last.
    leaders: [Vec<Sent>; 2],
    reader: Option<Reader>,
    /// Leftovers that publishers have brought, and pages that had some.
    brought: u64,
    merged: u64,
}

fn step(step: Step, proposed_index: u64, topics: Vec<Bytes>) -> Sent {
    Sent::Meta(Meta::ChangeDeviceTopics(ChangeDeviceTopics {
        step: step.into(),
        pattern: PATTERN.into(),
        proposed_index,
        topics,
    }))
}

impl World {
    fn new(seed: u64) -> Self {
        let found = Found {
            cluster_id: 1,
            members: vec![Member {
                node_id: 1,
                ..Member::default()
            }],
            settings: Some(ClusterSettings {
                session_groups: GROUPS.len() as u32,
                ..ClusterSettings::default()
            }),
            ..Found::default()
        };
        let mut meta = Group::new(MetaMachine::default);
        meta.commit(
            vec![
                Meta::Found(found).into_bytes(),
                Meta::Up(Up::default()).into_bytes(),
            ],
            1,
        );
        Self {
            rng: Rng::new(seed),
            time_ms: 1,
            meta,
            groups: GROUPS
                .map(|id| {
                    (
                        id,
                        Group::new(|| GroupMachine::watched(id, Arc::default(), None)),
                    )
                })
                .into(),
            model: BTreeMap::new(),
            publishes: Vec::new(),
            leaders: Default::default(),
            reader: None,
            brought: 0,
            merged: 0,
        }
    }

    fn take_turn(&mut self) {
        let (node, group) = (
            self.rng.index(REPLICAS),
            GROUPS[self.rng.index(GROUPS.len())],
        );
        self.time_ms += 1;
        match self.rng.below(12) {
            0 | 1 => self.publish(node),
            2 | 3 if !self.publishes.is_empty() => {
                let sent = self
                    .publishes
                    .swap_remove(self.rng.index(self.publishes.len()));
                self.commit(sent);
            }
            4 => drop(self.meta.advance(node)),
            5 => drop(self.group(group).advance(node)),
            6 => self.lead(0),
            7 if self.rng.percent(20) => self.lead(1),
            _ => self.read(),
        }
    }

    fn group(&mut self, id: GroupId) -> &mut Group<GroupMachine> {
        self.groups.get_mut(&id).expect("the group exists")
    }

    fn publish(&mut self, node: usize) {
        let rest = if self.rng.percent(15) { "/other" } else { "" };
        let payload = Some(self.time_ms.to_string()).filter(|_| self.rng.percent(65));
        let message = RetainedMessage {
            topic: format!("d/{}{rest}", self.rng.below(DEVICES)).into(),
            payload: payload.unwrap_or_default().into(),
            ..RetainedMessage::default()
        };
        self.send(node, message);
    }

    fn send(&mut self, node: usize, message: RetainedMessage) {
        let meta = self.meta.at(node, 0).read();
        let owner = meta.device_patterns().declared().group_of(&message.topic);
        let leftover = meta.leftover(&String::from_utf8_lossy(&message.topic));
        let retain = Retain {
            message: Some(message),
            ..Retain::default()
        };
        self.brought += u64::from(leftover.is_some());
        self.publishes.push(match owner {
            None => Sent::Meta(Meta::Retain(retain)),
            Some(group) => Sent::Group(
                group,
                Command::DeviceRetain(DeviceRetain {
                    retain: Some(retain),
                    time_ms: self.time_ms,
                    adopt: leftover.map(|(one, number)| adopt_one(one, number, self.time_ms)),
                    ..DeviceRetain::default()
                }),
            ),
        });
    }

    fn commit(&mut self, sent: Sent) {
        let time_ms = self.time_ms;
        let (retain, reply) = match sent {
            Sent::Meta(command) => {
                let retain = if let Meta::Retain(one) = &command {
                    Some(one.clone())
                } else {
                    None
                };
                (
                    retain,
                    self.meta.commit(vec![command.into_bytes()], time_ms),
                )
            }
            Sent::Group(group, command) => {
                let retain = if let Command::DeviceRetain(one) = &command {
                    one.retain.clone()
                } else {
                    None
                };
                (
                    retain,
                    self.group(group)
                        .commit(vec![command.into_bytes()], time_ms),
                )
            }
        };
        let Some(message) = retain.and_then(|retain| retain.message) else {
            return;
        };
        if RetainReply::decode(reply).expect("a reply").result() == retain_reply::Result::Moved {
            return self.send(0, message);
        }
        if let Some(reader) = &mut self.reader {
            reader.changed.insert(message.topic.clone());
        }
        self.model.insert(message.topic, message.payload);
        self.model.retain(|_, payload| !payload.is_empty());
    }

    /// A leader reads a replica that may lag.
    fn lead(&mut self, leader: usize) {
        if let Some(next) = self.leaders[leader].pop() {
            return self.commit(next);
        }
        let meta = self.meta.at(leader + 1, 0).read();
        let (patterns, plan) = (meta.device_patterns(), &mut self.leaders[leader]);
        if let Some((_, index)) = patterns.proposed_move() {
            plan.push(step(Step::Declare, *index, Vec::new()));
        } else if let Some((_, number)) = patterns.moving() {
            let next =
                MoveStep::read(&meta, number, None, 1 + self.rng.index(3)).expect("the move runs");
            let topics = next.topics();
            plan.push(step(
                if topics.is_empty() {
                    Step::Activate
                } else {
                    Step::Drop
                },
                number,
                topics,
            ));
            for group in next.groups() {
                let commands = next.commands(group, self.time_ms).into_iter().rev();
                plan.extend(commands.map(|one| Sent::Group(group, Command::Adopt(one))));
            }
        }
    }

    fn read(&mut self) {
        let Some(mut reader) = self.reader.take() else {
            let (node, upto) = (self.rng.index(REPLICAS), self.meta.index());
            let moved_index = self
                .meta
                .at(node, upto)
                .read()
                .device_patterns()
                .changed_index();
            self.reader = Some(Reader {
                node,
                upto,
                bounds: self
                    .bounds()
                    .into_iter()
                    .filter(|_| moved_index > 0)
                    .collect(),
                moved_index,
                after: None,
                begun: None,
                missing: self.model.clone(),
                changed: BTreeSet::new(),
            });
            return;
        };
        let Some((of_meta, leftovers, bounds)) = reader.begun.take() else {
            let fresh = self.bounds();
            let meta = self.meta.at(reader.node, 0).read();
            let mut page = Page::read(
                GroupId::META,
                meta.retained(),
                &all(),
                reader.after.as_deref(),
                3,
                0,
            );
            let leftovers = Leftovers::split_off(&mut page, &meta);
            let has_moved = meta.device_patterns().changed_index() > reader.moved_index;
            reader.begun = Some((
                page,
                leftovers,
                if has_moved {
                    fresh
                } else {
                    reader.bounds.clone()
                },
            ));
            self.reader = Some(reader);
            return;
        };
        let mut pages = vec![of_meta];
        pages.extend(
            bounds
                .into_iter()
                .map(|bound| self.page(bound, &leftovers, reader.after.as_deref())),
        );
        let page = Page::merge(pages, 3);
        for one in &page.found {
            let (version, message) = (one.retained.index(), one.retained.message());
            let bound = reader
                .bounds
                .get(&one.group)
                .filter(|_| is_device_version(version));
            if version <= bound.map_or(reader.upto, |index| device_version(*index)) {
                assert_eq!(
                    reader.missing.remove(&message.topic),
                    Some(message.payload),
                    "{:?}",
                    message.topic
                );
            }
        }
        reader.after = page.next;
        if reader.after.is_some() {
            self.reader = Some(reader);
        } else {
            reader
                .missing
                .retain(|topic, _| !reader.changed.contains(topic));
            assert_eq!(reader.missing, BTreeMap::new(), "a replay has missed these");
        }
    }

    fn bounds(&self) -> BTreeMap<GroupId, u64> {
        self.groups
            .iter()
            .map(|(id, group)| (*id, group.index()))
            .collect()
    }

    /// The question and the read may reach different replicas.
    fn page(
        &mut self,
        (id, mut index): (GroupId, u64),
        leftovers: &Leftovers,
        after: Option<&str>,
    ) -> Page {
        let ([first, second], mut taken) = ([(); 2].map(|()| self.rng.index(REPLICAS)), Vec::new());
        if let Some(asked) = leftovers.question(id) {
            self.merged += 1;
            let state = self.group(id).at(first, index).read();
            taken.extend(
                asked
                    .topics
                    .iter()
                    .map(|topic| state.has_taken(asked.number, topic)),
            );
            index = state.index();
        }
        let mut page = Page::read(
            id,
            self.group(id).at(second, index).read().retained(),
            &all(),
            after,
            2,
            0,
        );
        leftovers.add_valid(id, &taken, &mut page);
        page
    }

    fn is_done(&mut self) -> bool {
        !self
            .meta
            .at(0, 0)
            .read()
            .device_patterns()
            .active()
            .is_empty()
    }

    fn check_end(&mut self) {
        let mut stored = Vec::new();
        for group in self.groups.values_mut() {
            stored.extend(
                group
                    .at(0, 0)
                    .read()
                    .retained()
                    .tree()
                    .iter()
                    .map(|one| one.message()),
            );
        }
        let meta = self.meta.at(0, 0).read();
        for one in meta.retained().tree().iter() {
            assert!(one.topic().ends_with(b"/other"), "{one:?} has not moved");
            stored.push(one.message());
        }
        assert_eq!(
            BTreeMap::from_iter(stored.into_iter().map(|one| (one.topic, one.payload))),
            self.model
        );
    }
}

fn all() -> TopicFilter {
    TopicFilter::try_from("#").expect("it is valid")
}

#[test]
fn a_move_loses_no_message_and_undoes_no_deletion() {
    let (mut brought, mut merged) = (0, 0);
    for seed in 0..200 {
        eprintln!("seed {seed}");
        let mut world = World::new(seed);
        (0..200).for_each(|_| world.take_turn());
        world.commit(step(Step::ProposeMove, 0, Vec::new()));
        for turn in 0.. {
            assert!(turn < 100_000, "the move does not end");
            if world.is_done() {
                break;
            }
            world.take_turn();
        }
        // Late commands follow.
        (0..300).for_each(|_| world.take_turn());
        world.check_end();
        (brought, merged) = (brought + world.brought, merged + world.merged);
    }
    assert!(brought > 1_000 && merged > 1_000, "{brought} and {merged}");
}

//! Step-by-step tests of the shared subscriptions of a group.

mod backlogs;
mod credit;
mod former;

use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::{
    Enqueue, Fate, IntakeReport, MovedCopy, Overflow, QueueLimits, SettledRun, ShareStrategy,
};
use proptest::prelude::*;

use super::*;

const ALL: PageSize = PageSize::new(usize::MAX, u64::MAX);
const SHARE: &str = "$share/g/t";
const NODE: NodeRef = NodeRef {
    node: NodeId(1),
    incarnation: 1,
};

#[derive(Default)]
struct Bench {
    shares: Shares,
    counts: Counts,
    updates: Updates,
    index: u64,
    now_ms: u64,
    /// `None` for the current level.
    level: Option<FeatureLevel>,
}

/// A join by a client that takes `window` messages at a time. Clients whose id starts with `d` are durable.
fn terms(client: &str, epoch: u64, qos: u32, window: u32) -> JoinShare {
    JoinShare {
        share: SHARE.into(),
        client: Bytes::copy_from_slice(client.as_bytes()),
        epoch,
        options: qos,
        window,
        durable: client.starts_with('d'),
        limits: Some(QueueLimits {
            messages: 20,
            bytes: 1 << 20,
            overflow: Overflow::DropOld.into(),
            qos0: false,
            window: 1,
            unreceived_max: 0,
            skips_settled: false,
            device_patterns: 0,
        }),
        ..JoinShare::default()
    }
}

impl Bench {
    fn with(joins: &[JoinShare]) -> Self {
        let mut bench = Self::default();
        for join in joins {
            let _ = bench.join(join);
        }
        bench
    }

    fn change<R>(&mut self, change: impl FnOnce(&mut Shares, &mut Apply<'_>) -> R) -> R {
        self.index += 1;
        let mut apply = Apply {
            counts: &mut self.counts,
            now_ms: self.now_ms,
            level: self.level.unwrap_or(FeatureLevel::KNOWN),
            ceiling: Ceiling::default(),
            stops: &[],
            updates: Updates::default(),
        };
        let result = change(&mut self.shares, &mut apply);
        self.updates = apply.updates;
        assert_eq!(self.shares.check_invariants(), self.counts.queued());
        result
    }

    fn join(&mut self, join: &JoinShare) -> JoinShareReply {
        let index = self.index;
        self.change(|shares, apply| shares.join(join, NODE, index, apply))
    }

    fn publish(&mut self, qos: u32, payloads: &[&str]) {
        self.publish_to("t", qos, payloads);
    }

    fn publish_to(&mut self, topic: &str, qos: u32, payloads: &[&str]) {
        for payload in payloads {
            let message = Publication {
                topic: Bytes::copy_from_slice(topic.as_bytes()),
                payload: Bytes::copy_from_slice(payload.as_bytes()),
                qos,
                ..Publication::default()
            };
            let enqueued = self
                .change(|shares, apply| shares.enqueue(SHARE.as_bytes(), &message, None, apply));
            assert!(enqueued.is_some());
        }
    }

    fn settle(&mut self, client: &str, epoch: u64, first: u64, count: u32, fate: Fate) {
        let run = SettledRun {
            first,
            count,
            fate: fate.into(),
        };
        self.report(client, epoch, vec![run], None);
    }

    fn report(
        &mut self,
        client: &str,
        epoch: u64,
        runs: Vec<SettledRun>,
        intake: Option<IntakeReport>,
    ) -> bool {
        let (share, client) = (SHARE.into(), client.to_owned().into());
        let settled = SettledSession {
            share,
            client,
            epoch,
            runs,
            intake,
            ..SettledSession::default()
        };
        self.change(|shares, apply| shares.settle(&settled, apply))
    }

    fn leave(&mut self, client: &str, epoch: u64, sent_end: Option<u64>) -> bool {
        let leave = LeaveShare {
            share: SHARE.into(),
            client: Bytes::copy_from_slice(client.as_bytes()),
            epoch,
            sent_end,
            ..LeaveShare::default()
        };
        self.change(|shares, apply| shares.leave(&leave, apply))
            .is_some()
    }

    /// The payloads that are assigned to a member and not yet settled.
    fn held(&self, client: &str, epoch: u64) -> Vec<String> {
        let page = self
            .shares
            .page(SHARE.as_bytes(), client.as_bytes(), epoch, 0, ALL);
        let payloads = page.into_iter().map(|copy| match copy.message {
            Some(message) => message.publication().unwrap().payload.to_vec(),
            None => b"moved".to_vec(),
        });
        payloads
            .map(|payload| String::from_utf8(payload).unwrap())
            .collect()
    }

    /// Asserts that a snapshot restores the same state.
    fn check_snapshot(&self) {
        let mut restored = Shares::default();
        for (record, queue) in self.shares.frozen() {
            let name = restored.restore(record.clone()).unwrap();
            for copy in queue.copies().iter() {
                restored
                    .queue_mut(&name)
                    .unwrap()
                    .append(copy.clone(), &mut Counts::default());
            }
        }
        if let Some(moves) = self.shares.moves_record() {
            restored.restore_moves(moves).unwrap();
        }
        assert_eq!(restored.check_invariants(), self.counts.queued());
        let records = |shares: &Shares| {
            shares
                .frozen()
                .map(|(record, _)| record)
                .collect::<Vec<_>>()
        };
        assert_eq!(records(&restored), records(&self.shares));
        assert_eq!(restored.moves_record(), self.shares.moves_record());
    }

    fn moving(&self) -> Vec<(u64, Enqueue)> {
        self.shares.moving(GroupId(3), 0, 0).collect()
    }

    fn moved(&mut self, key: u64, taken: bool) {
        self.change(|shares, apply| {
            shares.moved(
                &[MovedCopy {
                    key,
                    taken,
                    goes_back: false,
                }],
                apply,
            )
        });
    }
}

#[test]
fn only_a_durable_member_creates_a_queue() {
    let mut bench = Bench::default();
    assert!(bench.join(&terms("live", 1, 2, 9)).absent);
    assert!(
        bench.join(&terms("d", 1, 0, 9)).absent,
        "QoS 0 is not queued"
    );
    let reply = bench.join(&terms("d", 1, 1, 9));
    assert!(reply.wants.is_some() && !reply.elsewhere);
    assert!(bench.join(&terms("live", 1, 0, 9)).wants.is_some());
    assert!(
        bench.join(&terms("d", 0, 1, 9)).elsewhere,
        "it has a newer connection"
    );
}

#[test]
fn members_with_capacity_take_turns() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 2), terms("b", 2, 1, 9)]);
    bench.publish(1, &["1", "2", "3", "4", "5", "6"]);
    assert_eq!(bench.held("d", 1), ["1", "3"]);
    assert_eq!(bench.held("b", 2), ["2", "4", "5", "6"]);
    bench.publish(1, &["7"]);
    assert_eq!(bench.updates.members.len(), 1);
    bench.settle("d", 1, 0, 1, Fate::Handed);
    bench.settle("d", 0, 1, 1, Fate::Handed);
    assert_eq!(bench.held("d", 1), ["3"]);
    bench.publish(1, &["8"]);
    assert_eq!(bench.held("d", 1), ["3", "8"]);
}

#[test]
fn messages_are_queued_while_all_members_are_offline() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 2)]);
    assert!(!bench.leave("d", 1, Some(0)));
    bench.publish(1, &["1", "2", "3"]);
    assert!(bench.held("d", 1).is_empty(), "the member is offline");
    bench.join(&terms("other", 1, 1, 2));
    assert_eq!(bench.held("other", 1), ["1", "2"]);
    bench.join(&terms("d", 2, 1, 2));
    assert_eq!(bench.held("d", 2), ["3"]);
}

#[test]
fn unfinished_messages_of_a_leaving_member_are_reassigned_first() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 3), terms("b", 1, 1, 1)]);
    bench.publish(1, &["1", "2", "3", "4", "5"]);
    assert_eq!(bench.held("d", 1), ["1", "3", "4"]);
    bench.settle("d", 1, 1, 1, Fate::Handed);
    bench.leave("d", 1, None);
    bench.settle("b", 1, 0, 1, Fate::Handed);
    assert_eq!(bench.held("b", 1), ["1"]);
    bench.join(&terms("d", 2, 1, 9));
    assert_eq!(bench.held("d", 2), ["4", "5"]);
}

#[test]
fn qos_2_that_may_have_been_sent_goes_to_nobody_else() {
    let mut bench = Bench::with(&[terms("live", 1, 2, 9)]);
    bench.join(&terms("d", 1, 1, 9));
    bench.leave("d", 1, None);
    bench.join(&terms("live", 1, 2, 9));
    bench.publish(2, &["1", "2", "3"]);
    bench.leave("live", 1, Some(2));
    bench.join(&terms("d", 2, 1, 9));
    assert_eq!(bench.held("d", 2), ["3"]);
    bench.leave("d", 2, None);
    bench.join(&terms("live", 2, 2, 9));
    bench.leave("live", 2, None);
    assert_eq!(bench.counts.queued(), 0);
}

#[test]
fn a_member_that_unsubscribes_completes_what_it_was_sent() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 9)]);
    bench.publish(1, &["1", "2"]);
    bench.join(&terms("b", 1, 1, 9));
    let leave = LeaveShare {
        share: SHARE.into(),
        client: "d".into(),
        epoch: 1,
        ended: true,
        sent_end: Some(1),
        completes: true,
        former: Bytes::new(),
        keeps_queue: false,
        unused: false,
    };
    assert!(
        bench
            .change(|shares, apply| shares.leave(&leave, apply))
            .is_none()
    );
    assert_eq!(bench.held("b", 1), ["2"]);
    assert!(bench.leave("b", 1, None), "nobody is left");
    assert_eq!((bench.shares.all.len(), bench.counts.queued()), (0, 0));
}

#[test]
fn a_qos_2_message_goes_into_the_session_of_its_member_or_to_another_one() {
    let mut bench = Bench::with(&[terms("d", 7, 2, 1)]);
    bench.publish(2, &["1", "2"]);
    let moving = bench.moving();
    assert_eq!(moving.len(), 1);
    let (key, command) = &moving[0];
    let to = command.to.as_ref().unwrap();
    assert!(to.connected && to.epoch == 7 && command.key.unwrap().key == *key);
    assert!(bench.held("d", 7).is_empty());
    bench.moved(*key, true);
    assert_eq!(
        bench.held("d", 7),
        ["moved"],
        "a moved message counts against the window"
    );
    assert!(bench.moving().is_empty());
    bench.settle("d", 7, 0, 1, Fate::Handed);
    let (key, _) = bench.moving().remove(0);
    bench.join(&terms("live", 1, 1, 9));
    bench.moved(key, false);
    assert_eq!(
        bench.held("live", 1),
        ["2"],
        "the other member's connection has ended"
    );
    bench.moved(key, true);
    assert_eq!(
        bench.held("live", 1),
        ["2"],
        "the outcome of the move is known"
    );
}

#[test]
fn a_repeated_message_is_queued_once() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 9)]);
    let key = OutboxKey {
        group: 1,
        key: 5,
        floor: 1,
    };
    let message = Publication {
        topic: "t".into(),
        qos: 1,
        ..Publication::default()
    };
    for _ in 0..2 {
        bench.change(|shares, apply| shares.enqueue(SHARE.as_bytes(), &message, Some(&key), apply));
    }
    assert_eq!(bench.held("d", 1).len(), 1);
}

#[test]
fn the_strategy_selects_the_receiver() {
    let who = |strategy: ShareStrategy| {
        let join = |client, window| JoinShare {
            strategy: strategy.into(),
            ..terms(client, 1, 1, window)
        };
        let mut bench = Bench::with(&[join("d1", 3), join("d2", 9)]);
        bench.publish(1, &["1", "2", "3", "4"]);
        bench.settle("d2", 1, 0, 9, Fate::Handed);
        bench.publish(1, &["5", "6"]);
        (bench.held("d1", 1).join(""), bench.held("d2", 1).join(""))
    };
    let held = |one: &str, two: &str| (one.to_owned(), two.to_owned());
    assert_eq!(who(ShareStrategy::InTurn), held("135", "6"));
    assert_eq!(who(ShareStrategy::LeastInflight), held("13", "56"));
    assert_eq!(who(ShareStrategy::Sticky), held("123", "56"));
    let by_topic = [held("123", "56"), held("", "56")];
    assert!(
        by_topic.contains(&who(ShareStrategy::ByTopic)),
        "all messages have the same topic"
    );
}

#[derive(Debug, Clone)]
enum Step {
    Join(usize, u32, u32),
    Leave(usize, Option<u64>, bool),
    Publish(u32),
    Settle(usize, u64, u32, Fate),
    Moved(bool),
    Intake(usize, u64, u32, Option<u32>),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let member = 0..4usize;
    let fates = vec![
        Fate::Handed,
        Fate::Returned,
        Fate::Refused,
        Fate::TooLarge,
        Fate::Accepted,
    ];
    let step = prop_oneof![
        2 => (member.clone(), 0..3u32, 1..4u32).prop_map(|(who, qos, window)| Step::Join(who, qos, window)),
        1 => (member.clone(), proptest::option::of(0..9u64), any::<bool>())
            .prop_map(|(who, end, ended)| Step::Leave(who, end, ended)),
        2 => (member.clone(), 0..9u64, 0..3u32, any::<Option<u32>>())
            .prop_map(|(who, end, credit, back)| Step::Intake(who, end, credit, back)),
        4 => (0..3u32).prop_map(Step::Publish),
        4 => (member, 0..3u64, 1..3u32, proptest::sample::select(fates))
            .prop_map(|(who, first, count, fate)| Step::Settle(who, first, count, fate)),
        2 => any::<bool>().prop_map(Step::Moved),
    ];
    proptest::collection::vec(step, 1..120)
}

proptest! {
    /// Each message is always in exactly one place, and none waits while a member has capacity. A snapshot restores the same state.
    #[test]
    fn each_message_has_one_holder(steps in steps(), waits in 0..3usize, counts_open in any::<bool>()) {
        let strategy = [ShareStrategy::InTurn, ShareStrategy::WaitByTopic, ShareStrategy::WaitSticky][waits];
        let names = ["d1", "d2", "l1", "l2"];
        let mut epochs = [1u64; 4];
        let mut bench = Bench::with(&[terms("d1", 1, 1, 2)]);
        for step in steps {
            match step {
                Step::Join(who, qos, window) => {
                    epochs[who] += u64::from(window == 1);
                    bench.join(&JoinShare { restricted: who == 1, remembers: who < 2, resumes: who < 2,
                        counts_open, strategy: strategy.into(), ..terms(names[who], epochs[who], qos, window) });
                }
                Step::Leave(who, sent_end, ended) => {
                    let leave = LeaveShare {
                        ended,
                        sent_end,
                        ..absent_of(names[who], epochs[who]).ends()
                    };
                    bench.change(|shares, apply| drop(shares.leave(&leave, apply)));
                }
                Step::Publish(qos) => {
                    let message = Publication { topic: (bench.index % 5).to_string().into(), qos, ..Publication::default() };
                    bench.change(|shares, apply| {
                        drop(shares.enqueue(SHARE.as_bytes(), &message, None, apply));
                    });
                }
                Step::Settle(who, first, count, fate) => {
                    let share = bench.shares.all.get(SHARE);
                    let members = share.into_iter().flat_map(|share| &share.members);
                    let mut members = members.filter(|one| *one.client == *names[who].as_bytes());
                    let first = first + members.next().map_or(0, |member| member.first());
                    bench.settle(names[who], epochs[who], first, count, fate);
                }
                Step::Intake(who, taken_end, credit, gives_back) => {
                    bench.report(names[who], epochs[who], vec![], Some(IntakeReport { taken_end, credit, gives_back }));
                }
                Step::Moved(taken) => {
                    if let Some((key, _)) = bench.moving().into_iter().next() {
                        bench.moved(key, taken);
                    }
                }
            }
        }
        bench.check_snapshot();
    }
}

fn absent_of(client: &str, epoch: u64) -> Absent {
    Absent {
        share: SHARE.into(),
        client: Bytes::copy_from_slice(client.as_bytes()),
        epoch,
    }
}

#[test]
fn a_member_that_returns_a_message_gets_none_until_it_rejoins() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 9)]);
    bench.publish(1, &["1", "2", "3"]);
    let _ = bench.join(&terms("b", 1, 1, 9));
    bench.settle("d", 1, 0, 3, Fate::Returned);
    assert_eq!(bench.held("b", 1), ["1", "2", "3"]);
    bench.leave("b", 1, None);
    assert!(bench.held("d", 1).is_empty());
    let _ = bench.join(&terms("d", 2, 1, 9));
    assert_eq!(bench.held("d", 2), ["1", "2", "3"]);
}

#[test]
fn a_refused_message_waits_until_its_last_possible_reader_is_gone() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 9), terms("b", 2, 1, 0)]);
    bench.publish(1, &["1"]);
    bench.settle("d", 1, 0, 1, Fate::Refused);
    assert_eq!((bench.held("d", 1).len(), bench.counts.queued()), (0, 1));
    // A member that joins again is asked again.
    let _ = bench.join(&terms("d", 1, 1, 9));
    assert_eq!(bench.held("d", 1), ["1"]);
    bench.settle("d", 1, 1, 1, Fate::Refused);
    bench.leave("b", 2, None);
    assert_eq!(bench.counts.queued(), 0);
}

#[test]
fn refused_messages_make_room_in_a_full_queue() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 20), terms("d2", 1, 1, 20)]);
    bench.leave("d2", 1, None);
    bench.publish(1, &["secret"; 20]);
    bench.settle("d", 1, 0, 20, Fate::Refused);
    bench.publish(1, &["open"]);
    assert_eq!(bench.held("d", 1), ["open"]);
    let _ = bench.join(&terms("d2", 2, 1, 20));
    assert_eq!(bench.held("d2", 2), ["secret"; 19]);
}

#[test]
fn a_moving_message_outlives_its_last_possible_reader() {
    for is_taken in [true, false] {
        let mut bench = Bench::with(&[terms("d1", 1, 1, 9), terms("d2", 1, 2, 9)]);
        bench.publish(2, &["1"]);
        bench.settle("d1", 1, 0, 1, Fate::Refused);
        let leave = LeaveShare {
            ended: true,
            ..absent_of("d2", 1).ends()
        };
        bench.change(|shares, apply| drop(shares.leave(&leave, apply)));
        let (key, _) = bench.moving().remove(0);
        bench.moved(key, is_taken);
        assert_eq!(bench.counts.queued(), 0);
    }
}

#[test]
fn no_message_overtakes_an_offer_when_the_rights_of_a_member_widen() {
    let restricted = JoinShare {
        restricted: true,
        ..terms("d", 1, 2, 9)
    };
    let mut bench = Bench::with(&[restricted]);
    bench.publish(2, &["1"]);
    let _ = bench.join(&terms("d", 1, 2, 9));
    bench.publish(2, &["2"]);
    bench.settle("d", 1, 0, 2, Fate::Accepted);
    let moves = bench.moving().into_iter();
    let payloads = moves.map(|(_, command)| command.message.unwrap().payload);
    assert!(payloads.eq(["1", "2"]));
}

#[test]
fn a_returning_member_gets_what_still_waits_under_the_same_numbers() {
    let back = |epoch, resumes| JoinShare {
        remembers: true,
        resumes,
        ..terms("d", epoch, 1, 9)
    };
    let numbers = |bench: &Bench, epoch| -> Vec<(u64, bool)> {
        let page = bench.shares.page(SHARE.as_bytes(), b"d", epoch, 0, ALL);
        page.iter()
            .map(|one| (one.sequence, one.is_repeated))
            .collect()
    };
    let mut bench = Bench::with(&[back(1, false)]);
    bench.publish(1, &["0", "1", "2", "3", "4"]);
    bench.settle("d", 1, 2, 1, Fate::Handed);
    bench.settle("d", 1, 0, 2, Fate::Returned);
    bench.leave("d", 1, Some(4));
    bench.join(&terms("other", 1, 1, 1));
    bench.join(&back(2, true));
    assert_eq!(bench.held("other", 1), ["0"]);
    assert_eq!(bench.held("d", 2), ["1", "3", "4"]);
    assert_eq!(numbers(&bench, 2), [(1, true), (3, true), (5, false)]);
    // This connection reads nothing.
    bench.leave("d", 2, Some(0));
    bench.join(&back(3, true));
    assert_eq!(numbers(&bench, 3), [(1, true), (3, true), (6, false)]);
    // A new session has nothing open.
    bench.join(&back(4, false));
    assert_eq!(numbers(&bench, 4), [(7, false), (8, false), (9, false)]);
}

#[test]
fn a_topic_waits_for_its_member_while_other_topics_pass() {
    let join = |client| JoinShare {
        strategy: ShareStrategy::WaitByTopic.into(),
        ..terms(client, 1, 1, 1)
    };
    let new = || Bench::with(&[join("d1"), join("d2")]);
    let topic_of = |client| {
        let mut topics = (0..64).map(|topic: u32| topic.to_string());
        let found = topics.find(|topic| {
            let mut bench = new();
            bench.publish_to(topic, 1, &["x"]);
            !bench.held(client, 1).is_empty()
        });
        found.unwrap()
    };
    let mut bench = new();
    bench.publish_to(&topic_of("d1"), 1, &["1", "2", "3"]);
    assert!(bench.held("d2", 1).is_empty());
    bench.publish_to(&topic_of("d2"), 1, &["other"]);
    assert_eq!(bench.held("d2", 1), ["other"]);
    bench.settle("d2", 1, 0, 1, Fate::Handed);
    bench.settle("d1", 1, 0, 1, Fate::Handed);
    assert_eq!(bench.held("d1", 1), ["2"]);
    bench.leave("d1", 1, None);
    assert_eq!(
        bench.held("d2", 1),
        ["2"],
        "no topic waits for an offline member"
    );
}

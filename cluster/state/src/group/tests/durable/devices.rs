//! Tests of the device topics of a group. The rig checks a snapshot after each entry.

use flotte_mqtt::topic::TopicName;
use flotte_proto::retain_reply::Result::{Overtaken, Quota, Stored, Unmatched};
use flotte_proto::{
    Adopt, DeviceRetain, DeviceSubscribe, DropExpired, Origin, OutboxKey, Replay, Retain,
    RetainReply, RetainedMessage, RetainedRecord, RetainedUsage, retain_reply,
};

use super::*;

fn retained(topic: &'static str, payload: &'static str, publisher: &'static str) -> Retain {
    Retain {
        message: Some(RetainedMessage {
            topic: topic.into(),
            payload: payload.into(),
            publisher: publisher.into(),
            ..RetainedMessage::default()
        }),
        ..Retain::default()
    }
}

impl Rig {
    fn retain_as(&mut self, retain: Retain, rest: DeviceRetain) -> retain_reply::Result {
        let retain = Some(retain);
        let (reply, _) = self.run(A, Command::DeviceRetain(DeviceRetain { retain, ..rest }));
        RetainReply::decode(reply).unwrap().result()
    }

    fn retain_at(&mut self, time_ms: u64, retain: Retain) -> retain_reply::Result {
        self.retain_as(
            retain,
            DeviceRetain {
                time_ms,
                ..DeviceRetain::default()
            },
        )
    }

    fn retained_payload(&self) -> Option<&[u8]> {
        let topic = TopicName::try_from("a/b").unwrap();
        self.state
            .retained()
            .tree()
            .get(&topic)
            .map(|one| one.payload())
    }
}

#[test]
fn a_retained_will_is_stored_once_and_enqueued_under_the_same_key() {
    let mut rig = Rig::default();
    assert_eq!(rig.retain_at(0, retained("a/b", "first", "p")), Unmatched);
    let epoch = rig.open(A, durable("b")).epoch;
    rig.run(A, subscribe("b", epoch));
    let key = Some(OutboxKey {
        group: 2,
        key: 1,
        floor: 0,
    });
    let will = Retain {
        outbox_key: key,
        ..retained("a/b", "will", "p")
    };
    assert_eq!(rig.retain_at(0, will.clone()), Stored);
    rig.enqueue(Enqueue {
        key,
        ..message("will")
    });
    assert_eq!(rig.depth("b"), Some(1));
    rig.retain_at(0, retained("a/b", "newer", "p"));
    assert_eq!(rig.retain_at(0, will), Stored);
    assert_eq!(rig.retained_payload(), Some(&b"newer"[..]));
}

#[test]
fn a_held_will_yields_only_to_a_later_message_of_another_client() {
    let will = |client| Retain {
        ended_index: 1,
        ended_ms: 100,
        ..retained("a/b", "offline", client)
    };
    for (time_ms, other, outcome) in [
        (101, retained("a/b", "online", "new"), Overtaken),
        (100, retained("a/b", "online", "new"), Unmatched),
        (101, retained("a/b", "online", "old"), Unmatched),
        (101, will("third"), Unmatched),
    ] {
        let mut rig = Rig::default();
        rig.retain_at(time_ms, other);
        assert_eq!(rig.retain_at(200, will("old")), outcome, "{time_ms}");
        assert_eq!(
            rig.retained_payload() == Some(&b"online"[..]),
            outcome == Overtaken
        );
    }
}

/// The leftover of `a/b`, from meta index 50. It is sent at the meta time 100.
fn leftover(payload: &'static str, number: u64, expires_at_ms: u64) -> Adopt {
    let message = retained("a/b", payload, "other").message;
    Adopt {
        number,
        leftovers: vec![RetainedRecord {
            message: message.map(|one| RetainedMessage {
                expires_at_ms,
                ..one
            }),
            index: 50,
            time_ms: 10,
            payload_bytes: 0,
        }],
        time_ms: 100,
        ..Adopt::default()
    }
}

/// The publisher's node had no leftover to bring.
#[test]
fn a_late_leftover_that_has_expired_undoes_no_change() {
    for payload in ["", "new"] {
        let mut rig = Rig::default();
        rig.retain_at(8_000, retained("a/b", payload, "p"));
        rig.run(A, Command::Adopt(leftover("old", 7, 8_000)));
        assert_eq!(
            rig.retained_payload().unwrap_or_default(),
            payload.as_bytes()
        );
    }
}

#[test]
fn a_leftover_is_taken_once_in_each_move() {
    for in_order in [false, true] {
        let mut rig = Rig::default();
        let adopt = |number| {
            Command::Adopt(Adopt {
                in_order,
                ..leftover("old", number, 900_100)
            })
        };
        rig.run(A, adopt(7));
        let stored = rig.state.retained().tree().iter().next().unwrap();
        assert_eq!(
            (stored.index(), stored.left_ms(rig.state.time_ms())),
            (50, Some(900_000))
        );
        rig.retain_at(75, retained("a/b", "", "p"));
        for number in [7, 6] {
            rig.run(A, adopt(number));
            assert_eq!(rig.retained_payload(), None);
        }
        // A recovery has forgotten the pattern, and it is added again.
        rig.retain_at(75, retained("a/b", "hidden", "p"));
        rig.run(A, adopt(8));
        assert_eq!(rig.retained_payload(), Some(&b"old"[..]));
    }
}

#[test]
fn a_will_from_before_the_first_pattern_yields_only_to_a_later_leftover() {
    for (ended_index, outcome) in [(49, Overtaken), (50, Unmatched)] {
        let will = Retain {
            ended_index,
            ..retained("a/b", "offline", "p")
        };
        let rest = DeviceRetain {
            adopt: Some(leftover("online", 7, 0)),
            ..DeviceRetain::default()
        };
        assert_eq!(Rig::default().retain_as(will, rest), outcome);
    }
}

#[test]
fn the_repeat_of_an_ordered_will_does_not_yield() {
    let mut rig = Rig::default();
    let mut online = retained("a/b", "online", "p");
    online.message.as_mut().unwrap().qos = 1;
    rig.retain_at(1, online);
    let will = Retain {
        outbox_key: Some(OutboxKey {
            group: 2,
            key: 1,
            floor: 1,
        }),
        ended_index: 1,
        ended_ms: 2,
        ..retained("a/b", "offline", "p")
    };
    assert_eq!(
        rig.retain_at(3, will.clone()),
        retain_reply::Result::OrderedUnmatched
    );
    rig.retain_at(4, retained("a/b", "newer", "other"));
    assert_eq!(rig.retain_at(5, will), retain_reply::Result::Ordered);
}

#[test]
fn a_message_of_a_previous_connection_is_not_retained() {
    let mut rig = Rig::default();
    let of = |epoch, payload| Retain {
        origin: Some(Origin {
            epoch,
            overtakes: epoch == 2,
            ..Origin::default()
        }),
        ..retained("a/b", payload, "p")
    };
    rig.retain_at(0, of(2, "new"));
    assert_eq!(rig.retain_at(0, of(1, "old")), Overtaken);
    assert_eq!(rig.retained_payload(), Some(&b"new"[..]));
}

#[test]
fn each_limit_counts_the_other_groups_and_refuses_only_growth() {
    let mut rig = Rig::default();
    let mut say = |topic, payload, evict, memory_max| {
        let retain = Retain {
            messages_max: 5,
            bytes_max: 100,
            evict,
            ..retained(topic, payload, "p")
        };
        let others = Some(RetainedUsage {
            messages: 4,
            bytes: 90,
            ..RetainedUsage::default()
        });
        let result = rig.retain_as(
            retain,
            DeviceRetain {
                others,
                memory_max,
                ..DeviceRetain::default()
            },
        );
        (result, rig.state.retained().len())
    };
    assert_eq!(say("a/b", "1", false, Some(10)), (Quota, 0));
    assert_eq!(say("a/b", "1", false, None), (Unmatched, 1));
    assert_eq!(say("a/c", "1", false, None), (Quota, 1));
    assert_eq!(say("a/b", "1234567", false, None), (Unmatched, 1));
    assert_eq!(say("a/b", "7654321", false, Some(10)), (Unmatched, 1));
    let large = &*"x".repeat(300).leak();
    assert_eq!(say("a/b", large, false, None), (Quota, 1));
    assert_eq!(say("a/b", large, true, None), (Quota, 0));
}

#[test]
fn any_entry_removes_what_has_expired() {
    let mut rig = Rig::default();
    rig.retain_at(
        0,
        Retain {
            expiry_ms: Some(50),
            ..retained("a/b", "x", "p")
        },
    );
    for (now_ms, left) in [(49, 1), (50, 0)] {
        rig.now_ms = now_ms;
        rig.run(A, Command::DropExpired(DropExpired::default()));
        assert_eq!(rig.state.retained().len(), left);
    }
}

#[test]
fn only_the_owner_gets_qos_0_and_only_for_the_patterns_of_its_open() {
    let mut rig = Rig::default();
    for client in ["b", "other"] {
        let queue = Some(QueueLimits {
            device_patterns: 1,
            messages: 4,
            ..LIMITS
        });
        let epoch = rig
            .open(
                A,
                Open {
                    queue,
                    ..durable(client)
                },
            )
            .epoch;
        rig.run(A, subscribe(client, epoch));
    }
    let mut pass = |pattern| {
        let owner = Some(flotte_proto::DeviceOwner { pattern, level: 1 });
        let mut passing = Enqueue {
            owner,
            ..message("qos 0")
        };
        passing.message.as_mut().unwrap().qos = 0;
        rig.enqueue(passing);
        [rig.depth("b"), rig.depth("other")].map(Option::unwrap)
    };
    assert_eq!(pass(1), [0, 0]);
    // Half of the queue stays free for QoS 1 and 2.
    assert_eq!([pass(0), pass(0), pass(0)], [[1, 0], [2, 0], [2, 0]]);
}

#[test]
fn an_own_filter_without_retained_messages_gets_no_replay() {
    let mut rig = Rig::default();
    let epoch = rig.open(A, durable("b")).epoch;
    rig.retain_at(0, retained("a/b/state", "x", "p"));
    let set = ["a/b/cmd/#", "a/b/state", "z/#"].map(|filter| Subscription {
        filter: filter.into(),
        options: 1,
        replay: Some(Replay::default()),
        ..Subscription::default()
    });
    let subscribe = Some(Subscribe {
        client: "b".into(),
        epoch,
        set: set.into(),
        removed: Vec::new(),
    });
    let (reply, _) = rig.run(
        A,
        Command::DeviceSubscribe(DeviceSubscribe {
            subscribe,
            own: vec![0, 1],
        }),
    );
    assert_eq!(SubscribeReply::decode(reply).unwrap().unretained, [0]);
    let stored = rig
        .state
        .sessions()
        .subscriptions(rig.state.session_of(b"b", epoch).unwrap());
    assert_eq!(
        Vec::from_iter(stored.iter().map(|one| one.replay.is_some())),
        [false, true, true]
    );
}

#[test]
fn a_full_store_takes_the_next_state_of_a_topic() {
    let mut rig = Rig::default();
    rig.retain_at(0, retained("a/b", "online", "p"));
    let mut retain = |topic| {
        let will = Retain {
            bytes_max: 9,
            evict: true,
            ..retained(topic, "offline", "p")
        };
        let rest = DeviceRetain {
            memory_max: Some(0),
            ..DeviceRetain::default()
        };
        rig.retain_as(will, rest)
    };
    assert_eq!(["a/b", "a/c"].map(&mut retain), [Unmatched, Quota]);
    assert_eq!(rig.retained_payload(), Some(&b"offline"[..]));
}

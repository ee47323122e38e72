//! Step-by-step tests of durable sessions.

use bytes::Bytes;
use flotte_cluster_process::fatal::FatalSignal;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::{Fate, Overflow, Publication, Wants};
use proptest::prelude::*;

use super::*;

const ALL: PageSize = PageSize::new(usize::MAX, u64::MAX);

fn limits(messages: u32) -> QueueLimits {
    QueueLimits {
        messages,
        bytes: 1 << 20,
        overflow: Overflow::DropOld.into(),
        qos0: false,
        window: (messages / 2).max(1),
        unreceived_max: 0,
        skips_settled: false,
        device_patterns: 0,
    }
}

fn message(topic: &str, payload: &str) -> Publication {
    Publication {
        topic: Bytes::copy_from_slice(topic.as_bytes()),
        payload: Bytes::copy_from_slice(payload.as_bytes()),
        qos: 2,
        ..Publication::default()
    }
}

fn subscribe(
    sessions: &mut Sessions,
    number: SessionNo,
    text: &str,
    options: u32,
    id: u32,
) -> Option<Wanted> {
    let subscription = Subscription {
        replay: None,
        filter: Bytes::copy_from_slice(text.as_bytes()),
        options,
        id,
        ..Subscription::default()
    };
    let filter = parse(subscription.filter.clone()).unwrap();
    let wanted = sessions.subscribe(number, &filter, &subscription, 1);
    sessions.check_invariants();
    wanted
}

fn publish(sessions: &mut Sessions, message: &Publication) -> Enqueued {
    let enqueued = sessions.enqueue(
        message,
        To::Subscribers {
            publisher: b"p",
            owner: None,
        },
        0,
    );
    sessions.check_invariants();
    enqueued
}

fn payloads(sessions: &Sessions, number: SessionNo, from: u64) -> Vec<String> {
    let page = sessions.page(number, from, ALL).into_iter();
    page.map(|copy| {
        let message = copy.message.expect("queued");
        String::from_utf8(message.publication().unwrap().payload.to_vec()).unwrap()
    })
    .collect()
}

fn settle(sessions: &mut Sessions, number: SessionNo, first: u64, count: u32, fate: Fate) {
    let run = SettledRun {
        first,
        count,
        fate: fate.into(),
    };
    let before = *sessions.counts();
    let from = |epoch| Reporter {
        epoch,
        is_current: true,
    };
    let _ = sessions.settle(number, from(0), &[run]);
    assert_eq!(*sessions.counts(), before, "the ack is for an old session");
    let _ = sessions.settle(number, from(1), &[run]);
    sessions.check_invariants();
}

#[test]
fn a_message_is_queued_once_per_session_with_all_matching_subscriptions() {
    let mut sessions = Sessions::default();
    let one = sessions.begin(b"one", 1, limits(10));
    let two = sessions.begin(b"two", 1, limits(10));
    subscribe(&mut sessions, one, "a/+", 1, 7);
    subscribe(&mut sessions, one, "a/#", 0, 8);
    subscribe(&mut sessions, two, "#", 2, 0);
    subscribe(&mut sessions, two, "$share/g/a/b", 2, 0);
    let enqueued = publish(&mut sessions, &message("a/b", "x"));
    assert_eq!(enqueued.updates.len(), 2);
    let copies = [one, two].map(|number| sessions.page(number, 0, ALL).remove(0));
    assert_eq!((copies[0].qos, copies[1].qos), (1, 2));
    assert_eq!(copies[0].subscription_ids.as_slice(), [8, 7]);
    assert!(!publish(&mut sessions, &message("b", "x")).is_refused);
    assert_eq!(sessions.holds(one).unwrap().messages, 1);
    assert!(!publish(&mut sessions, &message("$SYS/x", "x")).is_matched);
}

#[test]
fn no_local_skips_the_publisher() {
    let mut sessions = Sessions::default();
    let own = sessions.begin(b"p", 1, limits(10));
    subscribe(&mut sessions, own, "a", 1 | 4, 0);
    assert!(!publish(&mut sessions, &message("a", "x")).is_matched);
    subscribe(&mut sessions, own, "a", 1, 0);
    assert!(publish(&mut sessions, &message("a", "x")).is_matched);
}

#[test]
fn routes_are_wanted_from_the_first_reliable_subscriber_to_the_last() {
    let mut sessions = Sessions::default();
    let (one, two) = (
        sessions.begin(b"1", 1, limits(9)),
        sessions.begin(b"2", 1, limits(9)),
    );
    let wanted = |wanted: Option<Wanted>| wanted.map(|wanted| (wanted.wants, wanted.version));
    assert_eq!(
        wanted(subscribe(&mut sessions, one, "a", 0, 0)),
        Some((Wants::Nothing, 0))
    );
    assert_eq!(
        wanted(subscribe(&mut sessions, one, "a", 1, 0)),
        Some((Wants::Reliable, 1))
    );
    let filter = SubscriptionFilter::parse("a".try_into().unwrap()).unwrap();
    let subscription = Subscription {
        filter: Bytes::from_static(b"a"),
        options: 2,
        ..Subscription::default()
    };
    let later = sessions.subscribe(two, &filter, &subscription, 9);
    assert_eq!(
        wanted(later),
        Some((Wants::Reliable, 1)),
        "the route was already wanted"
    );
    assert_eq!(sessions.unsubscribe(one, "a", 10), None);
    assert_eq!(sessions.end(two, 11), [Unwanted::new("a", 11)]);
    assert_eq!(
        wanted(subscribe(&mut sessions, one, "$share/g/a", 1, 0)),
        None
    );
}

#[test]
fn a_full_queue_drops_only_unsent_messages() {
    let mut sessions = Sessions::default();
    let number = sessions.begin(b"c", 1, limits(4));
    subscribe(&mut sessions, number, "a", 1, 0);
    for payload in ["0", "1", "2", "3", "4", "5"] {
        publish(&mut sessions, &message("a", payload));
    }
    assert_eq!(
        payloads(&sessions, number, 0),
        ["0", "1"],
        "no further than its reach"
    );
    sessions.disconnect(number, Some(1));
    for payload in ["6", "7", "8", "9"] {
        publish(&mut sessions, &message("a", payload));
    }
    sessions.connect(number, limits(4), 1);
    settle(&mut sessions, number, 0, 1, Fate::Delivered);
    assert_eq!(payloads(&sessions, number, 0), ["7", "8"]);
    let dropped: u64 = sessions.counts().dropped().map(|(_, copies)| copies).sum();
    assert_eq!((dropped, sessions.counts().delivered), (6, 1));
}

#[test]
fn drop_new_and_refuse_keep_old_messages_and_refuse_notifies_the_publisher() {
    let mut sessions = Sessions::default();
    for (overflow, is_refused) in [(Overflow::DropNew, false), (Overflow::Refuse, true)] {
        let number = sessions.begin(
            b"c",
            1,
            QueueLimits {
                overflow: overflow.into(),
                ..limits(2)
            },
        );
        subscribe(&mut sessions, number, "a", 1, 0);
        let refused = ["0", "1", "2"].map(|p| publish(&mut sessions, &message("a", p)).is_refused);
        assert_eq!(refused, [false, false, is_refused]);
        sessions.disconnect(number, Some(0));
        assert_eq!(sessions.holds(number).unwrap().messages, 2);
        sessions.end(number, 1);
    }
}

#[test]
fn expired_messages_free_space_unless_they_were_sent() {
    let mut sessions = Sessions::default();
    let number = sessions.begin(b"c", 1, limits(4));
    subscribe(&mut sessions, number, "a", 1, 0);
    let mortal = Publication {
        expiry_ms: Some(10),
        ..message("a", "mortal")
    };
    for _ in 0..4 {
        publish(&mut sessions, &mortal);
    }
    sessions.disconnect(number, Some(1));
    sessions.enqueue(
        &message("a", "x"),
        To::Subscribers {
            publisher: b"p",
            owner: None,
        },
        2_000,
    );
    sessions.check_invariants();
    assert_eq!(sessions.counts().expired, 3);
    sessions.connect(number, limits(4), 1);
    assert_eq!(payloads(&sessions, number, 0), ["mortal", "x"]);
}

#[test]
fn possibly_sent_messages_are_marked_on_the_next_connection() {
    let mut sessions = Sessions::default();
    let number = sessions.begin(b"c", 1, limits(100));
    subscribe(&mut sessions, number, "a", 2, 0);
    for payload in ["0", "1", "2", "3"] {
        publish(&mut sessions, &message("a", payload));
    }
    settle(&mut sessions, number, 0, 1, Fate::Received);
    settle(&mut sessions, number, 1, 1, Fate::Delivered);
    sessions.disconnect(number, Some(3));
    sessions.connect(number, limits(100), 1);
    let page = sessions.page(number, 0, ALL);
    let shown: Vec<_> = page
        .iter()
        .map(|copy| (copy.sequence, copy.message.is_some(), copy.is_repeated))
        .collect();
    assert_eq!(shown, [(0, false, true), (2, true, true), (3, true, false)]);
    settle(&mut sessions, number, 0, 1, Fate::Delivered);
    assert_eq!(
        sessions.page(number, 0, PageSize::new(1, 0)).len(),
        1,
        "one at least"
    );
    sessions.connect(number, limits(100), 1);
    assert!(sessions.page(number, 3, ALL)[0].is_repeated, "nobody knows");
}

#[test]
fn qos_2_messages_behind_the_window_of_the_client_count_as_unsent() {
    let narrow = QueueLimits {
        unreceived_max: 1,
        ..limits(100)
    };
    let mut sessions = Sessions::default();
    let number = sessions.begin(b"c", 1, narrow);
    subscribe(&mut sessions, number, "a", 2, 0);
    for payload in ["0", "1", "2"] {
        publish(&mut sessions, &message("a", payload));
    }
    assert_eq!(payloads(&sessions, number, 0), ["0"]);
    assert!(sessions.holds_back(number));
    settle(&mut sessions, number, 0, 1, Fate::Received);
    assert_eq!(payloads(&sessions, number, 1), ["1"]);
    sessions.connect(number, limits(100), 1);
    let page = sessions.page(number, 1, ALL);
    let repeated: Vec<_> = page.iter().map(|copy| copy.is_repeated).collect();
    assert_eq!(repeated, [true, false]);
    assert!(!sessions.holds_back(number));
}

#[test]
fn publishes_of_a_client_are_deduplicated_until_released() {
    let mut sessions = Sessions::default();
    let number = sessions.begin(b"c", 1, limits(1));
    assert!(sessions.begin_publish(number, 5) && !sessions.begin_publish(number, 5));
    sessions.release(number, &[4, 5]);
    assert!(sessions.begin_publish(number, 5));
    assert_eq!(sessions.begun(number), [5]);
}

#[derive(Debug, Clone)]
enum Step {
    Publish { expiry_ms: Option<u64> },
    Send(u8),
    Settle { at: u8, count: u8, fate: u8 },
    Disconnect(bool),
    Connect,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        5 => proptest::option::of(0_u64..5_000).prop_map(|expiry_ms| Step::Publish { expiry_ms }),
        3 => (1_u8..8).prop_map(Step::Send),
        3 => (0_u8..8, 1_u8..5, 0_u8..3).prop_map(|(at, count, fate)| Step::Settle { at, count, fate }),
        1 => any::<bool>().prop_map(Step::Disconnect),
        1 => Just(Step::Connect),
    ];
    proptest::collection::vec(step, 1..120)
}

proptest! {
    /// Once sent, a sequence number always refers to the same message. Messages stay in order.
    #[test]
    fn a_sent_message_keeps_its_number(steps in steps(), messages in 1_u32..12) {
        let mut sessions = Sessions::default();
        let number = sessions.begin(b"c", 1, limits(messages));
        subscribe(&mut sessions, number, "a", 2, 0);
        let (mut sent, mut next, mut is_connected) = (std::collections::BTreeMap::new(), 0, true);
        for (at, step) in steps.into_iter().enumerate() {
            let now_ms = at as u64 * 100;
            match step {
                Step::Publish { expiry_ms } => {
                    let one = Publication { expiry_ms, ..message("a", &at.to_string()) };
                    sessions.enqueue(&one, To::Subscribers { publisher: b"p", owner: None }, now_ms);
                }
                Step::Send(count) if is_connected => {
                    for copy in sessions.page(number, next, PageSize::new(count.into(), u64::MAX)) {
                        next = copy.sequence + 1;
                        let Some(message) = copy.message else { continue };
                        let payload = message.publication().unwrap().payload;
                        let known = sent.entry(copy.sequence).or_insert_with(|| payload.clone());
                        prop_assert_eq!(&*known, &payload);
                    }
                }
                Step::Settle { at, count, fate } if is_connected => {
                    let first = sent.keys().copied().nth(at.into()).unwrap_or(0);
                    let end = (first + u64::from(count)).min(next);
                    let fate = [Fate::Delivered, Fate::Received, Fate::Expired][usize::from(fate)];
                    settle(&mut sessions, number, first, end.saturating_sub(first) as u32, fate);
                }
                Step::Disconnect(tells) if is_connected => {
                    sessions.disconnect(number, tells.then_some(next));
                    is_connected = false;
                }
                Step::Connect => {
                    sessions.connect(number, limits(messages), 1);
                    (is_connected, next) = (true, 0);
                }
                _ => {}
            }
            sessions.check_invariants();
        }
        let numbers: Vec<u32> = sent.values().map(|p| String::from_utf8_lossy(p).parse().unwrap()).collect();
        prop_assert!(numbers.windows(2).all(|pair| pair[0] < pair[1]), "{numbers:?}");
    }
}

/// A node uses this size to decide how much disk space to keep free.
#[test]
fn a_message_for_many_sessions_counts_once_in_the_size_of_a_snapshot() {
    let mut sessions = Sessions::default();
    let numbers: Vec<_> = (0..100)
        .map(|id| sessions.begin(&[id], 1, limits(10)))
        .collect();
    for number in &numbers {
        subscribe(&mut sessions, *number, "t", 1, 0);
    }
    publish(&mut sessions, &message("t", &"x".repeat(100_000)));
    assert!((100_000..120_000).contains(&sessions.bytes()));
    for number in numbers {
        sessions.end(number, 2);
    }
    assert_eq!(sessions.bytes(), 0);
}

#[test]
fn a_snapshot_frees_a_file_that_one_waiting_message_keeps() {
    let dir = tempfile::tempdir().unwrap();
    let open_bytes = || -> u64 {
        let open = std::fs::read_dir("/proc/self/fd")
            .unwrap()
            .flatten()
            .map(|entry| entry.path());
        let ours = open.filter(|path| path.read_link().is_ok_and(|to| to.starts_with(dir.path())));
        ours.map(|path| std::os::unix::fs::MetadataExt::blocks(&path.metadata().unwrap()) * 512)
            .sum()
    };
    let payloads_dir =
        PayloadDir::open(dir.path().join("payloads"), 0, FatalSignal::new()).unwrap();
    let mut sessions = Sessions::default();
    sessions.set_payload_dir(&payloads_dir);
    let [away, busy] = ["away", "busy"].map(|name| {
        let number = sessions.begin(name.as_bytes(), 1, limits(10));
        subscribe(&mut sessions, number, name, 1, 0);
        number
    });
    let waiting = "w".repeat(200);
    publish(&mut sessions, &message("away", &waiting));
    let passing = message("busy", &"x".repeat(1 << 20));
    for sequence in 0..9 {
        publish(&mut sessions, &passing);
        settle(&mut sessions, busy, sequence, 1, Fate::Delivered);
    }
    assert!(open_bytes() > 8 << 20);
    let frozen = sessions.freeze().take_frozen(away).unwrap();
    frozen
        .records(&mut Written::new(Some(payloads_dir)))
        .unwrap();
    assert!(open_bytes() < 2 << 20);
    assert_eq!(payloads(&sessions, away, 0), [waiting]);
}

/// Callers see no difference between payloads in files and payloads in memory.
#[test]
fn payloads_of_a_long_queue_come_from_files_as_from_memory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("payloads");
    let payloads_dir = PayloadDir::open(path, 2_000, FatalSignal::new()).unwrap();
    let mut sessions = Sessions::default();
    sessions.set_payload_dir(&payloads_dir);
    let number = sessions.begin(b"c", 1, limits(100));
    subscribe(&mut sessions, number, "t", 2, 0);
    let texts: Vec<String> = (0..50).map(|at| format!("{at:0300}")).collect();
    for text in &texts {
        assert!(publish(&mut sessions, &message("t", text)).is_matched);
    }
    assert_eq!(payloads(&sessions, number, 0), texts);
    let page = sessions.page(number, 0, ALL);
    let filed = page.iter().filter(|copy| {
        let stored = copy.message.as_ref().unwrap();
        let sent = stored.message(|end| end).unwrap().unwrap();
        let again = stored.message(|end| end).unwrap().unwrap();
        assert!(Arc::ptr_eq(&sent, &again), "senders share one message");
        stored.is_filed()
    });
    assert_eq!(filed.count(), 45);
    let frozen = sessions.freeze().take_frozen(number).unwrap();
    let records = frozen.records(&mut Written::default()).unwrap();
    assert_eq!(records.len(), 52, "session, messages, copies");
}

#[test]
fn a_filter_lists_each_of_many_sessions_once() {
    let mut sessions = Sessions::default();
    let begin = |client: u8| sessions.begin(&[client], 1, limits(9));
    let all: Vec<SessionNo> = (0..100).map(begin).collect();
    for number in all.iter().chain(&all) {
        subscribe(&mut sessions, *number, "a", 1, 7);
    }
    assert_eq!(
        publish(&mut sessions, &message("a", "x")).updates.len(),
        100
    );
    assert_eq!(*sessions.copies(all[0])[0].subscription_ids, [7]);
    let last = all.iter().position(|one| !sessions.end(*one, 2).is_empty());
    assert_eq!(last, Some(99), "the route is wanted until then");
}

#[test]
fn the_drops_of_a_queue_survive_a_snapshot() {
    use flotte_proto::QueueRecord;
    use flotte_proto::group_record::Record;

    let mut sessions = Sessions::default();
    let one = sessions.begin(b"one", 1, limits(2));
    subscribe(&mut sessions, one, "t", 1, 0);
    sessions.disconnect(one, Some(0));
    for _ in 0..5 {
        publish(&mut sessions, &message("t", "x"));
    }
    let Some(Record::Session(record)) = sessions
        .freeze()
        .take_frozen(one)
        .unwrap()
        .records(&mut Written::default())
        .unwrap()
        .into_iter()
        .next()
    else {
        panic!("a session begins with its record");
    };
    let (mut restored, mut read) = (Sessions::default(), super::Reading::default());
    let one = restored.restore_session(record, false, &mut read).unwrap();
    assert_eq!(restored.overflowed(one), 3);

    let share = QueueRecord {
        share: "$share/g/t".into(),
        overflowed: 4,
        ..QueueRecord::default()
    };
    restored.restore_share(share, &mut read).unwrap();
    let (record, _) = restored.shares().frozen().next().unwrap();
    assert_eq!(record.overflowed, 4);
}

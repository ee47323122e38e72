//! Tests of what spans several groups.

use flotte_cluster_state::meta::{Retained, RetainedSet, a_founded_machine};
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::topic::{DeviceTopics, TopicFilter};
use flotte_proto::{BranchesAsked, Member, RetainedMessage, RetainedUsage};

use super::{Page, Usages, alive_ms, branches, ended_ms, sample, suggest};

/// One set with all topics, and three among which they are spread unevenly. `a/1-` sorts after `a/1/x` only by levels.
fn sets() -> (RetainedSet, Vec<RetainedSet>) {
    let (mut whole, mut groups) = (
        RetainedSet::default(),
        Vec::from_iter((0..3).map(|_| RetainedSet::default())),
    );
    for number in 0..700_usize {
        for rest in ["", "-", "/x", "/y"] {
            let message = RetainedMessage {
                topic: format!("a/{number}{rest}").into(),
                payload: vec![0; 1 + number % 7 * 3_000].into(),
                expires_at_ms: u64::from(number % 50 == 0),
                ..RetainedMessage::default()
            };
            let retained = Retained::new(&message, 1, 1).expect("it is valid");
            groups[(number + rest.len()) % 11 / 5].insert(retained.clone());
            whole.insert(retained);
        }
    }
    (whole, groups)
}

#[test]
fn merged_pages_hold_each_message_once_and_in_order() {
    let (whole, groups) = sets();
    let topics =
        |page: &Page| Vec::from_iter(page.found.iter().map(|one| one.retained.topic().to_vec()));
    for (text, limit) in [
        ("#", 1),
        ("#", 100),
        ("a/+/x", 16),
        ("a/+", 1_000),
        ("a/7/#", 2),
        ("+/+/z", 5),
    ] {
        let filter = TopicFilter::try_from(text).expect("it is valid");
        let wanted = topics(&Page::read(
            GroupId::META,
            &whole,
            &filter,
            None,
            usize::MAX,
            9,
        ));
        let (mut read, mut after) = (Vec::new(), None::<String>);
        loop {
            let pages = groups
                .iter()
                .map(|set| Page::read(GroupId(1), set, &filter, after.as_deref(), limit, 9));
            let page = Page::merge(
                pages
                    .map(|page| Page::decode(GroupId(1), page.encode()))
                    .collect(),
                limit,
            );
            assert!(page.found.len() <= limit);
            read.extend(topics(&page));
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        assert!(read == wanted, "{text} in pages of {limit}");
    }
}

#[test]
fn merged_branches_are_those_of_one_set() {
    let (whole, groups) = sets();
    let page = |set: &RetainedSet, asked: &BranchesAsked| {
        branches::page(asked, |start| {
            branches::first_branch(set, &asked.prefix, start, 9)
        })
    };
    for prefix in ["", "a/", "a/7/"] {
        let mut asked = BranchesAsked {
            prefix: prefix.into(),
            start: prefix.into(),
            limit: u32::MAX,
        };
        let (wanted, mut read) = (page(&whole, &asked).branches, Vec::new());
        asked.limit = 9;
        loop {
            let merged = branches::merge(groups.iter().map(|set| page(set, &asked)).collect(), 9);
            read.extend(merged.branches);
            let Some(level) = merged.next else { break };
            asked.start = branches::behind(prefix, &level);
        }
        let shown = |all: Vec<flotte_proto::RetainedBranch>| {
            // The count of a capped branch leaves out the expired messages that it met.
            Vec::from_iter(all.into_iter().map(|one| {
                (
                    one.level,
                    (!one.capped).then_some(one.messages),
                    one.has_message,
                )
            }))
        };
        assert_eq!(shown(read), shown(wanted), "{prefix}");
    }
}

#[test]
fn an_older_usage_does_not_replace_a_newer_one() {
    let (meta, mut usages) = (a_founded_machine(1), Usages::default());
    let usage = |index, messages| RetainedUsage {
        index,
        messages,
        ..RetainedUsage::default()
    };
    for (group, index, messages) in [(1, 9, 5), (1, 8, 100), (2, 1, 2)] {
        usages.handle(GroupId(group), usage(index, messages));
    }
    let besides = [0, 1, 2].map(|group| usages.besides(GroupId(group), &meta.read()).messages);
    assert_eq!(besides, [7, 2, 5]);
}

#[test]
fn a_message_in_flight_counts_once() {
    let (meta, mut usages, group) = (a_founded_machine(1), Usages::default(), GroupId(1));
    let usage = |index, messages| RetainedUsage {
        index,
        messages,
        ..RetainedUsage::default()
    };
    let counted = |usages: &Usages| usages.besides(GroupId(2), &meta.read()).messages;
    usages.handle(group, usage(1, 10));
    let [first, second, third] = [(); 3].map(|()| usages.reserve(group, usage(0, 1)));
    assert_eq!((counted(&usages), usages.held().messages), (13, 10));
    // A replica shows two of them before their replies are read.
    usages.handle(group, usage(3, 12));
    assert_eq!(counted(&usages), 13);
    usages.release(second, Some(usage(3, 12)));
    usages.release(first, Some(usage(2, 11)));
    assert_eq!(counted(&usages), 13);
    // The third only replaces a message.
    usages.release(third, Some(usage(4, 12)));
    assert_eq!(counted(&usages), 12);
}

#[test]
fn a_death_precedes_what_a_node_with_a_lagging_time_retains_after_it() {
    let answer = |ago_ms, broke_ms| flotte_proto::AliveResponse {
        ago_ms: Some(ago_ms),
        broke_ms,
    };
    let (exact, lagging) = (answer(2_000, Some(8_000)), answer(2_000, Some(7_880)));
    assert_eq!(alive_ms(10_000, &[exact, lagging]), Some(7_880));
    let (noticed_late, cut_before) = (answer(1_800, Some(8_200)), answer(5_000, Some(5_000)));
    assert_eq!(alive_ms(10_000, &[exact, noticed_late]), Some(8_000));
    assert_eq!(
        alive_ms(10_000, &[answer(2_000, None), cut_before]),
        Some(8_000)
    );
}

#[test]
fn a_death_is_dated_by_its_broken_stream_or_by_its_missing_renewal() {
    let member = |up| Member {
        up,
        since_ms: 10_000,
        down_after_ms: 2_000,
        ..Member::default()
    };
    let (down, restarted) = (member(false), member(true));
    // The last renewal came at 8,000.
    assert_eq!(ended_ms(&down, Some(8_100), 0), 8_100);
    assert_eq!(ended_ms(&down, None, 0), 8_250);
    assert_eq!(
        ended_ms(&down, Some(9_500), 0),
        8_250,
        "the stream timed out"
    );
    assert_eq!(ended_ms(&restarted, Some(9_500), 0), 9_500);
    assert_eq!(
        ended_ms(&restarted, None, 0),
        10_000,
        "it may have crashed just before"
    );
    assert_eq!(
        ended_ms(&restarted, None, 9_900),
        9_900,
        "all nodes were down"
    );
}

#[test]
fn the_level_with_many_values_is_suggested_as_the_client_id() {
    let suggested = |shapes: &[&str], declared: &[&str]| {
        let text = |n: usize| {
            let shape = shapes[n % shapes.len()].replace("ID", &(n / 4).to_string());
            shape
                .replace("SITE", &(n % 41).to_string())
                .replace("JOB", &n.to_string())
        };
        let declared = DeviceTopics::parse(declared).expect("they are valid");
        let found = suggest(&[Vec::from_iter((0..2_000).map(text))], &declared);
        let mut found = Vec::from_iter(found.iter().map(ToString::to_string));
        found.sort();
        found
    };
    let fleet = [
        "fleet/ID/status",
        "fleet/ID/cmd/a",
        "fleet/ID/cmd/#",
        "news/today",
    ];
    assert_eq!(
        suggested(&fleet, &[]),
        ["fleet/{client}/cmd/#", "fleet/{client}/status"]
    );
    assert_eq!(
        suggested(&fleet, &["+/{client}/status"]),
        ["fleet/{client}/cmd/#"]
    );
    assert_eq!(suggested(&["SITE/dev/ID"], &[]), ["+/dev/{client}"]);
    assert_eq!(
        suggested(&["d/ID/job/JOB", "d/ID/state"], &[]),
        ["d/{client}/job/#", "d/{client}/state"]
    );
    assert!(suggested(&["a/b", "$sparkplug/ID", "c/+/#"], &[]).is_empty());
    assert!(suggested(&["fleet/ID/#", "fleet/ID/+"], &[]).is_empty());
}

#[test]
fn a_sample_has_each_topic_of_the_devices() {
    for topics in 1..=12 {
        let mut counts = vec![0; topics];
        sample(0..3_000 * topics, 3_000 * topics, 4_096).for_each(|at| counts[at % topics] += 1);
        assert!(counts.iter().all(|count| *count > 200), "{counts:?}");
    }
}

//! Judges the presence events of one client.

use std::collections::BTreeSet;

use serde_json::Value;

/// What the client itself knows.
#[derive(Default)]
pub struct Truth {
    /// The node of each CONNACK.
    pub nodes: Vec<String>,
    /// It keeps its last connection open.
    pub is_online: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Event {
    epoch: u64,
    node: String,
    pub reason: Option<String>,
}

impl Event {
    /// Also returns the client id.
    pub fn parse(payload: &[u8]) -> (String, Self) {
        let json: Value = serde_json::from_slice(payload).expect("JSON");
        let text = |field: &str| json[field].as_str().map(String::from);
        let event = Self {
            epoch: json["epoch"].as_u64().expect("a number"),
            node: text("node").expect("a name"),
            reason: text("reason"),
        };
        (text("clientid").expect("an id"), event)
    }
}

/// QoS 1 may repeat events, so only first arrivals must be in order. The very last arrival must be true.
pub fn check(truth: &Truth, events: &[Event]) -> Result<(), String> {
    let (mut seen, mut previous) = (BTreeSet::new(), None::<&Event>);
    let mut unseen = truth.nodes.iter().peekable();
    for event in events.iter().filter(|event| seen.insert(*event)) {
        let follows = if event.reason.is_none() {
            unseen.next_if(|node| **node == event.node);
            previous.is_none_or(|end| end.reason.is_some() && end.epoch < event.epoch)
        } else {
            previous
                == Some(&Event {
                    reason: None,
                    ..event.clone()
                })
        };
        if !follows {
            return Err(format!("{event:?} came after {previous:?}"));
        }
        previous = Some(event);
    }
    if let Some(node) = unseen.next() {
        return Err(format!("a connection at {node} has no events"));
    }
    let last = events.last();
    if last != previous || last.is_some_and(|event| event.reason.is_none()) != truth.is_online {
        return Err(format!("the last event is false: {last:?}"));
    }
    Ok(())
}

#[test]
fn the_judge_finds_missing_reordered_and_false_events() {
    // An even number is a connect, and the next one is its end.
    let passes = |numbers: &[u64]| {
        let event = |number: &u64| Event {
            epoch: number / 2,
            node: "n1".into(),
            reason: (number % 2 == 1).then(String::new),
        };
        check(
            &Truth {
                nodes: vec!["n1".into(); 2],
                is_online: true,
            },
            &Vec::from_iter(numbers.iter().map(event)),
        )
        .is_ok()
    };
    assert!(passes(&[2, 3, 4]) && passes(&[2, 3, 2, 3, 4]));
    for wrong in [
        &[4][..],
        &[2, 4],
        &[3, 2, 4],
        &[4, 5, 2],
        &[2, 3, 4, 5],
        &[2, 3, 4, 2],
    ] {
        assert!(!passes(wrong), "{wrong:?}");
    }
}

//! The findings about the queue of a shared subscription, with all its lanes as one.

use flotte_api::subscriptions::Share;
use flotte_api::why::Verdict;

pub(super) fn findings(queue: &Share) -> Vec<(Verdict, String)> {
    let Share {
        filter,
        messages,
        waiting,
        dropped,
        ..
    } = queue;
    let name = format!("the shared queue of {filter}");
    let content = match queue.oldest_s {
        None => format!("{name} is empty"),
        Some(age) => format!(
            "messages in {name}: {messages}, of which {waiting} wait for a member; the oldest came {age} s ago"
        ),
    };
    let mut found = vec![(Verdict::Ok, content)];
    if queue.connected == 0 && *messages > 0 {
        found.push((
            Verdict::Warn,
            format!("no member reads {name}, and it ends with the session of its last member"),
        ));
    }
    if *dropped > 0 {
        found.push((
            Verdict::Warn,
            format!("{name} was full, and has dropped {dropped} messages so far"),
        ));
    }
    found
}

//! Checks the record of a run with durable sessions. Each violation is one line that starts with the name of the promise.

pub mod accounts;
pub mod habits;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::plan::Fault;
use super::record::{Delivery, End, Message, Record, Role};
use crate::schedule::{MINORITY_GRACE_MS, NODE_DOWN_AFTER_MS};

/// Late deliveries can resolve a violation, so the caller repeats this check until deliveries stop.
pub fn check(record: &Record) -> Vec<String> {
    let mut found: Vec<_> = record
        .complaints
        .iter()
        .map(|what| format!("packets: {what}"))
        .collect();
    found.extend(
        record
            .waiting
            .iter()
            .map(|(client, what)| format!("stuck: {client} waits for {what}")),
    );
    found.extend(sessions(record));
    found.extend(jobs(record));
    for (client, role) in &record.roles {
        let ends = record.deliveries_to(client).map(|delivery| {
            (
                record.messages[delivery.message].topic.clone(),
                delivery.message,
            )
        });
        let ends = ends.collect();
        match role {
            Role::Subscriber | Role::Addressee | Role::Guarded | Role::Resubscriber => {
                found.extend(arrivals(record, client));
                found.extend(order(record, client));
                found.extend(last_values(record, client, &ends, |message| {
                    role.reads(message) && !may_be_denied(record, client, message)
                }));
            }
            // Its open message may come again after the last one. Lanes keep the order of each publisher.
            Role::Laggard | Role::SoleMember => {
                found.extend(arrivals(record, client));
                found.extend(order(record, client));
            }
            Role::Pipeliner => found.extend(habits::echoes(record, client)),
            Role::Latecomer(_) => found.extend(last_values(record, client, &ends, |message| {
                is_retained(record, message) && message.topic.starts_with("last/")
            })),
            _ => {}
        }
        if *role == Role::Guarded {
            found.extend(secrets(record, client));
        }
    }
    found.extend(habits::held_wills(record));
    for (node, retained) in (1..).zip(&record.retained) {
        let who = format!("the retained store of n{node}");
        found.extend(last_values(record, &who, retained, |message| {
            is_retained(record, message) && !message.topic.starts_with("nomad/")
        }));
        if *retained != record.retained[0] {
            found.push(format!("P6: {who} differs from that of n1"));
        }
    }
    found
}

/// A session is present from its first CONNACK on, and has one connection.
fn sessions(record: &Record) -> Vec<String> {
    let (mut found, mut known) = (Vec::new(), BTreeSet::new());
    for (number, connection) in record.connections.iter().enumerate() {
        let is_durable = record.roles[connection.client].is_durable();
        if connection.accepted.is_some()
            && !known.insert(connection.client)
            && connection.session_present != is_durable
        {
            found.push(format!(
                "session present: connection {number}: {connection:?}"
            ));
        }
        if matches!(connection.end, Some((End::LeftOpen, _))) {
            found.push(format!(
                "P4: connection {number} is still open: {connection:?}"
            ));
        }
    }
    found
}

/// Each acknowledged job reaches a member. At QoS 2 it is delivered exactly once.
fn jobs(record: &Record) -> Vec<String> {
    let mut counts = vec![0; record.messages.len()];
    for delivery in &record.deliveries {
        let role = record.roles[record.connections[delivery.connection].client];
        counts[delivery.message] += usize::from(role != Role::SoleMember);
    }
    let jobs = record
        .messages
        .iter()
        .enumerate()
        .filter(|(_, message)| message.is_job());
    let judge = |(number, message): (usize, &Message)| match counts[number] {
        0 if message.is_acked() => Some(format!(
            "P1 shared: no member has message {number}: {message:?}"
        )),
        2.. if message.qos == 2 => Some(format!(
            "P2 shared: message {number} came twice: {message:?}"
        )),
        _ => None,
    };
    jobs.filter_map(judge).collect()
}

/// The deliveries to a client that count as arrivals. A client that subscribes again must get each message apart from the replays.
fn live<'a>(record: &'a Record, client: &'a str) -> impl Iterator<Item = &'a Delivery> {
    let has_replays = record.roles[client] == Role::Resubscriber;
    let deliveries = record.deliveries_to(client);
    deliveries.filter(move |delivery| !(has_replays && delivery.is_replay))
}

/// A subscriber gets all acknowledged messages and due wills. Only QoS 1 may repeat, and a redelivery must set DUP.
fn arrivals(record: &Record, client: &str) -> Vec<String> {
    let (mut found, mut packet_ids) = (Vec::new(), BTreeMap::new());
    for delivery in live(record, client) {
        let message = &record.messages[delivery.message];
        let Some(former_id) = packet_ids.insert(delivery.message, delivery.packet_id) else {
            continue;
        };
        let is_same_copy = delivery.dup && delivery.packet_id == former_id;
        if message.qos == 2 {
            found.push(format!(
                "P2: {client} got a duplicate: {delivery:?} {message:?}"
            ));
        } else if message.sent_on.len() == 1 && !is_same_copy {
            found.push(format!(
                "repeat: {client} got a duplicate as a new message: {delivery:?} {message:?}"
            ));
        }
    }
    let messages = record.messages.iter().enumerate();
    for (number, message) in messages.filter(|(_, message)| record.roles[client].reads(message)) {
        let has_come = packet_ids.contains_key(&number);
        if message.is_will && is_will_due(record, message).is_some_and(|is_due| is_due != has_come)
        {
            let connection = &record.connections[message.sent_on[0]];
            let verb = if has_come { "has" } else { "lacks" };
            found.push(format!(
                "P5: {client} {verb} message {number}, the will of {connection:?}"
            ));
        }
        if message.is_acked() && !has_come && !may_be_denied(record, client, message) {
            found.push(format!("P1: {client} lacks message {number}: {message:?}"));
        }
    }
    found
}

/// Whether a will is required (true) or forbidden (false). `None` if the client cannot know: a DISCONNECT may be lost with its
/// node, and a node that drains or has had no lease for the grace period disconnects clients without publishing wills.
pub fn is_will_due(record: &Record, will: &Message) -> Option<bool> {
    let connection = &record.connections[will.sent_on[0]];
    let (accepted, (end, _)) = (connection.accepted?, connection.end?);
    let succeeded = record.succeeded(will.sent_on[0])?;
    if end == End::Goodbye {
        let is_calm = !record.suffered(accepted..=succeeded, |_| true)
            && succeeded < connection.heard + NODE_DOWN_AFTER_MS / 2;
        return is_calm.then_some(false);
    }
    let in_grace = accepted..connection.heard + MINORITY_GRACE_MS * 2 / 3;
    let has_died = record
        .deaths
        .iter()
        .any(|(node, at)| *node == connection.node && in_grace.contains(at));
    let may_be_sent_away = matches!(end, End::SentAway(_))
        || record.suffered(accepted..=succeeded, Fault::may_send_away);
    (!may_be_sent_away && (has_died || in_grace.contains(&succeeded))).then_some(true)
}

/// The messages of a topic arrive for the first time in the order in which they were sent, over all connections of their publisher. A
/// will comes before what later connections publish.
fn order(record: &Record, client: &str) -> Vec<String> {
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    let mut newest = BTreeMap::<&str, usize>::new();
    for delivery in live(record, client).filter(|delivery| seen.insert(delivery.message)) {
        let (number, message) = (delivery.message, &record.messages[delivery.message]);
        let ahead = newest.get(message.topic.as_str()).copied();
        match ahead.filter(|ahead| *ahead > number) {
            Some(ahead) if message.is_will => {
                let of = message.sent_on[0];
                // An abandoned CONNECT may arrive after later ones.
                if record.connections[of].accepted.is_some()
                    && record.messages[ahead].sent_on[0] > of
                {
                    found.push(format!(
                        "P5 order: {client} has will {number} after message {ahead}: {message:?}"
                    ));
                }
            }
            // If the message was sent twice, its first copy may have been denied.
            Some(_) if may_be_denied(record, client, message) => {}
            Some(ahead) if message.is_acked() => {
                found.push(format!(
                    "P9: {client} has message {number} after {ahead}: {message:?}"
                ));
            }
            None if message.is_acked() => {
                newest.insert(&message.topic, number);
            }
            _ => {}
        }
    }
    found
}

/// The final value of each topic must be its last published message, if that was acknowledged and `counts` accepts it.
fn last_values(
    record: &Record,
    who: &str,
    ends: &BTreeMap<String, usize>,
    counts: impl Fn(&Message) -> bool,
) -> Vec<String> {
    let last: BTreeMap<_, _> = record
        .messages
        .iter()
        .map(|message| &message.topic)
        .zip(0..)
        .collect();
    let judge = |(topic, number): (&String, usize)| {
        let (message, end) = (&record.messages[number], ends.get(topic));
        let is_wrong = message.is_acked() && counts(message) && end != Some(&number);
        is_wrong.then(|| {
            format!("last value: {who} ends on {end:?}, not on message {number}: {message:?}")
        })
    };
    last.into_iter().filter_map(judge).collect()
}

/// A node with a full disk retains nothing, and 3.1.1 cannot report that.
fn is_retained(record: &Record, message: &Message) -> bool {
    let answered = message.answer.map_or(u64::MAX, |(_, at)| at);
    message.retain && !record.suffered(message.began..=answered, Fault::fills_disk)
}

/// Whether a message may have been waiting while the rules forbade it.
fn may_be_denied(record: &Record, client: &str, message: &Message) -> bool {
    record.roles[client] == Role::Guarded
        && message.is_secret()
        && record.suffered(message.began..=u64::MAX, |fault| fault == Fault::Rules)
}

/// A connection that began under the stricter rules must get no secret while they apply.
fn secrets(record: &Record, client: &str) -> Vec<String> {
    let leaks = record.deliveries_to(client).filter(|delivery| {
        let began = record.connections[delivery.connection].began;
        let mut forbidden = record.forbidden.iter();
        record.messages[delivery.message].is_secret()
            && forbidden.any(|time| time.contains(&began) && time.contains(&delivery.at))
    });
    leaks
        .map(|delivery| format!("rules: {client} has a secret: {delivery:?}"))
        .collect()
}

//! Formats responses of the admin API as human-readable text.

use flotte_api::clients::{Client, WaitsFor};
use flotte_api::operations::Reload;
use flotte_api::retained::Retained;
use flotte_api::status::SessionGroup;
use flotte_api::subscriptions::{Receiver, Routes, Share, Subscription};
use flotte_api::why::{Stage, Verdict, Why};

use super::backlogs;
use super::table::Table;

/// What was reloaded.
pub fn reload(reload: &Reload) -> String {
    let mut text = String::new();
    for part in &reload.parts {
        let state = match &part.error {
            None => "reloaded".to_owned(),
            Some(error) => format!("not reloaded: {error}"),
        };
        text.push_str(&format!("{}: {state}\n", part.name));
        for warning in &part.warnings {
            text.push_str(&format!("{}: warning: {warning}\n", part.name));
        }
    }
    for key in &reload.restart {
        text.push_str(&format!("{key}: changed; it needs a restart\n"));
    }
    text
}

/// Whether a client gets the messages of a topic.
pub fn why(why: &Why) -> String {
    let (client, topic) = (&why.client_id, &why.topic);
    let has_warning = why.steps.iter().any(|step| step.verdict == Verdict::Warn);
    let mut text = match why.gets {
        true if has_warning => {
            format!("yes: {client} gets the messages of {topic}, but see the warnings\n")
        }
        true => format!("yes: {client} gets the messages of {topic}\n"),
        false => format!("no: {client} does not get the messages of {topic}\n"),
    };
    for step in &why.steps {
        let stage = match step.stage {
            Stage::Rule => "rule",
            Stage::Subscription => "subscription",
            Stage::Node => "node",
            Stage::Queue => "queue",
            Stage::Delivery => "delivery",
        };
        let verdict = match step.verdict {
            Verdict::Ok => "ok",
            Verdict::Warn => "warn",
            Verdict::Stop => "STOP",
        };
        text.push_str(&format!("\n{stage}: {verdict}\n"));
        for finding in &step.findings {
            text.push_str(&format!("- {finding}\n"));
        }
    }
    text
}

/// Subscriptions, one per line.
pub fn subscriptions(subscriptions: &[Subscription]) -> String {
    let mut table = Table::new(&[
        "CLIENT",
        "FILTER",
        "QOS",
        "NO LOCAL",
        "RETAIN AS PUBLISHED",
        "NODE",
    ]);
    for one in subscriptions {
        table.push(vec![
            one.client_id.clone(),
            one.filter.clone(),
            one.qos.to_string(),
            yes_or_no(one.no_local),
            yes_or_no(one.retain_as_published),
            or_dash(one.node.as_deref()),
        ]);
    }
    table.text()
}

/// The subscriptions that match a topic, one per line.
pub fn receivers(receivers: &[Receiver]) -> String {
    let mut table = Table::new(&["CLIENT", "NODE", "CONNECTED", "ALLOWED", "QOS", "FILTER"]);
    for one in receivers {
        table.push(vec![
            one.client_id.clone(),
            or_dash(one.node.as_deref()),
            match (&one.sink, one.connected) {
                (Some(_), true) => "sink".into(),
                (Some(_), false) => "paused sink".into(),
                (None, connected) => yes_or_no(connected),
            },
            or_dash(one.allowed.map(yes_or_no).as_deref()),
            one.qos.to_string(),
            one.filter.clone(),
        ]);
    }
    table.text()
}

/// Shared subscriptions with their queue sizes, one per line.
pub fn shares(shares: &[Share]) -> String {
    let mut table = Table::new(&[
        "FILTER",
        "CONNECTED",
        "AWAY",
        "MESSAGES",
        "WAITING",
        "BYTES",
        "OLDEST",
        "DURABLE",
        "DROPPED",
        "FULL IN",
        "MEMBERS (BACKLOG)",
    ]);
    for one in shares {
        let first = one.members.iter().take(3);
        let mut members: Vec<String> = first
            .map(|member| match member.connected {
                true => format!("{} ({})", member.client_id, member.backlog),
                false if member.backlog > 0 => {
                    format!("{} (away, {})", member.client_id, member.backlog)
                }
                false => format!("{} (away)", member.client_id),
            })
            .collect();
        members.extend((one.members.len() > 3).then(|| "...".to_owned()));
        table.push(vec![
            one.filter.clone(),
            one.connected.to_string(),
            one.away.to_string(),
            one.messages.to_string(),
            one.waiting.to_string(),
            one.bytes.to_string(),
            or_dash(one.oldest_s.map(duration).as_deref()),
            match one.lanes.len() {
                0 => yes_or_no(one.durable),
                lanes => match one.old_jobs {
                    Some(old) => format!("yes, {lanes} lanes, {old} old jobs"),
                    None => format!("yes, {lanes} lanes"),
                },
            },
            or_dash(one.durable.then(|| one.dropped.to_string()).as_deref()),
            backlogs::full_in(one.full_in_s),
            members.join(", "),
        ]);
    }
    table.text()
}

/// Session groups, one per line.
pub fn groups(groups: &[SessionGroup]) -> String {
    let mut table = Table::new(&[
        "GROUP", "LEADER", "LAG", "SESSIONS", "MESSAGES", "BYTES", "KEPT BY",
    ]);
    let number = |known: Option<u64>| or_dash(known.map(|number| number.to_string()).as_deref());
    for one in groups {
        table.push(vec![
            one.id.to_string(),
            or_dash(one.leader.as_deref()),
            number(one.lag),
            number(one.sessions),
            number(one.messages),
            number(one.bytes),
            one.replicas.join(","),
        ]);
    }
    table.text()
}

/// Where a topic goes.
pub fn routes(routes: &Routes) -> String {
    let mut destinations = routes.nodes.clone();
    destinations.extend(
        routes
            .groups
            .iter()
            .map(|id| format!("durable sessions of group {id}")),
    );
    let nodes = match (destinations.is_empty(), routes.shares.is_empty()) {
        (true, true) => "nobody".to_owned(),
        (true, false) => "nobody but members of shared subscriptions".to_owned(),
        (false, _) => destinations.join(", "),
    };
    let mut text = format!("{} goes to {nodes}\n", routes.topic);
    for share in &routes.shares {
        text.push_str(&format!(
            "one member of $share/{}/{}:\n",
            share.group, share.filter
        ));
        for member in &share.members {
            let away = if member.connected {
                ""
            } else {
                ", none connected"
            };
            text.push_str(&format!("  {} of {}{away}\n", member.members, member.node));
        }
    }
    text
}

/// Retained messages, one per line.
pub fn retained(messages: &[Retained]) -> String {
    let mut table = Table::new(&["TOPIC", "QOS", "BYTES", "PUBLISHER", "STORED", "EXPIRES"]);
    for one in messages {
        table.push(vec![
            one.topic.clone(),
            one.qos.to_string(),
            one.bytes.to_string(),
            one.publisher.clone(),
            one.stored_at.clone(),
            or_dash(one.expires_at.as_deref()),
        ]);
    }
    table.text()
}

/// Clients, one per line.
pub fn clients(clients: &[Client]) -> String {
    let mut table = Table::new(&[
        "CLIENT",
        "NODE",
        "CONNECTED",
        "SESSION",
        "VERSION",
        "USER",
        "ADDRESS",
        "SUBS",
        "QUEUED",
        "INFLIGHT",
        "RECEIVED",
        "SENT",
        "DROPPED",
    ]);
    for client in clients {
        table.push(vec![
            client.client_id.clone(),
            or_dash(Some(client.node.as_str()).filter(|node| !node.is_empty())),
            yes_or_no(client.connected),
            client.session.clone(),
            or_dash(client.version.as_deref()),
            or_dash(client.username.as_deref()),
            or_dash(client.address.as_deref()),
            client.subscriptions.to_string(),
            client.queued.to_string(),
            client.inflight.to_string(),
            client.received.to_string(),
            client.sent.to_string(),
            client.dropped.to_string(),
        ]);
    }
    table.text()
}

pub fn client(client: &Client) -> String {
    let mut table = Table::new(&["client", &client.client_id]);
    let mut fact = |name: &str, value: String| table.push(vec![name.to_owned(), value]);
    fact(
        "node",
        or_dash(Some(&*client.node).filter(|node| !node.is_empty())),
    );
    fact("connected", yes_or_no(client.connected));
    fact("since", or_dash(client.connected_at.as_deref()));
    fact("address", or_dash(client.address.as_deref()));
    fact("listener", or_dash(client.listener.as_deref()));
    fact("user", or_dash(client.username.as_deref()));
    fact("version", or_dash(client.version.as_deref()));
    fact(
        "keep alive",
        client
            .keep_alive_s
            .map_or_else(|| or_dash(None), |seconds| format!("{seconds} s")),
    );
    fact(
        "clean start",
        client.clean_start.map_or_else(|| or_dash(None), yes_or_no),
    );
    fact("session", client.session.clone());
    fact("subscriptions", client.subscriptions.to_string());
    fact("queued", client.queued.to_string());
    fact("inflight", client.inflight.to_string());
    fact("waits for", waits_for(client));
    fact("received", client.received.to_string());
    fact("sent", client.sent.to_string());
    fact("dropped", client.dropped.to_string());
    table.text()
}

pub(super) fn waits_for(client: &Client) -> String {
    or_dash(client.waits_for.map(|what| match what {
        WaitsFor::Socket => "socket",
        WaitsFor::Ack => "ack",
    }))
}

pub(super) fn or_dash(text: Option<&str>) -> String {
    text.unwrap_or("-").to_owned()
}

pub(super) fn yes_or_no(yes: bool) -> String {
    if yes { "yes" } else { "no" }.to_owned()
}

pub(super) fn duration(seconds: u64) -> String {
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, _) => format!("{minutes} min {} s", seconds % 60),
        (0, ..) => format!("{hours} h {minutes} min"),
        _ => format!("{days} d {hours} h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_two_units() {
        let shown: Vec<String> = [5, 65, 3_660, 90_000].into_iter().map(duration).collect();
        assert_eq!(shown, ["5 s", "1 min 5 s", "1 h 1 min", "1 d 1 h"]);
    }
}

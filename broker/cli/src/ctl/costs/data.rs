//! The costs of the commands that delete sessions and messages, or change for good where they are kept.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotte_api::bans::BanKind;
use flotte_api::clients::Client;
use flotte_api::page::Page;
use flotte_api::retained::{DeviceTopic, Retained};
use flotte_api::sessions::Session;
use flotte_api::sinks::Sink;
use flotte_api::status::Status;
use flotte_api::subscriptions::{Share, Subscription};
use flotte_mqtt::topic::{DevicePattern, DeviceTopics};
use flotte_text::visible::Visible;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Costs, counted};
use crate::ctl::PAGE;
use crate::ctl::backup::transfer::size;
use crate::ctl::http::{Api, CtlError, path_segment};

/// How long a list may delay a command.
const LIST_MAX: Duration = Duration::from_secs(10);

pub fn of_purge(api: &Api, ids: &[String]) -> Costs {
    let found = BTreeSet::from_iter(ids)
        .into_iter()
        .filter_map(|id| session(api, id).transpose());
    of_ending(api, &found.collect::<Result<Vec<_>, _>>()?)
}

pub fn of_purging_user(api: &Api, user: &str) -> Costs {
    let mut sessions: Vec<Session> = all(api, "/sessions", &[("user", user)])?;
    sessions.retain(|one| !one.connected);
    of_ending(api, &sessions)
}

fn of_ending(api: &Api, sessions: &[Session]) -> Costs {
    if sessions.is_empty() {
        return Ok(Vec::new());
    }
    let sum = |figure: fn(&Session) -> Option<u64>| sessions.iter().filter_map(figure).sum::<u64>();
    let effects = [
        (
            "deletes",
            "queued message",
            sum(|one| Some(one.queue.as_ref()?.messages)),
        ),
        (
            "deletes",
            "subscription",
            sum(|one| Some(one.queue.as_ref()?.subscriptions)),
        ),
        (
            "disconnects",
            "client",
            sum(|one| one.connected.then_some(1)),
        ),
        (
            "publishes",
            "will",
            sum(|one| (one.will_bytes > 0).then_some(1)),
        ),
    ];
    let effects = effects.into_iter().filter(|(.., count)| *count > 0);
    let effects = Vec::from_iter(
        effects.map(|(verb, thing, count)| format!("{verb} {}", counted(count, thing))),
    );
    let mut costs = Vec::new();
    if !effects.is_empty() {
        costs.push(format!(
            "the purge of {} {}",
            counted(sessions.len() as u64, "session"),
            effects.join(", ")
        ));
    }
    for clean in sessions
        .iter()
        .filter(|one| one.connected && one.queue.is_none())
    {
        costs.extend(of_kick(api, &clean.client_id)?);
    }
    let ended = BTreeSet::from_iter(sessions.iter().map(|one| &*one.client_id));
    for share in all::<Share>(api, "/shares", &[])? {
        if share.durable && ends_with(api, &share, &ended)? {
            let (filter, messages) = (share.filter, counted(share.messages, "message"));
            let bytes = size(share.bytes);
            costs.push(format!("no durable member of {filter} is left, so its shared queue is deleted with {messages} ({bytes})"));
        }
    }
    Ok(costs)
}

/// Tells whether all durable members of a share are among the `ended` clients.
fn ends_with(api: &Api, share: &Share, ended: &BTreeSet<&str>) -> Result<bool, CtlError> {
    let mut members = Vec::from_iter(share.members.iter().map(|one| one.client_id.clone()));
    if share.connected + share.away > members.len() as u64 {
        let found =
            all::<Subscription>(api, "/subscriptions", &[("filter", &share.filter)])?.into_iter();
        members = found
            .filter(|one| one.filter == share.filter)
            .map(|one| one.client_id)
            .collect();
    }
    let (leaving, staying): (Vec<_>, Vec<_>) =
        members.iter().partition(|id| ended.contains(id.as_str()));
    if leaving.is_empty() {
        return Ok(false);
    }
    for id in staying {
        if session(api, id)?.is_some_and(|one| one.queue.is_some()) {
            return Ok(false);
        }
    }
    Ok(true)
}

pub fn of_kick(api: &Api, id: &str) -> Costs {
    of_disconnecting(api, ("prefix", id), |one| one.client_id == id)
}

pub fn of_ban(api: &Api, kind: BanKind, value: &str) -> Costs {
    match kind {
        BanKind::Client => of_kick(api, value),
        BanKind::User | BanKind::Address => of_disconnecting(api, (kind.name(), value), |_| true),
    }
}

/// The messages that wait in clean sessions end with their connections.
pub fn of_disconnecting(
    api: &Api,
    filter: (&str, &str),
    is_meant: impl Fn(&Client) -> bool,
) -> Costs {
    let clients: Vec<Client> = all(
        api,
        "/clients",
        &[filter, ("state", "connected"), ("backlog", "1")],
    )?;
    let clean = clients
        .iter()
        .filter(|one| one.session == "live" && is_meant(one));
    let unsent: u64 = clean
        .map(|one| one.queued.saturating_sub(one.inflight))
        .sum();
    let cost = || {
        format!(
            "clients with clean sessions lose {} from their queues",
            counted(unsent, "unsent message")
        )
    };
    Ok(Vec::from_iter((unsent > 0).then(cost)))
}

pub fn of_deleting_retained(api: &Api, topic: &str) -> Costs {
    // The list has no payloads. The command itself refuses a filter.
    if topic.is_empty() || topic.contains(['+', '#']) {
        return Ok(Vec::new());
    }
    let found = all::<Retained>(api, "/retained", &[("filter", topic)])?.into_iter();
    let cost = |one: Retained| {
        format!(
            "this deletes the retained message of {topic} ({}, stored at {})",
            size(one.bytes),
            one.stored_at
        )
    };
    Ok(found.map(cost).collect())
}

pub fn of_removing_sink(api: &Api, name: &str) -> Costs {
    let Some(sink) = named::<Sink>(api, "sinks", name)? else {
        return Ok(Vec::new());
    };
    let mut costs = Vec::from_iter(dead_letters(&sink));
    if sink.queue.messages > 0 {
        let (messages, bytes) = (
            counted(sink.queue.messages, "message"),
            size(sink.queue.bytes),
        );
        costs.push(format!(
            "this deletes {messages} ({bytes}) that the sink {name} has not delivered"
        ));
    } else if let Some(why) = sink.error {
        // A lane that does not answer counts as empty.
        costs.push(format!(
            "the sink {name} is down, so it may hold messages: {}",
            Visible(why)
        ));
    }
    Ok(costs)
}

/// A lane that is above its limit drops messages, as `overflow` says. `asked` is the body of the change.
pub fn of_changing_sink(api: &Api, asked: &Value) -> Costs {
    if !["queue_max_messages", "queue_max_bytes", "overflow"]
        .iter()
        .any(|field| asked.get(field).is_some())
    {
        return Ok(Vec::new());
    }
    let Some(Sink {
        settings,
        queue,
        dead,
        ..
    }) = named(api, "sinks", asked["name"].as_str().unwrap_or_default())?
    else {
        return Ok(Vec::new());
    };
    let known = json!(settings);
    let limits = |field: &str| {
        [&known[field], asked.get(field).unwrap_or(&known[field])]
            .map(|limit| limit.as_u64().unwrap_or(u64::MAX))
    };
    let drops_sooner = asked
        .get("overflow")
        .is_some_and(|overflow| *overflow != known["overflow"] && overflow != "refuse");
    let cuts = |field: &str, used: u64| {
        let [before, after] = limits(field);
        after < before.min(used)
    };
    let mut costs = Vec::new();
    if drops_sooner && queue.messages > 0
        || cuts("queue_max_messages", queue.messages)
        || cuts("queue_max_bytes", queue.bytes)
    {
        costs.push(format!(
            "the sink {} holds {} ({}): with these settings, a full lane drops messages",
            settings.name,
            counted(queue.messages, "message"),
            size(queue.bytes)
        ));
    }
    let [before, after] = limits("queue_max_bytes");
    if after < before && dead > 0 {
        costs.push(format!(
            "the lower limit also counts for {} of the sink {}",
            counted(dead, "dead letter"),
            settings.name
        ));
    }
    Ok(costs)
}

pub fn of_dropping_dead(api: &Api, name: &str) -> Costs {
    let sink = named::<Sink>(api, "sinks", name)?;
    Ok(Vec::from_iter(sink.as_ref().and_then(dead_letters)))
}

fn dead_letters(sink: &Sink) -> Option<String> {
    let (letters, name) = (counted(sink.dead, "dead letter"), &sink.settings.name);
    (sink.dead > 0).then(|| format!("this deletes {letters} of the sink {name}"))
}

/// The length of a list that earlier versions do not have.
fn count_if_known(api: &Api, path: &str) -> Result<u64, CtlError> {
    match all::<serde::de::IgnoredAny>(api, path, &[]) {
        Err(CtlError::Unknown(_)) => Ok(0),
        items => Ok(items?.len() as u64),
    }
}

/// A node that has data refuses to join without `--force`.
pub fn of_forced_join(api: &Api) -> Costs {
    let retained = all::<serde::de::IgnoredAny>(api, "/retained", &[])?.len() as u64;
    let queues = Vec::from_iter(
        all::<Session>(api, "/sessions", &[])?
            .into_iter()
            .filter_map(|one| one.queue),
    );
    let shared: u64 = all::<Share>(api, "/shares", &[])?
        .iter()
        .map(|one| one.messages)
        .sum();
    let held = [
        (retained, "retained message"),
        (queues.len() as u64, "durable session"),
        (
            shared + queues.iter().map(|one| one.messages).sum::<u64>(),
            "queued message",
        ),
        (
            all::<serde::de::IgnoredAny>(api, "/bans", &[])?.len() as u64,
            "ban",
        ),
        (count_if_known(api, "/users")?, "user"),
        (count_if_known(api, "/sinks")?, "sink"),
        (count_if_known(api, "/roles")?, "role"),
    ];
    let held = Vec::from_iter(
        held.into_iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, thing)| counted(count, thing)),
    );
    let cost = || {
        format!(
            "the node gives up {}; its data is set aside, not deleted",
            held.join(", ")
        )
    };
    Ok(Vec::from_iter((!held.is_empty()).then(cost)))
}

/// The command itself reports a queue that does not exist.
pub fn of_lanes(api: &Api, filter: &str) -> Costs {
    let shares = all::<Share>(api, "/shares", &[])?.into_iter();
    let plain = shares.filter(|one| one.filter == filter && one.durable && one.lanes.is_empty());
    let cost = "lanes cannot be removed. They keep no order between publishers. That of each publisher holds at a sole member, or with a hash strategy";
    Ok(plain.map(|_| cost.to_owned()).collect())
}

/// Also looks for a subscription or a retained message that fits the pattern, because a misspelt pattern has none.
pub fn of_pattern(api: &Api, text: &str) -> Costs {
    let known: Page<DeviceTopic> = api.get("/device-topics", &[])?;
    let known = DeviceTopics::parse(&Vec::from_iter(known.items.iter().map(|one| &one.pattern)))
        .unwrap_or_default();
    // The command itself reports a pattern that is invalid, or overlaps another.
    let is_new = |one: &DevicePattern| !known.patterns().contains(one) && known.check(one).is_ok();
    let Some(pattern) = DevicePattern::parse(text).ok().filter(is_new) else {
        return Ok(Vec::new());
    };
    let parts = pattern.filter().as_str().split(['+', '#']);
    let longest = parts
        .max_by_key(|part| part.len())
        .unwrap_or_default()
        .trim_matches('/');
    let page: Page<Subscription> =
        api.get("/subscriptions", &[("filter", longest), ("limit", PAGE)])?;
    let fitting = page
        .items
        .iter()
        .find(|one| pattern.owner_of(&one.filter).is_some());
    let retained: Page<Retained> = api.get(
        "/retained",
        &[("filter", pattern.filter().as_str()), ("limit", "1")],
    )?;
    let hint = match (fitting, retained.items.first()) {
        (Some(one), _) => format!(
            "it fits {}, to which {} subscribes",
            one.filter, one.client_id
        ),
        (None, Some(one)) => format!("it fits the retained message of {}", one.topic),
        (None, None) => {
            "no subscription or retained message was found that fits it, so check its spelling"
                .into()
        }
    };
    let mut costs = vec![format!(
        "the pattern {text} can never be changed or removed, no later pattern may overlap it, and each publish that fits it will \
         cost a commit; {hint}"
    )];
    let status: Status = api.get("/status", &[])?;
    if status
        .survives
        .is_some_and(|survives| survives.nodes.is_none())
    {
        costs.push("a group has no majority now, so publishes and replays that fit the pattern may wait until it is back".into());
    }
    Ok(costs)
}

fn session(api: &Api, id: &str) -> Result<Option<Session>, CtlError> {
    named(api, "sessions", id)
}

/// The command itself reports an unknown name.
fn named<T: DeserializeOwned>(api: &Api, list: &str, name: &str) -> Result<Option<T>, CtlError> {
    match api.get(&format!("/{list}/{}", path_segment(name)), &[]) {
        Err(CtlError::Unknown(_)) => Ok(None),
        found => found.map(Some),
    }
}

/// The items of all pages. Fails if some may be missing.
fn all<T: DeserializeOwned>(
    api: &Api,
    path: &str,
    asked: &[(&str, &str)],
) -> Result<Vec<T>, CtlError> {
    let (mut items, mut cursor) = (Vec::new(), None::<String>);
    let began = Instant::now();
    while began.elapsed() < LIST_MAX {
        let mut query = [asked, &[("limit", PAGE)]].concat();
        query.extend(cursor.as_deref().map(|cursor| ("cursor", cursor)));
        let page: Page<T> = api.get(path, &query)?;
        if !page.missing.is_empty() {
            return Err(CtlError::Refused(page.missing.join("; ")));
        }
        items.extend(page.items);
        if page.next.is_none() || page.next == cursor {
            return Ok(items);
        }
        cursor = page.next;
    }
    Err(CtlError::Refused(format!(
        "{path} lists more than {} items",
        items.len()
    )))
}

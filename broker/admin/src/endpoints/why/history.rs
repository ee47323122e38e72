//! Finds causes in the recent events of a client and in the bans. They explain a client that has no session or no subscription.

use std::net::SocketAddr;

use flotte_api::activity::ClientEvent;
use flotte_api::bans::Ban;
use flotte_api::why::Verdict;
use flotte_core::activity::Kind;
use flotte_core::session::wall_ms;
use flotte_core::state::Shared;

use crate::endpoints::clients::bans;
use crate::time::rfc3339;

/// Several takeovers within this time suggest that two devices have one client id.
const RIVALRY_MS: u64 = 60_000;
/// How many refused or ended subscriptions are named.
const LOST_MAX: usize = 3;

/// What has happened to a client.
#[derive(Default)]
pub(super) struct ClientHistory {
    /// Newest first.
    events: Vec<ClientEvent>,
    /// A ban of its id, its user, or its latest address.
    ban: Option<Ban>,
}

impl ClientHistory {
    pub(super) fn new(
        shared: &Shared,
        id: &str,
        user: Option<&str>,
        events: Vec<ClientEvent>,
    ) -> Self {
        let address = events
            .iter()
            .find_map(|event| event.address.as_deref()?.parse().ok());
        let ban = shared
            .cluster()
            .bans()
            .find(id, user, address.as_ref().map(SocketAddr::ip));
        let ban = ban.map(bans::shown);
        Self { events, ban }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty() && self.ban.is_none()
    }

    pub(super) fn ban(&self) -> Option<String> {
        let ban = self.ban.as_ref()?;
        let (kind, value) = (ban.kind.name(), &ban.value);
        let until = ban.until.as_deref().unwrap_or("the ban is removed");
        let reason = ban
            .reason
            .as_ref()
            .map_or(String::new(), |reason| format!(": {reason}"));
        Some(format!(
            "the {kind} `{value}` is banned until {until}{reason}"
        ))
    }

    /// Why the latest connection was refused, or has ended.
    pub(super) fn last_end(&self) -> Option<(Verdict, String)> {
        let last = self
            .of(&[Kind::Connected, Kind::Refused, Kind::Disconnected])
            .next()?;
        let verdict = if is(last, Kind::Refused) {
            Verdict::Stop
        } else {
            Verdict::Warn
        };
        (!is(last, Kind::Connected)).then(|| (verdict, describe(last)))
    }

    /// A warning if connections with this client id keep closing each other.
    pub(super) fn rivalry(&self) -> Option<String> {
        let since = rfc3339(wall_ms().saturating_sub(RIVALRY_MS));
        let ends = self.of(&[Kind::Disconnected]).filter(|end| end.at >= since);
        let count = ends
            .filter(|end| end.reason.as_deref() == Some("taken_over"))
            .count();
        (count > 1).then(|| {
            format!("its connection was taken over {count} times in the last minute: two devices may have the same client id")
        })
    }

    /// The subscriptions that were refused or ended, and whether a new session has discarded any.
    pub(super) fn lost_subscriptions(&self) -> Vec<String> {
        let ended = self.of(&[Kind::SubscribeRefused, Kind::Unsubscribed]);
        let mut lost: Vec<String> = ended.take(LOST_MAX).map(describe).collect();
        let mut order = self.of(&[Kind::Connected, Kind::Subscribed]);
        let is_new = |event: &ClientEvent| event.session_present == Some(false);
        if order.next().is_some_and(is_new) && order.any(|event| is(event, Kind::Subscribed)) {
            lost.push("it had subscriptions in an earlier session, but this session is new, so it must subscribe again".into());
        }
        lost
    }

    fn of(&self, kinds: &'static [Kind]) -> impl Iterator<Item = &ClientEvent> {
        self.events
            .iter()
            .filter(move |event| kinds.iter().any(|kind| is(event, *kind)))
    }
}

fn is(event: &ClientEvent, kind: Kind) -> bool {
    event.kind == kind.label()
}

fn describe(event: &ClientEvent) -> String {
    let what = event.detail.as_deref().unwrap_or(&event.kind);
    format!("on {} at node {}, {what}", event.at, event.node)
}

//! Restores the subscriptions of a durable session when its client reconnects.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::wire::Subscription as StoredSubscription;
use flotte_mqtt::ByteStr;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::SubscriptionFilter;

use crate::router::{Replay, ReplayProgress};
use crate::session::{Session, Subscription};
use crate::state::Shared;

/// CONNACK waits this long for the routes of a session with at most `ROUTED_MAX` subscriptions. Late routes lose only QoS 0.
const ROUTED_WITHIN: Duration = Duration::from_millis(200);
const ROUTED_MAX: usize = 100;

/// Adds a durable session's subscriptions to this node. Returns the replays that previous connections left unfinished.
pub(super) async fn restore(
    shared: &Shared,
    session: &Arc<Session>,
    stored: Vec<StoredSubscription>,
) -> Vec<Replay> {
    let is_shared = |one: &StoredSubscription| one.filter.starts_with(b"$share/");
    let (shares, ordinary): (Vec<_>, Vec<_>) = stored.into_iter().partition(is_shared);
    let waits = (1..=ROUTED_MAX).contains(&ordinary.len());
    let replays = serve(shared, session, ordinary);
    if waits {
        // QoS 0 messages need the routes to this node, and the client expects them right after it reconnects. The future is boxed
        // because most CONNECTs do not need it.
        let routed = tokio::time::timeout(ROUTED_WITHIN, shared.router.routed(session));
        let _ = Box::pin(routed).await;
    }
    // Shared subscriptions come last, because a member receives messages as soon as it joins.
    if !shares.is_empty() && !session.is_ended() {
        // First of all, so that a subscription without a stored block does not take the block of another.
        for one in &shares {
            if let Some((stored, known)) = session.stored().zip(subscription_from(one)) {
                stored.id_blocks().restore(&known.filter, one.id_block);
            }
        }
        serve(shared, session, shares);
    }
    replays
}

fn serve(shared: &Shared, session: &Arc<Session>, stored: Vec<StoredSubscription>) -> Vec<Replay> {
    let mut replays = Vec::new();
    for one in stored {
        let Some(subscription) = subscription_from(&one) else {
            continue;
        };
        let Subscription {
            filter,
            options,
            id,
        } = subscription;
        session.subscriptions().lock().insert(&filter, options);
        replays.extend(one.replay.map(|replay| Replay {
            session: Arc::clone(session),
            epoch: session.epoch(),
            filter: filter.filter.clone(),
            qos: options.qos,
            id,
            since: session.output().lock().expect_replay(),
            upto: 0,
            bounds: Default::default(),
            has_live_copies: false,
            is_renewal: true,
            progress: Some(ReplayProgress::new(
                replay.since,
                String::from_utf8_lossy(&replay.after).into_owned(),
            )),
        }));
        shared.router.subscribe_again(session, &filter, options, id);
    }
    if let Some(rules) = shared.router.acl().rules() {
        session.reauthorize(&rules);
    }
    replays
}

/// Returns `None` if the record is invalid. That is not expected, because it was validated before the commit.
fn subscription_from(stored: &StoredSubscription) -> Option<Subscription> {
    let text = ByteStr::try_from(stored.filter.clone()).ok()?;
    Some(Subscription {
        filter: SubscriptionFilter::parse(text).ok()?.compact(),
        options: SubscribeOptions::from_byte(u8::try_from(stored.options).ok()?).ok()?,
        id: stored.id,
    })
}

/// Converts a subscription to the record that the cluster stores.
pub(in crate::connection) fn record_of(
    filter: &SubscriptionFilter,
    options: SubscribeOptions,
    id: u32,
) -> StoredSubscription {
    StoredSubscription {
        filter: filter.to_string().into(),
        options: u32::from(options.to_byte()),
        id,
        version: 0,
        replay: None,
        id_block: 0,
    }
}

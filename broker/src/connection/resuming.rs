//! A client whose session the cluster keeps is back: its subscriptions are those that it had.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::wire::Subscription as KeptSubscription;
use flotte_mqtt::ByteStr;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::SubscriptionFilter;

use super::worker::Shared;
use crate::router::{Noted, Replay};
use crate::session::{Session, Subscription};

/// CONNACK waits so long for the routes of a session, if it has no more subscriptions than this. Without them only QoS 0 is lost.
const ROUTED_WITHIN: Duration = Duration::from_millis(200);
const ROUTED_MAX: usize = 100;

/// Has this node serve the subscriptions of a session that the cluster kept. Returns the replays that no former connection has finished.
pub(super) async fn restore(
    shared: &Shared,
    session: &Arc<Session>,
    kept: Vec<KeptSubscription>,
) -> Vec<Replay> {
    let is_shared = |one: &KeptSubscription| one.filter.starts_with(b"$share/");
    let (shares, ordinary): (Vec<_>, Vec<_>) = kept.into_iter().partition(is_shared);
    let waits = (1..=ROUTED_MAX).contains(&ordinary.len());
    let replays = serve(shared, session, ordinary);
    if waits {
        // What comes at QoS 0 follows the routes to this node, and a client that is back expects it at once. Boxed, as most CONNECTs
        // do not come here.
        let routed = tokio::time::timeout(ROUTED_WITHIN, shared.router.routed(session));
        let _ = Box::pin(routed).await;
    }
    // Last, as a member is given messages as soon as it has joined.
    if !shares.is_empty() && !session.is_ended() {
        serve(shared, session, shares);
    }
    replays
}

fn serve(shared: &Shared, session: &Arc<Session>, kept: Vec<KeptSubscription>) -> Vec<Replay> {
    let mut replays = Vec::new();
    for one in kept {
        let Some(subscription) = subscription_from(&one) else {
            continue;
        };
        let Subscription {
            filter,
            options,
            id,
        } = subscription.clone();
        session.subscriptions().lock().insert(subscription);
        replays.extend(one.replay.map(|replay| Replay {
            session: Arc::clone(session),
            epoch: session.epoch(),
            filter: filter.filter.clone(),
            qos: options.qos,
            id,
            since: session.output().lock().expect_replay(),
            upto: 0,
            noted: Some(Noted::new(
                replay.since,
                String::from_utf8_lossy(&replay.after).into_owned(),
            )),
        }));
        shared.router.subscribe_again(session, &filter, options, id);
    }
    if let Some(rules) = shared.router.acl().rules() {
        session.judge_again(&rules);
    }
    replays
}

/// None = it cannot be read; it was checked before it was committed.
fn subscription_from(kept: &KeptSubscription) -> Option<Subscription> {
    let text = ByteStr::try_from(kept.filter.clone()).ok()?;
    Some(Subscription {
        filter: SubscriptionFilter::parse(text).ok()?.compact(),
        options: SubscribeOptions::from_byte(u8::try_from(kept.options).ok()?).ok()?,
        id: kept.id,
    })
}

/// A subscription as the cluster keeps it.
pub(super) fn record_of(
    filter: &SubscriptionFilter,
    options: SubscribeOptions,
    id: u32,
) -> KeptSubscription {
    KeptSubscription {
        filter: filter.to_string().into(),
        options: u32::from(options.to_byte()),
        id,
        version: 0,
        replay: None,
    }
}

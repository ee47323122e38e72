//! `$SYS`: node and cluster statistics under Mosquitto's topic names, sent at QoS 0 to local clients only. A new subscriber gets
//! all values at once, like retained messages, and then the changes. Nothing is replicated or forwarded, and nothing is collected
//! without a subscriber. Shared subscriptions receive none of these values. `client_events` and `presence` differ.

mod census;
mod client_events;
mod load;
mod presence;
mod snapshot;

pub use census::Census;
pub use client_events::publish_client_events;
pub use presence::publish_presence;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_config::sys::Config;
use flotte_mqtt::property::Properties;
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::{TopicFilter, TopicName};
use flotte_mqtt::{ClientId, QoS};
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;

use crate::session::flush_dirty;
use crate::state::Shared;
use load::Loads;
use snapshot::Reading;

/// How long a reading is reused for new subscribers, because collecting it scans all sessions.
const FRESH: Duration = Duration::from_secs(1);

/// The `$SYS` topics of this node.
pub struct Sys {
    shared: Weak<Shared>,
    interval: Duration,
    state: Mutex<State>,
}

struct State {
    loads: Loads,
    /// The reading last sent to subscribers. `None` while there are no subscribers.
    sent: Option<Arc<Reading>>,
    /// The last reading, and when it was taken.
    last: Option<(Instant, Arc<Reading>)>,
}

impl Sys {
    /// Returns `None` if `$SYS` is disabled.
    pub fn new(config: &Config, shared: &Arc<Shared>) -> Option<Arc<Sys>> {
        if config.interval_s == 0 {
            return None;
        }
        let interval = Duration::from_secs(u64::from(config.interval_s));
        Some(Arc::new(Sys {
            shared: Arc::downgrade(shared),
            interval,
            state: Mutex::new(State {
                loads: Loads::new(interval),
                sent: None,
                last: None,
            }),
        }))
    }

    /// Publishes the changed values once per interval.
    pub async fn run(self: Arc<Self>) {
        let mut tick = tokio::time::interval(self.interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let Some(shared) = self.shared.upgrade() else {
                return;
            };
            self.turn(&shared);
        }
    }

    fn turn(&self, shared: &Arc<Shared>) {
        let mut state = self.state.lock();
        state.loads.turn(&load::Totals::now());
        if !shared.router.has_sys_subscribers() {
            (state.sent, state.last) = (None, None);
            return;
        }
        let reading = Arc::new(Reading::gather(shared, &state.loads));
        state.last = Some((Instant::now(), Arc::clone(&reading)));
        // Send only changes: each subscriber received all values when it subscribed.
        let sent = state.sent.replace(Arc::clone(&reading));
        drop(state);
        let Some(sent) = sent else { return };
        for (topic, value) in reading.changes_since(&sent) {
            if let Ok(topic) = TopicName::try_from(topic) {
                shared
                    .router
                    .deliver_all(&message(topic, value.clone()).into());
            }
        }
        flush_dirty(shared.cluster().lease());
    }

    /// The current values that match the filter of a new subscription.
    pub fn matching(&self, filter: &TopicFilter) -> Vec<Message> {
        let Some(shared) = self.shared.upgrade() else {
            return Vec::new();
        };
        let reading = self.fresh(&shared);
        reading
            .values()
            .filter_map(|(topic, value)| Some((TopicName::try_from(topic).ok()?, value.clone())))
            .filter(|(topic, _)| filter.matches(topic))
            .map(|(topic, value)| message(topic, value))
            .collect()
    }

    fn fresh(&self, shared: &Arc<Shared>) -> Arc<Reading> {
        let mut state = self.state.lock();
        let reading = match &state.last {
            Some((at, reading)) if at.elapsed() < FRESH => Arc::clone(reading),
            _ => {
                let reading = Arc::new(Reading::gather(shared, &state.loads));
                state.last = Some((Instant::now(), Arc::clone(&reading)));
                reading
            }
        };
        state.sent.get_or_insert_with(|| Arc::clone(&reading));
        reading
    }
}

fn message(topic: TopicName, payload: Bytes) -> Message {
    Message {
        topic,
        payload,
        properties: Properties::new(),
        qos: QoS::AtMostOnce,
        retain: true,
        publisher: ClientId::default(),
        expires_at_ms: None,
        is_ordered: false,
    }
}

//! Lets sinks publish through the router of this node.

use std::sync::Arc;
use std::time::Duration;

use flotte_api::sinks::SinkRecord;
use flotte_core::direct::{self, Direct, limits, sender};
use flotte_core::router::{Outgoing, properties_from};
use flotte_core::state::Shared;
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicFilter;
use flotte_sink::{Outlet, Output, Secrets, Surroundings, Unpublished, time_of_output};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::context::Context;
use crate::queries;

const READ_WITHIN: Duration = Duration::from_secs(5);
const ANSWER_WITHIN: Duration = Duration::from_millis(250);
/// Before each batch, while the node is short of memory.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(250);

struct Node(Arc<Shared>);

/// Asks a node whether a sink should wait for its subscribers.
#[derive(Serialize, Deserialize)]
pub(crate) struct HoldsBack {
    sink: String,
}

impl queries::Query for HoldsBack {
    const NAME: &'static str = "holds_back";
    type Answer = bool;

    async fn answer(self, context: Context) -> bool {
        context.shared.router.filling.holds_back(&self.sink)
    }
}

/// What this node gives to its sinks.
pub fn surroundings(shared: &Arc<Shared>) -> Surroundings {
    Surroundings {
        secrets: Secrets(shared.config.sinks.secrets_dir.clone()),
        outlet: Arc::new(Node(Arc::clone(shared))),
    }
}

impl Outlet for Node {
    /// The sender of an output is the client that has sent the original.
    fn prepare(&self, message: &mut Message, original: &SinkRecord) -> Result<(), String> {
        let (client, user) = (&original.clientid, original.username.as_deref());
        let config = &self.0.config;
        if config.mqtt.sender_properties && !sender::is_named(&message.properties, client, user) {
            sender::append(&mut message.properties, client, user);
        }
        limits::check(message, config).map_err(|excess| excess.to_string())
    }

    fn publish(&self, outputs: Vec<Output>) -> BoxFuture<'_, Vec<Result<(), Unpublished>>> {
        let wait = |why: &str| vec![Err(Unpublished::ForNow(why.into()))];
        Box::pin(async move {
            if self.0.admission.is_short_of_memory() {
                // To stop would block the alarms of clients at healthy nodes, and would free no memory.
                sleep(SHORTAGE_PAUSE).await;
            }
            let mut messages = Vec::with_capacity(outputs.len());
            for output in outputs {
                let mut direct = Direct::from(Outgoing {
                    origin: Some(output.origin),
                    ..output.message.into()
                });
                if let Some(time_ms) = output.resent_from_ms.filter(|_| direct.message.retain)
                    && timeout(READ_WITHIN, self.yield_to_newer(&mut direct, time_ms))
                        .await
                        .is_err()
                {
                    return wait("a retained message cannot be read: see `flotte ctl status`");
                }
                messages.push(direct);
            }
            let outcomes = direct::publish(&self.0, messages).await.into_iter();
            outcomes
                .map(|outcome| outcome.map(drop).map_err(unpublished))
                .collect()
        })
    }

    fn is_too_fast<'a>(&'a self, sink: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let query = HoldsBack { sink: sink.into() };
            let answers = queries::ask_all_within(&self.0, &query, ANSWER_WITHIN).await;
            answers.given.iter().any(|(_, holds_back)| *holds_back)
        })
    }
}

impl Node {
    /// The output of a message from `time_ms` may only replace the retained message that is there now, and only if that is older.
    async fn yield_to_newer(&self, direct: &mut Direct, time_ms: u64) {
        let store = self.0.cluster().retained();
        let Ok(filter) = TopicFilter::try_from(direct.message.topic.as_str()) else {
            return;
        };
        let mut bounds = store.bounds(&filter);
        let _ = self.0.cluster().read_index().await;
        store.fix_bounds(&mut bounds).await;
        let found = store.read(&filter, &bounds, None, 1).await.found.pop();
        direct.replaces_up_to = Some(found.as_ref().map_or(0, |found| found.retained.index()));
        if let Some(stored) = found.map(|found| found.retained) {
            let properties = properties_from(stored.properties().to_vec().into());
            let of_original = properties.as_ref().and_then(time_of_output);
            direct.message.content.retain = of_original.unwrap_or(store.date_ms(&stored)) < time_ms;
        }
    }
}

fn unpublished(failure: direct::Failure) -> Unpublished {
    if failure.is_refusal() {
        Unpublished::Refused(failure.to_string())
    } else {
        Unpublished::ForNow(failure.to_string())
    }
}

//! Starts, reads and ends the traces of this node, at the request of any node. A trace has its own clock at each node, so it ends
//! even if the node that started it is gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotte_api::activity::{Trace, TraceRecord};
use flotte_core::activity::{Recording, Subject};
use flotte_core::state::Shared;
use flotte_mqtt::topic::TopicFilter;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::erased;
use crate::queries::paging::LIMIT_MAX;
use crate::queries::{ANSWER_BYTES_MAX, Query};

/// How long a trace can be read after it has stopped.
const RETENTION: Duration = Duration::from_secs(3_600);

/// Starts a trace. The answer is `false` if the node has no capacity for it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StartTrace {
    pub(crate) trace: Trace,
    pub(crate) duration_s: u32,
    /// The finished traces that it evicts.
    pub(crate) replaces: Vec<String>,
}

/// Asks for all traces of a node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListTraces {}

/// Asks for a trace and some of its records. The answer is `None` if the node does not have the trace.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadTrace {
    pub(crate) id: String,
    /// How many records of each node, by name, were read before.
    pub(crate) read: BTreeMap<String, usize>,
    pub(crate) limit: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TracePart {
    /// Taken after the records.
    pub(crate) trace: Trace,
    pub(crate) records: Vec<TraceRecord>,
}

/// Deletes a trace. The answer says whether the node had it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeleteTrace {
    pub(crate) id: String,
}

impl Query for StartTrace {
    const NAME: &'static str = "trace_start";
    type Answer = bool;

    async fn answer(self, context: Context) -> bool {
        let (shared, client) = (context.shared, self.trace.client.clone());
        let topic = self.trace.topic.as_deref();
        let filter = topic.and_then(|text| TopicFilter::try_from(text).ok());
        let subject = client.clone().map(Subject::Client);
        let Some(subject) = subject.or(filter.map(Subject::Topic)) else {
            return false;
        };
        for id in &self.replaces {
            shared.router.taps().delete_trace(id);
        }
        let trace = Arc::new(Recording::new(subject, self.trace));
        if !shared.router.taps().add_trace(&trace) {
            return false;
        }
        let duration = Duration::from_secs(self.duration_s.into());
        erased::detach(end_in_time(Arc::clone(&shared), trace, duration));
        refresh_sessions(&shared, client).await;
        true
    }
}

async fn end_in_time(shared: Arc<Shared>, trace: Arc<Recording>, duration: Duration) {
    let _ = tokio::time::timeout(duration, trace.stopped.cancelled()).await;
    trace.stop();
    shared.router.taps().trace_stopped();
    refresh_sessions(&shared, trace.state().client).await;
    let _ = tokio::time::timeout(RETENTION, trace.deleted.cancelled()).await;
    shared.router.taps().delete_trace(trace.id());
}

/// Gives the running traces to the session of one client, or to all sessions. A later connection takes them itself.
async fn refresh_sessions(shared: &Arc<Shared>, client: Option<String>) {
    let shared = Arc::clone(shared);
    let refreshed = erased::spawn_blocking(move || {
        let sessions = match client {
            Some(client) => Vec::from_iter(shared.registry.find(&client)),
            None => shared.registry.all(),
        };
        for session in sessions {
            shared.refresh_traces(&session);
        }
    });
    let _ = refreshed.await;
}

impl Query for ListTraces {
    const NAME: &'static str = "trace_list";
    type Answer = Vec<Trace>;

    async fn answer(self, context: Context) -> Vec<Trace> {
        let traces = context.shared.router.taps().traces();
        traces.iter().map(|trace| trace.state()).collect()
    }
}

impl Query for ReadTrace {
    const NAME: &'static str = "trace_read";
    type Answer = Option<TracePart>;

    async fn answer(self, context: Context) -> Option<TracePart> {
        let traces = context.shared.router.taps().traces();
        let trace = traces.iter().find(|trace| trace.id() == self.id)?;
        let node = context.shared.cluster().nodes().node_name();
        let from = self.read.get(&node).copied().unwrap_or(0);
        let mut records = trace.read(from, self.limit.min(LIMIT_MAX), ANSWER_BYTES_MAX);
        for record in &mut records {
            record.node.clone_from(&node);
        }
        let trace = trace.state();
        Some(TracePart { trace, records })
    }
}

impl Query for DeleteTrace {
    const NAME: &'static str = "trace_delete";
    type Answer = bool;

    async fn answer(self, context: Context) -> bool {
        context.shared.router.taps().delete_trace(&self.id)
    }
}

//! Tries the condition and the templates of a sink on one message.

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use flotte_api::sinks::{Rendered, SampleMessage};
use flotte_mqtt::topic::TopicName;
use flotte_sink::{Trial, settings_of};
use serde_json::json;

use super::{find, plan_of};
use crate::context::Context;
use crate::endpoints::changes::invalid;
use crate::endpoints::messages::publish_check;
use crate::erased;
use crate::server::audit::Summary;

pub(crate) async fn render(
    State(context): State<Context>,
    Path(name): Path<String>,
    Json(sample): Json<SampleMessage>,
) -> Result<Response, Response> {
    let sink = find(&context.shared, &name)?;
    let plan = settings_of(&sink).and_then(|settings| plan_of(&context.shared, settings));
    let plan = plan.map_err(|why| invalid(&why))?;
    let topic = TopicName::try_from(sample.topic.as_str());
    let payload = publish_check::payload(sample.payload, sample.payload_base64);
    let trial = Trial {
        topic: topic.map_err(|why| invalid(&format!("`topic`: {why}")))?,
        payload: payload.map_err(|why| invalid(&why.detail))?,
        retain: sample.retain,
        client: sample.clientid.unwrap_or_default(),
        user: sample.username,
    };
    let summary = json!({ "bytes": trial.payload.len(), "topic": sample.topic });
    let matched = sink.filter_of(&trial.topic).is_some();
    let rendered = erased::spawn_blocking(move || trial.run(&plan)).await;
    let rendered = rendered.map_err(|why| invalid(&why.to_string()))?;
    let summary = Extension(Summary(summary.to_string()));
    Ok((
        summary,
        Json(Rendered {
            matched,
            ..rendered
        }),
    )
        .into_response())
}

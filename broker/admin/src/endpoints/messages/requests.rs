//! The API to ask a device: a subscription, then a publish, then a wait. One deadline covers all three.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use flotte_api::publish::{Payload, Publish};
use flotte_api::requests::{ANSWER_BYTES_MAX, DeviceAnswer, DeviceRequest, TIMEOUT_MS_MAX};
use flotte_api::retained::MessageProperties;
use flotte_core::direct::limits;
use flotte_core::router::{Outgoing, deadline};
use flotte_core::session::now_ms;
use flotte_core::state::Shared;
use flotte_mqtt::packet;
use flotte_mqtt::property::Property;
use flotte_mqtt::topic::Mountpoint;
use flotte_requests::{Expectation, Matcher, Refusal};
use metrics::{counter, histogram};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::publish_check::{self, Invalid};
use super::sending::{self, Failure, Report};
use super::upload::{self, Turn};
use crate::context::Context;
use crate::problem::{ErrorKind, problem_with};
use crate::server::audit::Summary;
use crate::server::route::{Endpoint, uploaded};
use crate::server::slots::Slot;

/// The commands on their way may have this many units, including those whose requests have timed out. Each takes at least one.
const PENDING_UNITS: u32 = 4_096;
const UNIT_BYTES: usize = 16 << 10;

/// A valid request.
struct Command {
    message: Outgoing,
    /// With the mountpoint.
    response_topic: String,
    matcher: Matcher,
    deadline: Instant,
}

pub(crate) fn endpoint() -> Endpoint {
    let pending = Arc::new(Semaphore::new(PENDING_UNITS as usize));
    let handler =
        move |State(context): State<Context>,
              Extension(slot): Extension<Arc<Slot>>,
              request: Request| { handle(context, Arc::clone(&pending), slot, request) };
    uploaded(handler)
}

async fn handle(
    context: Context,
    pending: Arc<Semaphore>,
    slot: Arc<Slot>,
    request: Request,
) -> Response {
    let Some(_place) = slot.admit_request().await else {
        let detail = "too many requests wait at this node: see `admin.requests_max` and the limit of open files";
        return failed(Report::unsent(
            StatusCode::TOO_MANY_REQUESTS,
            ErrorKind::TooManyRequests,
            detail,
        ));
    };
    let (shared, began) = (Arc::clone(&context.shared), Instant::now());
    let check = move |mut asked: DeviceRequest| {
        let payload = publish_check::payload(asked.payload.take(), asked.payload_base64.take())?;
        let summary = json!({ "bytes": payload.len(), "qos": asked.qos, "response_topic": asked.response_topic, "topic": asked.topic });
        Ok((
            Summary(summary.to_string()),
            Command::new(asked, payload, &shared, began),
        ))
    };
    let ((summary, command), turn) =
        match upload::read(request, &context.shared.config, check).await {
            Ok(read) => read,
            Err(invalid) => return failed(Failure::Invalid(invalid).report()),
        };
    let command = command.map_err(|invalid| Failure::Invalid(invalid).report());
    let asked = async { command?.ask(&context, pending, turn, &slot).await };
    let response = asked
        .await
        .map_or_else(failed, |answer| answered(&answer, began));
    (Extension(summary), response).into_response()
}

impl Command {
    fn new(
        asked: DeviceRequest,
        payload: Bytes,
        shared: &Shared,
        began: Instant,
    ) -> Result<Self, Invalid> {
        if !(1..=TIMEOUT_MS_MAX).contains(&asked.timeout_ms) {
            return Err(Invalid::field(
                "timeout_ms",
                format!("use 1 to {TIMEOUT_MS_MAX}"),
            ));
        }
        if asked.response_topic == asked.topic {
            return Err(Invalid::field(
                "response_topic",
                "it must differ from `topic`, or the command would be its own answer",
            ));
        }
        let mountpoint = asked.mountpoint.as_deref().filter(|text| !text.is_empty());
        let mountpoint = mountpoint.map(Mountpoint::parse).transpose();
        let mountpoint = mountpoint.map_err(|why| Invalid::field("mountpoint", why))?;
        let whole = |field, text: &str| {
            publish_check::topic(field, text, mountpoint.as_ref(), &shared.config)
        };
        let (topic, response_topic) = (
            whole("topic", &asked.topic)?,
            whole("response_topic", &asked.response_topic)?,
        );
        let deadline = began + Duration::from_millis(asked.timeout_ms.into());
        let left_ms = deadline
            .saturating_duration_since(Instant::now())
            .as_millis() as u64;
        let correlation_data =
            deadline::correlation_data(shared.cluster(), topic.as_str(), left_ms);
        let matcher = match asked.matching.as_deref() {
            None | Some("correlation") => Ok(Matcher::Correlation(correlation_data.clone())),
            Some("any") => Ok(Matcher::Any),
            Some(pointer) if pointer.starts_with('/') => Matcher::of_pointer(pointer, &payload),
            Some(_) => Err("use `correlation`, `any`, or a JSON pointer such as `/id`".into()),
        };
        let publish = Publish {
            qos: asked.qos,
            content_type: asked.content_type,
            response_topic: Some(asked.response_topic),
            user_properties: asked.user_properties,
            ..Publish::default()
        };
        let mut message = publish_check::message_to(topic, &publish, payload, &shared.config)?;
        message.content.expires_at_ms = Some(now_ms() + left_ms);
        (message.content.properties).push(Property::CorrelationData(correlation_data));
        limits::check(&message, &shared.config)?;
        Ok(Self {
            message,
            response_topic: response_topic.as_str().into(),
            matcher: matcher.map_err(|why| Invalid::field("match", why))?,
            deadline,
        })
    }

    /// A caller that hangs up frees its place.
    async fn ask(
        self,
        context: &Context,
        pending: Arc<Semaphore>,
        turn: Turn,
        slot: &Slot,
    ) -> Result<packet::Publish, Report> {
        sending::check_node(&context.shared, &self.message).map_err(Failure::report)?;
        let expected = context
            .inbox
            .expect(&self.response_topic, self.matcher.clone());
        let mut expected = expected.map_err(|why| refused(why, Some(false)))?;
        let (deadline, mut is_published) = (self.deadline, Some(false));
        let exchange = self.exchange(
            &context.shared,
            &mut expected,
            pending,
            turn,
            &mut is_published,
        );
        let detail = match slot
            .closed
            .run_until_cancelled(timeout_at(deadline, exchange))
            .await
        {
            Some(Ok(result)) => return result,
            None => "the caller has hung up",
            Some(Err(_)) if is_published == Some(false) => {
                "the command was not sent within `timeout_ms`: see `flotte ctl status`"
            }
            Some(Err(_)) if expected.strays() > 0 => {
                "messages have come on `response_topic`, but none fits `match`; a device with MQTT 3.1.1 needs a pointer or `any`. \
                 The device may have run the command"
            }
            Some(Err(_)) => {
                "no answer has come within `timeout_ms`. The device may have run the command"
            }
        };
        Err(Report {
            is_published,
            ..Report::unsure(StatusCode::GATEWAY_TIMEOUT, ErrorKind::DeviceSilent, detail)
        })
    }

    async fn exchange(
        self,
        shared: &Arc<Shared>,
        expected: &mut Expectation,
        pending: Arc<Semaphore>,
        turn: Turn,
        is_published: &mut Option<bool>,
    ) -> Result<packet::Publish, Report> {
        expected
            .subscribed()
            .await
            .map_err(|why| refused(why, Some(false)))?;
        let units = PENDING_UNITS.min(1 + (self.message.held_bytes() / UNIT_BYTES) as u32);
        let permit = pending.acquire_many_owned(units).await;
        let permit = permit.map_err(|_| Failure::Busy.report())?;
        drop(turn);
        if self.message.is_expired(now_ms()) {
            return std::future::pending().await;
        }
        expected.begin();
        *is_published = None;
        let mut answer = pin!(expected.answer());
        // An answer wins, also over an error of the publish.
        let is_matched = tokio::select! {
            biased;
            answer = &mut answer => return answer.map_err(|why| refused(why, None)),
            sent = sending::send(Arc::clone(shared), permit, self.message) => sent.map_err(Failure::report)?,
        };
        if !is_matched {
            let detail = "no subscription matches `topic`, so nobody has got the command";
            return Err(Report::unsent(
                StatusCode::NOT_FOUND,
                ErrorKind::NoSubscriber,
                detail,
            ));
        }
        *is_published = Some(true);
        answer.await.map_err(|why| refused(why, Some(true)))
    }
}

fn refused(why: Refusal, is_published: Option<bool>) -> Report {
    let (status, kind) = match why {
        Refusal::InUse => (StatusCode::CONFLICT, ErrorKind::ResponseTopicInUse),
        Refusal::NotServing if is_published == Some(false) => {
            (StatusCode::SERVICE_UNAVAILABLE, ErrorKind::NotPublished)
        }
        Refusal::NotServing => (StatusCode::SERVICE_UNAVAILABLE, ErrorKind::NotConfirmed),
    };
    Report {
        is_published,
        ..Report::unsure(status, kind, why)
    }
}

fn answered(answer: &packet::Publish, began: Instant) -> Response {
    let bytes = answer.payload.len();
    if bytes > ANSWER_BYTES_MAX {
        let detail = format!(
            "the device has answered with {bytes} bytes, and the limit is {ANSWER_BYTES_MAX}"
        );
        return failed(Report {
            is_published: Some(true),
            ..Report::unsure(StatusCode::BAD_GATEWAY, ErrorKind::AnswerTooLarge, detail)
        });
    }
    counter!("flotte_requests_total", "result" => "answered").increment(1);
    histogram!("flotte_request_seconds").record(began.elapsed());
    Json(DeviceAnswer {
        topic: answer.topic.to_string(),
        payload: Payload::new(&answer.payload),
        properties: MessageProperties::of(&answer.properties),
        elapsed_ms: began.elapsed().as_millis() as u64,
    })
    .into_response()
}

fn failed(report: Report) -> Response {
    let result = match report.kind {
        ErrorKind::DeviceSilent => "timeout",
        ErrorKind::NoSubscriber => "unmatched",
        _ => "refused",
    };
    counter!("flotte_requests_total", "result" => result).increment(1);
    let more = json!({ "published": report.is_published });
    problem_with(report.status, report.kind, &report.detail, more)
}

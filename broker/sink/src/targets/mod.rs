//! What all targets outside the cluster have in common.

mod hosts;
mod http;
mod kafka;
mod postgres;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use flotte_api::sinks::SinkSettings;
use flotte_text::visible;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};

use crate::batch::{Item, Progress, set_progress};
use crate::course::Answer;
use crate::pool::Sharing;
use crate::secrets::Secrets;
use crate::template::Variables;

const ERROR_CHARS_MAX: usize = 400;

/// It does nothing until it is polled.
pub(crate) type Connecting = BoxFuture<'static, Result<Box<dyn Connection>, String>>;

/// The checked address of a service.
pub(crate) trait Target: Send + Sync {
    /// Reads the files of the target; blocks.
    fn load(self: Arc<Self>, secrets: &Secrets) -> Result<Connecting, String>;

    fn sharing(&self) -> Sharing;

    /// Tells whether [`Target::address`] does anything.
    fn has_templates(&self) -> bool {
        false
    }

    /// Sets the place and the key of an item. An error makes it a dead letter.
    fn address(&self, _: &mut Item, _: &Variables) -> Result<(), String> {
        Ok(())
    }

    /// Tells whether a node of 0.5.0 would refuse these settings, also without templates.
    fn is_new(&self) -> bool;

    /// The target has stored a batch, but has asked for no further one before this time.
    fn paused_until(&self) -> Option<Instant> {
        None
    }
}

/// It is dropped after a timeout.
pub(crate) trait Connection: Send {
    /// Sends at least one item, in one request or more, and sets the [`Progress`] of each. It begins no
    /// further request after a failure, or after `until`. The first item that is not stored must be among those that have failed.
    fn send<'a>(
        &'a mut self,
        items: &'a mut [Item],
        until: Instant,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Checks what it can without storing a record.
    fn test(&mut self) -> BoxFuture<'_, Result<Tested, Failure>>;

    /// A connection closes after a failure that new secrets or addresses may mend.
    fn is_open(&self) -> bool;
}

/// A test that has passed.
#[derive(Debug, Default)]
pub struct Tested {
    /// What it could not check.
    pub unchecked: Option<String>,
}

impl Tested {
    fn except(unchecked: impl Display) -> Self {
        Self {
            unchecked: Some(shortened(&unchecked.to_string())),
        }
    }
}

/// Why a target has not taken a batch.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub why: String,
    pub answer: Answer,
    /// The target says that [`Item::place`] is the cause. So all items with that place would fail.
    pub is_of_place: bool,
}

impl Failure {
    /// Tells whether the places of the failed records take nothing, and no further evidence is needed.
    pub fn is_for_good(&self) -> bool {
        self.is_of_place && self.answer == Answer::Unsendable
    }

    pub fn new(answer: Answer, why: impl Display) -> Self {
        Self {
            why: shortened(&why.to_string()),
            answer,
            is_of_place: false,
        }
    }

    pub fn away(why: impl Display) -> Self {
        Self::new(Answer::Away, why)
    }

    pub fn timeout(answer: Answer, limit: Duration) -> Self {
        Self::new(
            answer,
            format!("timeout: no answer within {} ms", limit.as_millis()),
        )
    }

    fn is_refusal(&self) -> bool {
        matches!(self.answer, Answer::Refused | Answer::Unsendable)
    }

    /// Refuses a batch for which the target would only close its connection.
    fn if_larger(items: &mut [Item], bytes_max: usize) -> Result<(), Self> {
        if items.iter().map(|item| item.encoded.len()).sum::<usize>() <= bytes_max {
            return Ok(());
        }
        set_progress(items, Progress::Sent);
        let why = format!("the record has more than {bytes_max} bytes");
        Err(Self::new(Answer::Unsendable, why))
    }
}

pub(crate) fn of(settings: &SinkSettings, timeout: Duration) -> Result<Arc<dyn Target>, String> {
    Ok(
        match (
            &settings.http,
            &settings.postgres,
            &settings.kafka,
            &settings.publish,
        ) {
            (Some(one), None, None, None) => Arc::new(http::Service::new(one)?),
            (None, Some(one), None, None) => Arc::new(postgres::Database::new(one)?),
            (None, None, Some(one), None) => Arc::new(kafka::Kafka::new(one, timeout)?),
            _ => {
                return Err(
                    "a sink needs exactly one target: `http`, `postgres`, `kafka` or `publish`"
                        .into(),
                );
            }
        },
    )
}

/// A target that does not connect or pass a test within `limit` is away.
pub(crate) async fn within<T>(
    limit: Duration,
    step: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let result = timeout(limit, step).await;
    result.map_err(|_| Failure::timeout(Answer::Away, limit))?
}

/// Makes one short line of an error, which may quote a client or a target.
pub(crate) fn shortened(error: &str) -> String {
    visible::cut(error.trim(), ERROR_CHARS_MAX)
}

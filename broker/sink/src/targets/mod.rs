//! What all kinds of target have in common.

mod http;
mod kafka;
mod kafka_quota;
mod postgres;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use flotte_api::sinks::SinkSettings;
use flotte_text::visible;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::batch::Item;
use crate::course::Answer;
use crate::secrets::Secrets;

const ERROR_CHARS_MAX: usize = 400;

/// It does nothing until it is polled.
pub(crate) type Connecting = BoxFuture<'static, Result<Box<dyn Connection>, String>>;

/// The checked address of a service.
pub(crate) trait Target: Send + Sync {
    /// Reads the files of the target; blocks.
    fn load(self: Arc<Self>, secrets: &Secrets) -> Result<Connecting, String>;
}

/// The connection of one lane. It is dropped after any failure but a refusal.
pub(crate) trait Connection: Send {
    /// Succeeds only when the target has stored all items. An empty batch is a test, and stores nothing.
    fn send<'a>(&'a mut self, items: &'a [Item]) -> BoxFuture<'a, Result<(), Failure>>;

    fn is_open(&self) -> bool {
        true
    }
}

/// Why a target has not taken a batch.
#[derive(Debug)]
pub(crate) struct Failure {
    pub why: String,
    pub answer: Answer,
}

impl Failure {
    pub fn new(answer: Answer, why: impl Display) -> Self {
        Self {
            why: shortened(&why.to_string()),
            answer,
        }
    }

    pub fn away(why: impl Display) -> Self {
        Self::new(Answer::Away, why)
    }

    /// Refuses a batch for which the target would only close its connection.
    fn if_larger(items: &[Item], bytes_max: usize) -> Result<(), Self> {
        if items.iter().map(|item| item.encoded.len()).sum::<usize>() <= bytes_max {
            return Ok(());
        }
        let why = format!("the record has more than {bytes_max} bytes");
        Err(Self::new(Answer::Unsendable, why))
    }
}

pub(crate) fn of(settings: &SinkSettings) -> Result<Arc<dyn Target>, String> {
    Ok(
        match (&settings.http, &settings.postgres, &settings.kafka) {
            (Some(one), None, None) => Arc::new(http::Service::new(one)?),
            (None, Some(one), None) => Arc::new(postgres::Database::new(one)?),
            (None, None, Some(one)) => Arc::new(kafka::Topic::new(one)?),
            _ => {
                return Err(
                    "a sink needs exactly one target: `http`, `postgres` or `kafka`".into(),
                );
            }
        },
    )
}

/// Fails with `answer` if an attempt takes longer than `limit`, from `began` on.
pub(crate) async fn within<T>(
    began: Instant,
    limit: Duration,
    answer: Answer,
    attempt: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let why = || format!("timeout: no answer within {} ms", limit.as_millis());
    let result = timeout_at(began + limit, attempt).await;
    result.map_err(|_| Failure::new(answer, why()))?
}

/// Makes one short line of an error, which may quote a client or a target.
pub(crate) fn shortened(error: &str) -> String {
    visible::cut(error.trim(), ERROR_CHARS_MAX)
}

//! The settings of a sink, checked and ready for use.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use flotte_api::sinks::{HttpFormat, HttpTarget, KafkaValue, SinkOverflow, SinkSettings};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::sinks::{LaneId, Sink};
use flotte_cluster::wire::{Overflow, QueueLimits};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::batch::Item;
use crate::course::Health;
use crate::pool::{Loan, Pool};
use crate::secrets::Secrets;
use crate::targets::{self, Connection, Failure, Target, Tested, within};
use crate::template::{Escape, Template, Variables};

/// What all lanes of a sink on one node share.
pub struct Plan {
    pub settings: SinkSettings,
    pub(crate) health: Mutex<Health>,
    /// Each attempt holds it. One that needs the target alone holds it for writing.
    pub(crate) turns: RwLock<()>,
    template: Option<Template>,
    target: Arc<dyn Target>,
    pool: Arc<Pool>,
    secrets: Secrets,
}

pub(crate) enum Encoded {
    Ready,
    /// The template has written nothing.
    LeftOut,
}

/// Fails if a newer version has written the settings.
pub fn settings_of(sink: &Sink) -> Result<SinkSettings, String> {
    let settings = serde_json::from_str(&sink.record.settings)
        .map_err(|error| format!("this version cannot read the sink's settings: {error}"))?;
    Ok(SinkSettings {
        paused: sink.record.paused,
        ..settings
    })
}

impl Plan {
    /// Checks all that needs no file and no connection. An error names the field.
    pub fn new(mut settings: SinkSettings, secrets: Secrets) -> Result<Self, String> {
        check(
            "batch_max_messages",
            settings.batch_max_messages.into(),
            1..=5_000,
        )?;
        check(
            "batch_max_bytes",
            settings.batch_max_bytes.into(),
            1..=64 << 20,
        )?;
        check("batch_wait_ms", settings.batch_wait_ms.into(), 0..=60_000)?;
        check("timeout_ms", settings.timeout_ms.into(), 1..=600_000)?;
        check(
            "queue_max_messages",
            settings.queue_max_messages.unwrap_or(1).into(),
            1..=u32::MAX.into(),
        )?;
        check("queue_max_bytes", settings.queue_max_bytes, 1..=1 << 53)?;
        let mut template = None;
        if let Some(http) = &mut settings.http {
            http.format.get_or_insert(if http.template.is_some() {
                HttpFormat::Lines
            } else {
                HttpFormat::Json
            });
            template = body_template(http)?;
        }
        let target = targets::of(&settings, Duration::from_millis(settings.timeout_ms.into()))?;
        Ok(Self {
            pool: Pool::new(target.sharing()),
            target,
            settings,
            health: Mutex::default(),
            turns: RwLock::default(),
            template,
            secrets,
        })
    }

    /// The feature level from which all nodes can run the sink.
    pub fn level(&self) -> FeatureLevel {
        let is_new = self.template.as_ref().is_some_and(|one| one.is_new);
        if is_new || self.target.is_new() || self.target.has_templates() {
            FeatureLevel::SINK_OPTIONS
        } else {
            FeatureLevel::SINKS
        }
    }

    /// The limits of one of the sink's lanes.
    pub fn limits(&self, lane: &[u8]) -> QueueLimits {
        let is_dead = LaneId::is_dead(lane);
        let overflow = match self.settings.overflow {
            _ if is_dead => Overflow::Refuse,
            SinkOverflow::DropOld => Overflow::DropOld,
            SinkOverflow::DropNew => Overflow::DropNew,
            SinkOverflow::Refuse => Overflow::Refuse,
        };
        QueueLimits {
            messages: self
                .settings
                .queue_max_messages
                .filter(|_| !is_dead)
                .unwrap_or(u32::MAX),
            bytes: self.settings.queue_max_bytes,
            overflow: overflow.into(),
            ..QueueLimits::default()
        }
    }

    /// Checks that this node can use the files of the sink.
    pub fn check_files(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { self.load().await.map(drop).map_err(|failure| failure.why) })
    }

    /// Connects and stores no record, within `limit` or the timeout of the sink.
    pub fn test(&self, limit: Duration) -> BoxFuture<'_, Result<Tested, String>> {
        Box::pin(async move {
            let attempt = async { self.connect().await?.test().await };
            let tested = within(limit.min(self.timeout()), attempt).await;
            tested.map_err(|failure| failure.why)
        })
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.settings.timeout_ms.into())
    }

    /// Waits for a connection. The timeout of a batch does not count that wait.
    pub(crate) async fn borrow(&self) -> Result<Loan, Failure> {
        self.pool
            .borrow(|| within(self.timeout(), self.connect()))
            .await
    }

    pub(crate) fn paused_until(&self) -> Option<Instant> {
        self.target.paused_until().filter(|at| Instant::now() < *at)
    }

    /// Gives an item its bytes and its address. An error makes it a dead letter.
    pub(crate) fn encode(&self, item: &mut Item) -> Result<Encoded, String> {
        let payload = item.stamped.message.payload.clone();
        let record =
            (self.template.is_some() || self.target.has_templates()).then(|| item.stamped.record());
        let variables = (record
            .as_ref()
            .map(|record| Variables::new(record, &payload)))
        .transpose()?;
        let value = self.settings.kafka.as_ref().and_then(|kafka| kafka.value);
        item.encoded =
            if let Some((template, variables)) = self.template.as_ref().zip(variables.as_ref()) {
                match template.render(variables)? {
                    text if text.is_empty() => return Ok(Encoded::LeftOut),
                    text => text.into(),
                }
            } else if value == Some(KafkaValue::Payload) {
                payload.clone()
            } else {
                let mut json = Vec::with_capacity(payload.len() * 3 / 2 + 256);
                let record = record.unwrap_or_else(|| item.stamped.record());
                serde_json::to_writer(&mut json, &record).map_err(|error| error.to_string())?;
                json.into()
            };
        if let Some(variables) = &variables {
            self.target.address(item, variables)?;
        }
        Ok(Encoded::Ready)
    }

    /// Reads the files again, so a new secret needs no reload.
    async fn connect(&self) -> Result<Box<dyn Connection>, Failure> {
        self.load().await?.await.map_err(Failure::away)
    }

    async fn load(&self) -> Result<targets::Connecting, Failure> {
        let (target, secrets) = (Arc::clone(&self.target), self.secrets.clone());
        let loaded = tokio::task::spawn_blocking(move || target.load(&secrets)).await;
        loaded.map_err(Failure::away)?.map_err(Failure::away)
    }
}

/// The format and the content type decide how it writes a value.
fn body_template(http: &HttpTarget) -> Result<Option<Template>, String> {
    let Some(text) = &http.template else {
        return Ok(None);
    };
    if text.trim().is_empty() {
        return Err("`http.template` is empty, so no message would be sent".into());
    }
    let content_type = http
        .content_type
        .as_deref()
        .unwrap_or("json")
        .to_ascii_lowercase();
    let kind = content_type.split(';').next().unwrap_or_default().trim();
    let escape = match http.format {
        Some(HttpFormat::Lines) => Escape::Line,
        Some(HttpFormat::Object) if kind.ends_with("x-www-form-urlencoded") => Escape::Query,
        Some(HttpFormat::Object) if kind.ends_with("xml") || kind.ends_with("html") => {
            Escape::Markup
        }
        Some(HttpFormat::Object) if !kind.ends_with("json") => Escape::Line,
        _ => Escape::Json,
    };
    Template::new("http.template", text, escape).map(Some)
}

fn check(field: &str, value: u64, range: RangeInclusive<u64>) -> Result<(), String> {
    if range.contains(&value) {
        return Ok(());
    }
    Err(format!(
        "`{field}` is {value}: use {} to {}",
        range.start(),
        range.end()
    ))
}

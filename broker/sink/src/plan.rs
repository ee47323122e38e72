//! The settings of a sink, checked and ready for use.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_api::sinks::{HttpFormat, KafkaValue, SinkOverflow, SinkSettings};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::sinks::{LaneId, Sink};
use flotte_cluster::wire::{Overflow, QueueLimits};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::course::{Answer, Health};
use crate::record::Stamped;
use crate::secrets::Secrets;
use crate::targets::{self, Connection, Failure, Target, within};
use crate::template::Template;

/// What all lanes of a sink on one node share.
pub struct Plan {
    pub settings: SinkSettings,
    pub(crate) health: Mutex<Health>,
    /// Each attempt holds it. One that needs the target alone holds it for writing.
    pub(crate) turns: RwLock<()>,
    template: Option<Template>,
    target: Arc<dyn Target>,
    secrets: Secrets,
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
            let format = *http.format.get_or_insert(if http.template.is_some() {
                HttpFormat::Lines
            } else {
                HttpFormat::Json
            });
            template = http
                .template
                .as_deref()
                .map(|text| Template::new(text, format))
                .transpose()?;
        }
        Ok(Self {
            target: targets::of(&settings)?,
            settings,
            health: Mutex::default(),
            turns: RwLock::default(),
            template,
            secrets,
        })
    }

    /// The feature level from which all nodes can run the sink.
    pub fn level(&self) -> FeatureLevel {
        self.template
            .as_ref()
            .map_or(FeatureLevel::SINKS, |template| template.level)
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

    /// Connects and sends an empty batch, within `limit` or the timeout of the sink.
    pub fn test(&self, limit: Duration) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let attempt = async { self.connect().await?.send(&[]).await };
            within(
                Instant::now(),
                limit.min(self.timeout()),
                Answer::Away,
                attempt,
            )
            .await
            .map_err(|failure| failure.why)
        })
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.settings.timeout_ms.into())
    }

    /// Reads the files again, so a new secret needs no reload.
    pub(crate) async fn connect(&self) -> Result<Box<dyn Connection>, Failure> {
        self.load().await?.await.map_err(Failure::away)
    }

    /// The bytes that stand for a message in a batch. An error makes it a dead letter.
    pub(crate) fn encode(&self, one: &Stamped) -> Result<Bytes, String> {
        if let Some(template) = &self.template {
            return template.render(&one.record(), &one.message.payload);
        }
        if self
            .settings
            .kafka
            .as_ref()
            .is_some_and(|kafka| kafka.value == Some(KafkaValue::Payload))
        {
            return Ok(one.message.payload.clone());
        }
        let mut json = Vec::with_capacity(one.message.payload.len() * 3 / 2 + 256);
        serde_json::to_writer(&mut json, &one.record()).map_err(|error| error.to_string())?;
        Ok(json.into())
    }

    async fn load(&self) -> Result<targets::Connecting, Failure> {
        let (target, secrets) = (Arc::clone(&self.target), self.secrets.clone());
        let loaded = tokio::task::spawn_blocking(move || target.load(&secrets)).await;
        loaded.map_err(Failure::away)?.map_err(Failure::away)
    }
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

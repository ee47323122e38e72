//! The settings of a sink, checked and ready for use.

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use flotte_api::sinks::{
    HttpFormat, HttpTarget, KafkaTarget, KafkaValue, SinkOverflow, SinkSettings,
};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::sinks::LaneId;
use flotte_cluster::wire::{Overflow, QueueLimits};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::batch::Item;
use crate::course::Health;
use crate::pool::{Loan, Pool, Sharing, Source};
use crate::republish::{Outlet, Republisher};
use crate::secrets::Secrets;
use crate::targets::{self, Connection, Failure, Target, Tested, within};
use crate::template::{Dialect, Escape, Expression, Template, Variables};

/// The lanes share a check of the files for this long, because it may parse all CAs of the system.
pub(crate) const FILES_EVERY: Duration = Duration::from_secs(1);

/// What all lanes of a sink on one node share.
pub struct Plan {
    pub settings: SinkSettings,
    pub(crate) health: Mutex<Health>,
    /// Each attempt holds it. One that needs the target alone holds it for writing.
    pub(crate) turns: RwLock<()>,
    when: Option<Expression>,
    way: Way,
    /// The last check of the files, and its time.
    files: tokio::sync::Mutex<Option<(Result<(), String>, Instant)>>,
}

/// What a node gives to its sinks.
#[derive(Clone)]
pub struct Surroundings {
    pub secrets: Secrets,
    pub outlet: Arc<dyn Outlet>,
}

/// Where the messages go.
enum Way {
    Out(Box<Remote>),
    Back(Box<Republisher>),
}

/// A target outside the cluster.
struct Remote {
    /// It replaces the JSON of a record.
    template: Option<Template>,
    dialer: Dialer,
    pool: Arc<Pool>,
}

pub(crate) enum Encoded {
    Ready,
    /// The condition is false, or the template has written nothing.
    LeftOut,
}

/// Opens connections. It reads the files again each time, so a new secret needs no reload.
#[derive(Clone)]
struct Dialer {
    target: Arc<dyn Target>,
    secrets: Secrets,
    timeout: Duration,
}

impl Plan {
    /// Checks all that needs no file and no connection. An error names the field.
    pub fn new(mut settings: SinkSettings, node: Surroundings) -> Result<Self, String> {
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
        if let Some(http) = &mut settings.http {
            http.format = Some(http.format_or_default());
        }
        let when = settings
            .when
            .as_ref()
            .map(|text| Expression::new("when", text));
        let is_alone =
            settings.http.is_none() && settings.postgres.is_none() && settings.kafka.is_none();
        Ok(Self {
            when: when.transpose()?,
            way: match &settings.publish {
                Some(target) if is_alone => {
                    Way::Back(Republisher::new(target, node.outlet)?.into())
                }
                _ => Way::Out(Remote::new(&settings, node.secrets)?.into()),
            },
            settings,
            health: Mutex::default(),
            turns: RwLock::default(),
            files: tokio::sync::Mutex::default(),
        })
    }

    /// The feature level from which all nodes can run the sink.
    pub fn level(&self) -> FeatureLevel {
        let Some(Remote {
            template, dialer, ..
        }) = self.remote().filter(|_| self.when.is_none())
        else {
            return FeatureLevel::REPUBLISHING;
        };
        let is_new = template.as_ref().is_some_and(|one| one.is_new);
        if is_new || dialer.target.is_new() || dialer.target.has_templates() {
            FeatureLevel::SINK_OPTIONS
        } else {
            FeatureLevel::SINKS
        }
    }

    /// The limits of one of the sink's lanes.
    pub fn limits(&self, lane: &[u8], level: FeatureLevel) -> QueueLimits {
        let is_dead = LaneId::is_dead(lane);
        let mut overflow = match self.settings.overflow {
            SinkOverflow::DropOld => Overflow::DropOld,
            SinkOverflow::DropNew => Overflow::DropNew,
            SinkOverflow::Refuse => Overflow::Refuse,
        };
        if is_dead && (overflow != Overflow::DropOld || level < FeatureLevel::PACKS) {
            overflow = Overflow::Refuse;
        }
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
        Box::pin(async {
            let Some(remote) = self.remote() else {
                return Ok(());
            };
            let mut last = self.files.lock().await;
            if let Some((result, _)) = last.as_ref().filter(|(_, at)| at.elapsed() < FILES_EVERY) {
                return result.clone();
            }
            let loaded = remote.dialer.clone().load().await;
            let result = loaded.map(drop).map_err(|failure| failure.why);
            last.insert((result, Instant::now())).0.clone()
        })
    }

    /// Connects and stores no record, within `limit` or the timeout of the sink.
    pub fn test(&self, limit: Duration) -> BoxFuture<'_, Result<Tested, String>> {
        Box::pin(async move {
            let Some(remote) = self.remote() else {
                return Ok(Tested::default());
            };
            let attempt = async { remote.dialer.connect().await?.test().await };
            let tested = within(limit.min(self.timeout()), attempt).await;
            tested.map_err(|failure| failure.why)
        })
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.settings.timeout_ms.into())
    }

    /// Set if the sink publishes into the cluster.
    pub(crate) fn outlet(&self) -> Option<&dyn Outlet> {
        match &self.way {
            Way::Out(_) => None,
            Way::Back(republisher) => Some(&*republisher.outlet),
        }
    }

    /// Waits for a connection. The timeout of a batch does not count that wait.
    pub(crate) async fn borrow(&self) -> Result<Loan, Failure> {
        let remote = self.remote();
        let remote = remote.ok_or_else(|| Failure::away("the target has no connections"))?;
        remote.pool.borrow().await
    }

    pub(crate) fn paused_until(&self) -> Option<Instant> {
        let until = self.remote()?.dialer.target.paused_until();
        until.filter(|at| Instant::now() < *at)
    }

    /// Gives an item its bytes and its address, or its outputs. An error makes it a dead letter.
    pub(crate) fn encode(&self, item: &mut Item) -> Result<Encoded, String> {
        // Templates run on the data of clients. A panic there would repeat for ever, and block the lane.
        let encoded = catch_unwind(AssertUnwindSafe(|| self.try_encode(item)));
        encoded.unwrap_or_else(|_| Err("an internal error has hit this record: see the log".into()))
    }

    fn try_encode(&self, item: &mut Item) -> Result<Encoded, String> {
        let stamped = &item.stamped;
        let is_plain = self.when.is_none() && self.remote().is_some_and(Remote::is_plain);
        if is_plain && self.is_raw() {
            item.encoded = stamped.message.payload.clone();
            return Ok(Encoded::Ready);
        }
        // A lane may hold outputs of sinks from the time when it had another target.
        if self.outlet().is_some() && LaneId::fits(stamped.stamp.client.as_bytes()) {
            return Ok(Encoded::LeftOut);
        }
        let mut variables = Variables::new(stamped.record(), stamped.message.payload.clone());
        let is_deletion = matches!(&self.way, Way::Back(one) if one.deletes(&stamped.message));
        // A deletion has no payload to judge.
        if let Some(when) = &self.when
            && !(is_deletion && when.reads_payload())
            && !when.evaluate(&variables)?.is_true()
        {
            return Ok(Encoded::LeftOut);
        }
        let remote = match &self.way {
            Way::Out(remote) => remote,
            Way::Back(republisher) => {
                item.outputs = match republisher.outputs(&stamped.message, &mut variables) {
                    // Its topics came from the payload that is gone.
                    Err(_) if is_deletion => Vec::new(),
                    outputs => outputs?,
                };
                let has_none = item.outputs.is_empty();
                return Ok(if has_none {
                    Encoded::LeftOut
                } else {
                    Encoded::Ready
                });
            }
        };
        item.encoded = match &remote.template {
            Some(template) => match template.render(&variables)? {
                text if text.is_empty() => return Ok(Encoded::LeftOut),
                text => text.into(),
            },
            None if self.is_raw() => stamped.message.payload.clone(),
            None => {
                let mut json = Vec::with_capacity(stamped.message.payload.len() * 3 / 2 + 256);
                serde_json::to_writer(&mut json, variables.record())
                    .map_err(|error| error.to_string())?;
                json.into()
            }
        };
        remote.dialer.target.address(item, &variables)?;
        Ok(Encoded::Ready)
    }

    /// Tells whether the target gets the published bytes in place of a record.
    fn is_raw(&self) -> bool {
        let (kafka, http) = (self.settings.kafka.as_ref(), self.settings.http.as_ref());
        kafka.is_some_and(|kafka| kafka.value == Some(KafkaValue::Payload))
            || http.is_some_and(|http| http.format == Some(HttpFormat::Payload))
    }

    fn remote(&self) -> Option<&Remote> {
        match &self.way {
            Way::Out(remote) => Some(remote),
            Way::Back(_) => None,
        }
    }
}

impl Remote {
    fn new(settings: &SinkSettings, secrets: Secrets) -> Result<Self, String> {
        // A sink of 0.5.0 has no condition, and must keep its meaning.
        let dialect = settings
            .when
            .as_ref()
            .map_or(Dialect::Lenient, |_| Dialect::Strict);
        let template = match (&settings.http, &settings.kafka) {
            (Some(http), _) => body_template(http, dialect)?,
            (_, Some(kafka)) => value_template(kafka)?,
            _ => None,
        };
        let timeout = Duration::from_millis(settings.timeout_ms.into());
        let dialer = Dialer {
            target: targets::of(settings, timeout)?,
            secrets,
            timeout,
        };
        Ok(Self {
            template,
            pool: Pool::new(dialer.clone()),
            dialer,
        })
    }

    fn is_plain(&self) -> bool {
        self.template.is_none() && !self.dialer.target.has_templates()
    }
}

impl Dialer {
    async fn load(self) -> Result<targets::Connecting, Failure> {
        let loaded = tokio::task::spawn_blocking(move || self.target.load(&self.secrets)).await;
        loaded.map_err(Failure::away)?.map_err(Failure::away)
    }
}

impl Source for Dialer {
    fn sharing(&self) -> Sharing {
        self.target.sharing()
    }

    fn connect(&self) -> BoxFuture<'static, Result<Box<dyn Connection>, Failure>> {
        let loading = self.clone().load();
        let connect = async { loading.await?.await.map_err(Failure::away) };
        Box::pin(within(self.timeout, connect))
    }
}

/// The format and the content type decide how it writes a value.
fn body_template(http: &HttpTarget, dialect: Dialect) -> Result<Option<Template>, String> {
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
        Some(HttpFormat::Payload) => {
            return Err("`http.template` cannot change the format `payload`: use `object`".into());
        }
        Some(HttpFormat::Lines) => Escape::Line,
        Some(HttpFormat::Object) if kind.ends_with("x-www-form-urlencoded") => Escape::Query,
        Some(HttpFormat::Object) if kind.ends_with("xml") || kind.ends_with("html") => {
            Escape::Markup
        }
        Some(HttpFormat::Object) if !kind.ends_with("json") => Escape::Line,
        _ => Escape::Json,
    };
    let path = http.url.split('?').next().unwrap_or_default();
    let is_influx = path.ends_with("/write") || path.ends_with("/write_lp");
    let template = Template::new("http.template", text, escape, dialect)?;
    Ok(Some(template.with_points(is_influx)))
}

fn value_template(kafka: &KafkaTarget) -> Result<Option<Template>, String> {
    let escape = match kafka.value {
        Some(KafkaValue::Payload) => Escape::Text,
        Some(KafkaValue::Record) | None => Escape::Json,
    };
    let template = |text: &String| match text.trim() {
        "" => Err("`kafka.template` is empty, so no message would be sent".into()),
        _ => Template::new("kafka.template", text, escape, Dialect::Strict),
    };
    kafka.template.as_ref().map(template).transpose()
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

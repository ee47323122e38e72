//! Produces each batch to Kafka. All in-sync replicas acknowledge. A key gets the same partition as with Java's producer.
//!
//! A library only encodes the messages. The clients that need no C library hide the result of each partition, and repeat stored
//! batches by themselves.

mod brokers;
mod link;
mod producer;
mod records;
mod topics;

use std::sync::Arc;
use std::time::Duration;

use flotte_api::sinks::{KafkaSasl, KafkaTarget};
use kafka_protocol::ResponseError;
use link::{Access, Link, Login};
use parking_lot::Mutex;
use producer::Producer;
use rsasl::prelude::SASLConfig;
use tokio::time::Instant;
use topics::Topics;

use super::hosts::Rotation;
use super::{Connecting, Failure, Target};
use crate::batch::Item;
use crate::course::Answer;
use crate::pool::Sharing;
use crate::secrets::{Secrets, Verify};
use crate::template::{Dialect, Escape, Template, Variables, is_template};

const MECHANISMS: [&str; 3] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"];
const TOPIC_BYTES_MAX: usize = 249;
/// The lanes of a node share this many producers. Each has one link to each broker.
const PRODUCERS_MAX: usize = 3;
/// If no answer has been faster than this, the way limits the rate. Then each lane gets a producer.
const FAR: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A topic that a template names may be missing or forbidden for this many timeouts, before its records are at fault.
const GRACE_TIMEOUTS: u32 = 2;

/// What the producers of a sink on one node share.
pub(super) struct Kafka {
    settings: KafkaTarget,
    timeout: Duration,
    topic_template: Option<Template>,
    key_template: Option<Template>,
    rotation: Rotation,
    /// The addresses of all brokers, as they were last named.
    named: Mutex<Vec<Arc<str>>>,
    /// A quota counts all links of a user, so all producers pause.
    paused_until: Mutex<Instant>,
    topics: Topics,
    fastest_answer: Mutex<Option<Duration>>,
}

impl Kafka {
    pub fn new(settings: &KafkaTarget, timeout: Duration) -> Result<Self, String> {
        let is_address = |text: &String| link::split(text).is_some();
        if settings.brokers.is_empty() || !settings.brokers.iter().all(is_address) {
            return Err("`kafka.brokers`: use a list of HOST:PORT".into());
        }
        let topic_template = is_template(&settings.topic)
            .then(|| {
                Template::new(
                    "kafka.topic",
                    &settings.topic,
                    Escape::Name,
                    Dialect::Lenient,
                )
            })
            .transpose()?;
        if topic_template.is_none() {
            check_topic(&settings.topic).map_err(|why| format!("`kafka.topic`: {why}"))?;
        }
        let key_template = (settings.key.as_deref())
            .map(|text| Template::new("kafka.key", text, Escape::Name, Dialect::Lenient))
            .transpose()?;
        settings.sasl.as_ref().map(mechanism_of).transpose()?;
        Ok(Self {
            settings: settings.clone(),
            timeout,
            topic_template,
            key_template,
            rotation: Rotation::default(),
            named: Mutex::default(),
            paused_until: Mutex::new(Instant::now()),
            topics: Topics::default(),
            fastest_answer: Mutex::default(),
        })
    }

    fn topic_of<'a>(&'a self, item: &'a Item) -> &'a str {
        match self.topic_template {
            Some(_) => &item.place,
            None => &self.settings.topic,
        }
    }

    fn pause_for(&self, pause: Duration) {
        let mut until = self.paused_until.lock();
        *until = (*until).max(Instant::now() + pause.min(PAUSE_MAX));
    }

    /// How long the records of a closed topic wait.
    fn grace(&self) -> Duration {
        self.timeout * GRACE_TIMEOUTS
    }

    /// Other partitions may work while one is away, so most errors are no evidence against a record.
    fn failure(
        &self,
        topic: &str,
        partition: Option<i32>,
        error: ResponseError,
        detail: Option<&str>,
    ) -> Failure {
        use ResponseError as E;
        // With a template, the record has chosen its topic.
        let is_closed = error == E::TopicAuthorizationFailed
            || error == E::UnknownTopicOrPartition && partition.is_none();
        let is_of_place = is_closed && self.topic_template.is_some();
        let of_topic = match is_of_place {
            true => (self.topics).handle_closed(topic, self.grace()),
            false => Answer::Away,
        };
        let (answer, hint) = match error {
            E::MessageTooLarge | E::RecordListTooLarge => {
                (Answer::Refused, ": see `max.message.bytes` of the topic")
            }
            E::InvalidRecord | E::InvalidTopicException => (Answer::Refused, ""),
            E::CorruptMessage => (Answer::Failed, ""),
            E::InvalidTimestamp => (
                Answer::Away,
                ": compare the clocks with `message.timestamp.before.max.ms` and `message.timestamp.after.max.ms` of the topic",
            ),
            E::TopicAuthorizationFailed => (of_topic, ": the user needs the right to write"),
            E::UnknownTopicOrPartition if partition.is_none() => (
                of_topic,
                ": the topic does not exist. Check its name, and create it, unless the brokers do that at its first message",
            ),
            E::NotEnoughReplicas | E::NotEnoughReplicasAfterAppend => (
                Answer::Away,
                ": fewer replicas are in sync than `min.insync.replicas`",
            ),
            _ => (Answer::Away, ""),
        };
        let partition = partition.map_or(String::new(), |number| format!(", partition {number}"));
        let detail = detail.map_or(String::new(), |text| format!(" ({text})"));
        Failure {
            is_of_place,
            ..Failure::new(
                answer,
                format!("topic {topic}{partition}: {error:?}{hint}{detail}"),
            )
        }
    }

    fn note_speed(&self, link: &Link) {
        let mut fastest = self.fastest_answer.lock();
        *fastest = Some(link.fastest_answer.min(fastest.unwrap_or(Duration::MAX)));
    }
}

impl Target for Kafka {
    fn load(self: Arc<Self>, secrets: &Secrets) -> Result<Connecting, String> {
        let login = |sasl: &KafkaSasl| {
            let password = secrets.password("kafka.sasl.password_file", &sasl.password_file)?;
            let config = SASLConfig::with_credentials(None, sasl.username.clone(), password);
            Ok::<_, String>(Login {
                mechanism: mechanism_of(sasl)?,
                config: config.map_err(|error| format!("`kafka.sasl`: {error}"))?,
            })
        };
        let tls =
            (self.settings.tls.as_ref()).map(|files| secrets.tls(files, Verify::ChainAndName));
        let access = Access {
            tls: tls.transpose()?.map(|tls| Arc::new(tls.build()).into()),
            login: self.settings.sasl.as_ref().map(login).transpose()?,
        };
        Ok(Box::pin(Producer::connect(self, access)))
    }

    fn address(&self, item: &mut Item, variables: &Variables) -> Result<(), String> {
        if let Some(template) = &self.topic_template {
            item.place = template.render(variables)?;
            check_topic(&item.place)
                .map_err(|why| format!("`kafka.topic` gives no valid name: {why}"))?;
        }
        let key = self.key_template.as_ref().map(|key| key.render(variables));
        item.key = key.transpose()?;
        Ok(())
    }

    fn has_templates(&self) -> bool {
        self.topic_template.is_some() || self.key_template.is_some()
    }

    fn is_new(&self) -> bool {
        self.settings.compression.is_some() || self.settings.template.is_some()
    }

    fn sharing(&self) -> Sharing {
        match *self.fastest_answer.lock() >= Some(FAR) {
            true => Sharing::Freely,
            false => Sharing::AtMost(PRODUCERS_MAX),
        }
    }

    fn paused_until(&self) -> Option<Instant> {
        Some(*self.paused_until.lock())
    }
}

fn check_topic(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=TOPIC_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        return Ok(());
    }
    Err(format!(
        "use 1 to {TOPIC_BYTES_MAX} letters, digits, `.`, `_` or `-`"
    ))
}

fn mechanism_of(sasl: &KafkaSasl) -> Result<&'static str, String> {
    let known = (MECHANISMS.into_iter()).find(|one| one.eq_ignore_ascii_case(&sasl.mechanism));
    known.ok_or_else(|| "`kafka.sasl.mechanism`: use PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512".into())
}

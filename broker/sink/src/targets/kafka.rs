//! Produces each batch to a Kafka topic. All in-sync replicas acknowledge. A client id gets the same partition as with Java's
//! producer.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotte_api::sinks::{KafkaSasl, KafkaTarget};
use futures::future::{BoxFuture, join_all};
use rskafka::BackoffConfig;
use rskafka::chrono::DateTime;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder, Credentials, SaslConfig};
use rskafka::record::Record;
use tokio::sync::{OnceCell, Semaphore};
use tokio_util::sync::CancellationToken;

use super::kafka_quota::unless_throttled;
use super::{Connecting, Connection, Failure, Target};
use crate::batch::Item;
use crate::course::Answer;
use crate::secrets::Secrets;

const TOPIC_BYTES_MAX: usize = 249;
/// A little below the default of Kafka's `socket.request.max.bytes`.
const BATCH_BYTES_MAX: usize = 99 << 20;
/// The library repeats a request only for this long, so that the state of the sink soon shows the error.
const REPEATS_FOR: Duration = Duration::from_secs(1);
/// Kafka measures a rate over about ten seconds. After this pause, half of the quota is free again.
const QUOTA_PAUSE: Duration = Duration::from_secs(5);

pub(super) struct Topic {
    settings: KafkaTarget,
    /// The lanes of a node share it, because the library opens a connection for each partition.
    producer: parking_lot::Mutex<Weak<Producer>>,
    /// One lane connects at a time, so that a wrong password causes few logins.
    connecting: Semaphore,
}

struct Producer {
    client: Client,
    topic: String,
    partitions: Vec<OnceCell<PartitionClient>>,
    /// Cancelled when any lane drops it. The others then connect again, too.
    retired: CancellationToken,
}

/// One lane's use of the producer.
struct Lane(Arc<Producer>);

impl Topic {
    pub fn new(settings: &KafkaTarget) -> Result<Self, String> {
        let is_address = |text: &String| {
            text.rsplit_once(':').is_some_and(|(host, port)| {
                !host.is_empty()
                    && !host.contains(['/', ',', '@', ' '])
                    && port.parse::<u16>().is_ok()
            })
        };
        if settings.brokers.is_empty() || !settings.brokers.iter().all(is_address) {
            return Err("`kafka.brokers`: use a list of HOST:PORT".into());
        }
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if !(1..=TOPIC_BYTES_MAX).contains(&settings.topic.len())
            || !settings.topic.bytes().all(is_plain)
        {
            return Err(format!(
                "`kafka.topic`: use 1 to {TOPIC_BYTES_MAX} letters, digits, `.`, `_` or `-`"
            ));
        }
        settings.sasl.as_ref().map(mechanism_of).transpose()?;
        Ok(Self {
            settings: settings.clone(),
            producer: Default::default(),
            connecting: Semaphore::new(1),
        })
    }

    async fn connect(
        self: Arc<Self>,
        builder: ClientBuilder,
    ) -> Result<Box<dyn Connection>, String> {
        let _turn = self.connecting.acquire().await;
        if let Some(producer) = self
            .producer
            .lock()
            .upgrade()
            .filter(|one| !one.retired.is_cancelled())
        {
            return Ok(Box::new(Lane(producer)));
        }
        let topic = self.settings.topic.clone();
        let client = builder.build().await.map_err(|error| {
            format!(
                "{}: {}",
                self.settings.brokers.join(", "),
                explained(&error)
            )
        })?;
        let of_topic = |error: Error| format!("topic {topic}: {}", explained(&error));
        // This creates the topic, if the brokers allow that.
        client
            .partition_client(&topic, 0, UnknownTopicHandling::Retry)
            .await
            .map_err(of_topic)?;
        let listed = client
            .list_topics()
            .await
            .map_err(of_topic)?
            .into_iter()
            .find(|one| one.name == topic && !one.partitions.is_empty());
        let partitions = listed
            .ok_or_else(|| format!("the brokers do not list the topic {topic}"))?
            .partitions
            .iter()
            .map(|_| OnceCell::new())
            .collect();
        let producer = Arc::new(Producer {
            client,
            topic,
            partitions,
            retired: CancellationToken::new(),
        });
        *self.producer.lock() = Arc::downgrade(&producer);
        Ok(Box::new(Lane(producer)))
    }
}

impl Target for Topic {
    fn load(self: Arc<Self>, secrets: &Secrets) -> Result<Connecting, String> {
        if !flotte_hosts::may_libraries_resolve() {
            return Err(format!(
                "Kafka names its brokers by host, but {}",
                flotte_hosts::LIBRARIES_CANNOT_RESOLVE
            ));
        }
        let backoff = BackoffConfig {
            deadline: Some(REPEATS_FOR),
            ..BackoffConfig::default()
        };
        let mut builder = ClientBuilder::new(self.settings.brokers.clone())
            .client_id("flotte")
            .backoff_config(backoff);
        if let Some(tls) = &self.settings.tls {
            builder = builder.tls_config(Arc::new(secrets.tls(tls)?.build()));
        }
        if let Some(sasl) = &self.settings.sasl {
            let password = secrets.password("kafka.sasl.password_file", &sasl.password_file)?;
            builder = builder.sasl_config(mechanism_of(sasl)?(Credentials::new(
                sasl.username.clone(),
                password,
            )));
        }
        Ok(Box::pin(self.connect(builder)))
    }
}

impl Connection for Lane {
    fn send<'a>(&'a mut self, items: &'a [Item]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            Failure::if_larger(items, BATCH_BYTES_MAX)?;
            let mut batches = BTreeMap::<usize, Vec<Record>>::new();
            for item in items {
                let hash =
                    murmur2::murmur2(item.stamped.stamp.client.as_bytes(), murmur2::KAFKA_SEED)
                        & 0x7fff_ffff;
                batches
                    .entry(hash as usize % self.0.partitions.len())
                    .or_default()
                    .push(record_of(item));
            }
            // Wait for all of them, because a request that is dropped breaks its connection.
            let results = join_all(
                batches
                    .into_iter()
                    .map(|(partition, records)| self.0.produce(partition, records)),
            )
            .await;
            results.into_iter().collect()
        })
    }

    fn is_open(&self) -> bool {
        !self.0.retired.is_cancelled()
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        self.0.retired.cancel();
    }
}

impl Producer {
    async fn produce(&self, partition: usize, records: Vec<Record>) -> Result<(), Failure> {
        use ProtocolError::{InvalidRecord, InvalidTimestamp, MessageTooLarge, RecordListTooLarge};
        let failure = |answer: Answer, error: &Error| {
            let why = format!(
                "topic {}, partition {partition}: {}",
                self.topic,
                explained(error)
            );
            Failure::new(answer, why)
        };
        let failed = |error: Error| {
            let answer = match protocol_error(&error) {
                Some(InvalidRecord | InvalidTimestamp | MessageTooLarge | RecordListTooLarge) => {
                    Answer::Refused
                }
                // Other partitions may work meanwhile, so that is no evidence.
                Some(_) => Answer::Away,
                None => Answer::Failed,
            };
            failure(answer, &error)
        };
        let open = || {
            self.client
                .partition_client(&self.topic, partition as i32, UnknownTopicHandling::Error)
        };
        let client = self.partitions[partition]
            .get_or_try_init(open)
            .await
            .map_err(|error| failure(Answer::Away, &error))?;
        let why = "the brokers throttle this producer: raise its quota";
        let throttled = || Failure::new(Answer::Throttled(QUOTA_PAUSE), why);
        let produced = unless_throttled(client.produce(records, Compression::NoCompression)).await;
        produced.ok_or_else(throttled)?.map(drop).map_err(failed)
    }
}

fn record_of(Item { stamped, encoded }: &Item) -> Record {
    Record {
        key: Some(stamped.stamp.client.clone().into()),
        value: Some(encoded.to_vec()),
        headers: [
            ("id".into(), stamped.id().into()),
            ("topic".into(), stamped.message.topic.to_vec()),
        ]
        .into(),
        timestamp: DateTime::from_timestamp_millis(stamped.stamp.time_ms as i64)
            .unwrap_or_default(),
    }
}

fn mechanism_of(sasl: &KafkaSasl) -> Result<fn(Credentials) -> SaslConfig, String> {
    match sasl.mechanism.to_ascii_uppercase().as_str() {
        "PLAIN" => Ok(SaslConfig::Plain),
        "SCRAM-SHA-256" => Ok(SaslConfig::ScramSha256),
        "SCRAM-SHA-512" => Ok(SaslConfig::ScramSha512),
        _ => Err("`kafka.sasl.mechanism`: use PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512".into()),
    }
}

fn protocol_error(error: &Error) -> Option<ProtocolError> {
    let causes = flotte_http::causes(error);
    match causes.filter_map(|cause| cause.downcast_ref()).last()? {
        Error::ServerError { protocol_error, .. } => Some(*protocol_error),
        _ => None,
    }
}

/// Leaves out what the library says about its repeats.
fn explained(error: &Error) -> String {
    match protocol_error(error) {
        Some(known) => known.to_string(),
        None => error
            .to_string()
            .rsplit("Source: ")
            .next()
            .unwrap_or_default()
            .into(),
    }
}

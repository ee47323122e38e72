//! Sends items with one request for each leader. It marks those that a partition has stored, so only the others are repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use kafka_protocol::ResponseError;
use kafka_protocol::error::ParseResponseErrorCode as _;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{ApiKey, ProduceRequest, ProduceResponse, TopicName};
use tokio::time::{Instant, timeout};

use super::brokers::{Brokers, Found, Purpose, Topic};
use super::link::{Access, Api, hinted};
use super::{Kafka, records};
use crate::batch::{Item, Progress};
use crate::course::Answer;
use crate::targets::{Connection, Failure, Tested};

const PRODUCE: Api = Api {
    key: ApiKey::Produce,
    min: 3,
    preferred: 8,
    max: 12,
};
/// An older broker delays its answer, instead of asking for a pause.
const ASKS_FOR_PAUSE_FROM: i16 = 6;
const ALL_IN_SYNC_REPLICAS: i16 = -1;
/// The items of one round have at most this size, unless it has only one. That is below the default limits of Kafka and Event Hubs.
const ROUND_BYTES_MAX: usize = 1_000_000;
/// A little below the default of Kafka's `socket.request.max.bytes`.
const RECORD_BYTES_MAX: usize = 99 << 20;
/// While an answer takes longer than this, the producer asks whether that broker still leads.
const OVERDUE: Duration = Duration::from_secs(3);

pub(super) struct Producer {
    kafka: Arc<Kafka>,
    brokers: Brokers,
    /// A link could not be opened. The next producer reads the secrets again.
    is_spent: bool,
    is_sending: bool,
}

/// The indexes of the items of one request, by topic and partition.
type Parts = BTreeMap<(String, i32), Vec<usize>>;

/// By the address of the leader.
type Requests = BTreeMap<Arc<str>, Parts>;

/// Items that have failed together.
struct Miss {
    items: Vec<usize>,
    failure: Failure,
    error: Option<ResponseError>,
}

impl Producer {
    pub async fn connect(kafka: Arc<Kafka>, access: Access) -> Result<Box<dyn Connection>, String> {
        let mut brokers = Brokers::new(Arc::clone(&kafka), access);
        brokers.look_up(&[], Purpose::Test).await?;
        Ok(Box::new(Self {
            kafka,
            brokers,
            is_spent: false,
            is_sending: false,
        }))
    }

    async fn send_rounds(&mut self, mut items: &mut [Item], until: Instant) -> Result<(), Failure> {
        loop {
            let mut bytes = 0;
            let fitting = items.iter().take_while(|item| {
                bytes += records::bytes_of(item);
                bytes <= ROUND_BYTES_MAX
            });
            let count = fitting.count().max(1);
            let round;
            (round, items) = items.split_at_mut(count);
            Failure::if_larger(round, RECORD_BYTES_MAX)?;
            let mut misses = self.send_round(round, None).await?;
            let is_old = |miss: &Miss| miss.error == Some(ResponseError::InvalidTimestamp);
            if misses.iter().any(is_old) {
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                misses = self.send_round(round, Some(now.as_millis() as u64)).await?;
            }
            if let Some(first) = misses.iter().min_by_key(|miss| miss.items[0]) {
                // The records of all topics that stay closed go at once, because each of them may have its own topic.
                let is_closed = |miss: &Miss| miss.failure.is_for_good();
                let others = misses
                    .iter()
                    .filter(|miss| is_closed(first) && is_closed(miss));
                mark(
                    round,
                    others.chain([first]).flat_map(|miss| &miss.items),
                    Progress::Sent,
                );
                return Err(first.failure.clone());
            }
            let now = Instant::now();
            if items.is_empty() || now >= until || *self.kafka.paused_until.lock() > now {
                return Ok(());
            }
        }
    }

    /// Sends the items that wait. Afterwards, each one is stored, or waits and is in a miss.
    async fn send_round(
        &mut self,
        items: &mut [Item],
        time_ms: Option<u64>,
    ) -> Result<Vec<Miss>, Failure> {
        let (mut requests, mut misses) = self.route(items).await?;
        for (address, error) in self.brokers.open(requests.keys().cloned().collect()).await {
            self.is_spent = true;
            let failure = Failure::away(format!("{address}: {error}"));
            misses.extend(
                requests
                    .remove(&address)
                    .map(|parts| Miss::of_all(parts, failure)),
            );
        }
        let mut calls = FuturesUnordered::new();
        for (address, parts) in &requests {
            let (address, mut link) =
                (self.brokers.links.remove_entry(address)).expect("it was opened above");
            let version = link.version(PRODUCE).map_err(Failure::away)?;
            let request = self.request(items, parts, time_ms).map_err(Failure::away)?;
            mark(items, parts.values().flatten(), Progress::Sent);
            calls.push(async move {
                let answer: io::Result<ProduceResponse> =
                    link.call(PRODUCE.key, version, &request).await;
                (address, link, version, answer)
            });
        }
        while !requests.is_empty() {
            let Ok(Some((address, link, version, answer))) = timeout(OVERDUE, calls.next()).await
            else {
                for (address, parts) in self.take_misdirected(&mut requests).await {
                    mark(items, parts.values().flatten(), Progress::Waiting);
                    let why = format!(
                        "{address} does not answer, and its partitions have another leader"
                    );
                    misses.push(Miss::of_all(parts, Failure::away(why)));
                }
                continue;
            };
            let Some(parts) = requests.remove(&address) else {
                continue;
            };
            mark(items, parts.values().flatten(), Progress::Waiting);
            match answer {
                Ok(answer) => {
                    if version >= ASKS_FOR_PAUSE_FROM {
                        let pause_ms = u64::try_from(answer.throttle_time_ms).unwrap_or(0);
                        self.kafka.pause_for(Duration::from_millis(pause_ms));
                    }
                    self.kafka.note_speed(&link);
                    self.brokers.links.insert(address, link);
                    misses.extend(self.read(&answer, parts, items));
                }
                Err(error) => {
                    let error = hinted(error, "it may have stopped, or the request was too large");
                    let failure = Failure::new(Answer::Failed, format!("{address}: {error}"));
                    misses.push(Miss::of_all(parts, failure));
                }
            }
        }
        let missed = misses.iter().flat_map(|miss| &miss.items);
        for topic in BTreeSet::from_iter(missed.map(|at| self.kafka.topic_of(&items[*at]))) {
            self.kafka.topics.forget_leaders(topic);
        }
        Ok(misses)
    }

    /// Takes out the requests whose broker has lost all their partitions. A frozen broker would not say so itself.
    async fn take_misdirected(&mut self, requests: &mut Requests) -> Requests {
        let names = requests
            .values()
            .flat_map(Parts::keys)
            .map(|(name, _)| name.as_str());
        let names = Vec::from_iter(BTreeSet::from_iter(names));
        let found = self
            .brokers
            .look_up(&names, Purpose::Produce)
            .await
            .unwrap_or_default();
        let leader_of = |(name, partition): &(String, i32)| {
            let topic = found.get(name)?.as_ref().ok()?;
            topic.leaders.get(*partition as usize)?.as_ref()
        };
        let is_misdirected = |address: &Arc<str>, parts: &mut Parts| {
            (parts.keys().map(leader_of)).all(|leader| leader.is_some_and(|one| one != address))
        };
        requests.extract_if(.., is_misdirected).collect()
    }

    /// Sorts the items that wait by the address of their leader.
    async fn route(&mut self, items: &[Item]) -> Result<(Requests, Vec<Miss>), Failure> {
        let (kafka, brokers) = (&self.kafka, &mut self.brokers);
        brokers.close_unusable();
        let mut by_topic = BTreeMap::<&str, Vec<usize>>::new();
        for (at, item) in items.iter().enumerate() {
            if item.progress == Progress::Waiting {
                by_topic.entry(kafka.topic_of(item)).or_default().push(at);
            }
        }
        let known = BTreeMap::from_iter(
            (by_topic.keys()).filter_map(|name| Some((*name, kafka.topics.leaders(name)?))),
        );
        let names = by_topic.keys().copied();
        let unknown = Vec::from_iter(names.filter(|name| !known.contains_key(name)));
        let mut found = Found::new();
        if !unknown.is_empty() {
            let answer = brokers.look_up(&unknown, Purpose::Produce).await;
            self.is_spent |= answer.is_err();
            found = answer.map_err(Failure::away)?;
        }
        let (mut requests, mut misses) = (Requests::new(), Vec::new());
        for (name, all) in by_topic {
            let leaders = match (known.get(name), found.get(name)) {
                (Some(leaders), _) | (_, Some(Ok(Topic { leaders, .. }))) => leaders,
                (_, other) => {
                    let error = other.and_then(|known| known.as_ref().err().copied());
                    let error = error.unwrap_or(ResponseError::LeaderNotAvailable);
                    misses.push(Miss::new(kafka, all, name, None, error, None));
                    continue;
                }
            };
            let mut by_partition = BTreeMap::<usize, Vec<usize>>::new();
            for at in all {
                let partition = records::partition_of(&items[at], leaders.len());
                by_partition.entry(partition).or_default().push(at);
            }
            for (partition, part) in by_partition {
                let (leader, partition) = (&leaders[partition], partition as i32);
                if let Some(address) = leader {
                    let parts = requests.entry(Arc::clone(address)).or_default();
                    parts.insert((name.to_owned(), partition), part);
                } else {
                    let error = ResponseError::LeaderNotAvailable;
                    misses.push(Miss::new(kafka, part, name, Some(partition), error, None));
                }
            }
        }
        Ok((requests, misses))
    }

    fn request(
        &self,
        items: &[Item],
        parts: &Parts,
        time_ms: Option<u64>,
    ) -> io::Result<ProduceRequest> {
        let mut topics = BTreeMap::<&str, Vec<PartitionProduceData>>::new();
        for ((name, partition), part) in parts {
            let part = part.iter().map(|at| &items[*at]);
            let batch = records::encode(part, self.kafka.settings.compression, time_ms)?;
            let data = PartitionProduceData::default().with_index(*partition);
            (topics.entry(name).or_default()).push(data.with_records(Some(batch)));
        }
        let topics = topics.into_iter().map(|(name, partitions)| {
            TopicProduceData::default()
                .with_name(TopicName(name.to_owned().into()))
                .with_partition_data(partitions)
        });
        // The broker must give up first, because its answer says which partitions are done.
        Ok(ProduceRequest::default()
            .with_acks(ALL_IN_SYNC_REPLICAS)
            .with_timeout_ms((self.kafka.timeout * 3 / 4).as_millis() as i32)
            .with_topic_data(topics.collect()))
    }

    fn read(&self, answer: &ProduceResponse, mut parts: Parts, items: &mut [Item]) -> Vec<Miss> {
        let mut misses = Vec::new();
        for topic in &answer.responses {
            for one in &topic.partition_responses {
                let Some(part) = parts.remove(&(topic.name.to_string(), one.index)) else {
                    continue;
                };
                let Some(error) = one.error_code.err() else {
                    self.kafka
                        .topics
                        .handle_stored(&topic.name, self.kafka.grace());
                    mark(items, &part, Progress::Stored);
                    continue;
                };
                let (partition, detail) = (Some(one.index), one.error_message.as_deref());
                misses.push(Miss::new(
                    &self.kafka,
                    part,
                    &topic.name,
                    partition,
                    error,
                    detail,
                ));
            }
        }
        if !parts.is_empty() {
            let failure = Failure::away("the answer of a broker lacks a partition");
            misses.push(Miss::of_all(parts, failure));
        }
        misses
    }

    async fn check(&mut self) -> Result<Tested, Failure> {
        if self.kafka.topic_template.is_some() {
            return Ok(Tested::except("the topics that the template will name"));
        }
        let name = &self.kafka.settings.topic;
        let found = self.brokers.look_up(&[name], Purpose::Test).await;
        let topic = match found.map_err(Failure::away)?.remove(name) {
            None => {
                return Ok(Tested::except(
                    "the topic: these old brokers would create it",
                ));
            }
            Some(Ok(topic)) if topic.may_write != Some(false) => topic,
            Some(other) => {
                let error = other
                    .err()
                    .unwrap_or(ResponseError::TopicAuthorizationFailed);
                return Err(self.kafka.failure(name, None, error, None));
            }
        };
        let leaders = BTreeSet::from_iter(topic.leaders.iter().flatten().cloned());
        if let Some((address, error)) = self.brokers.open(leaders).await.pop_first() {
            return Err(Failure::away(format!(
                "the brokers name the leader {address}: {error}"
            )));
        }
        Ok(Tested::except(match topic.may_write {
            Some(_) => "the topic's limits for a record, and quotas",
            None => "the right to write, the topic's limits for a record, and quotas",
        }))
    }
}

impl Connection for Producer {
    fn send<'a>(
        &'a mut self,
        items: &'a mut [Item],
        until: Instant,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            self.is_sending = true;
            let result = self.send_rounds(items, until).await;
            self.is_sending = false;
            result
        })
    }

    fn test(&mut self) -> BoxFuture<'_, Result<Tested, Failure>> {
        Box::pin(self.check())
    }

    fn is_open(&self) -> bool {
        !self.is_spent
    }
}

impl Drop for Producer {
    /// After a timeout, any leader may be the one that does not answer.
    fn drop(&mut self) {
        if self.is_sending {
            self.kafka.topics.forget_all_leaders();
        }
    }
}

impl Miss {
    fn new(
        kafka: &Kafka,
        items: Vec<usize>,
        topic: &str,
        partition: Option<i32>,
        error: ResponseError,
        detail: Option<&str>,
    ) -> Self {
        Self {
            items,
            failure: kafka.failure(topic, partition, error, detail),
            error: Some(error),
        }
    }

    fn of_all(parts: Parts, failure: Failure) -> Self {
        let mut items = Vec::from_iter(parts.into_values().flatten());
        items.sort_unstable();
        Self {
            items,
            failure,
            error: None,
        }
    }
}

fn mark<'a>(items: &mut [Item], indexes: impl IntoIterator<Item = &'a usize>, progress: Progress) {
    for at in indexes {
        items[*at].progress = progress;
    }
}

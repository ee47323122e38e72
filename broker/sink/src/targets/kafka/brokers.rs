//! The links of one producer, and its questions for the leaders of partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures::future::join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::error::ParseResponseErrorCode as _;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{ApiKey, MetadataRequest, MetadataResponse, TopicName};

use super::Kafka;
use super::link::{Access, Api, Link, hinted};
use super::topics::Leaders;
use crate::targets::hosts::{HOST_WITHIN, limited};

const METADATA: Api = Api {
    key: ApiKey::Metadata,
    min: 1,
    preferred: 8,
    max: 12,
};
/// From these versions on, a request can forbid to create a topic, and can ask for the user's rights.
const NO_CREATION_FROM: i16 = 4;
const RIGHTS_FROM: i16 = 8;
const MAY_WRITE: i32 = 1 << 4;

/// The topics of an answer.
pub(super) type Found = BTreeMap<String, Result<Topic, ResponseError>>;

pub(super) struct Brokers {
    kafka: Arc<Kafka>,
    access: Access,
    /// By `HOST:PORT`. A link is taken out during a request.
    pub links: BTreeMap<Arc<str>, Link>,
}

pub(super) struct Topic {
    pub leaders: Leaders,
    /// Known only after [`Purpose::Test`].
    pub may_write: Option<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The brokers may create the topics.
    Produce,
    /// Nothing is created. A broker that cannot promise that is not asked.
    Test,
}

impl Brokers {
    pub fn new(kafka: Arc<Kafka>, access: Access) -> Self {
        Self {
            kafka,
            access,
            links: BTreeMap::new(),
        }
    }

    pub fn close_unusable(&mut self) {
        self.links.retain(|_, link| link.is_usable());
    }

    /// Opens the missing links. Returns the errors by address.
    pub async fn open(&mut self, addresses: BTreeSet<Arc<str>>) -> BTreeMap<Arc<str>, io::Error> {
        let access = &self.access;
        let missing = (addresses.into_iter()).filter(|address| !self.links.contains_key(address));
        let opening = Vec::from_iter(missing.map(|address| async move {
            let link = limited(Some(HOST_WITHIN * 2), Link::open(&address, access)).await;
            (address, link)
        }));
        let mut errors = BTreeMap::new();
        for (address, link) in join_all(opening).await {
            match link {
                Ok(link) => drop(self.links.insert(address, link)),
                Err(error) => drop(errors.insert(address, error)),
            }
        }
        errors
    }

    /// Asks an open link about these topics, or else the brokers of the settings, or else those that they have once named.
    pub async fn look_up(&mut self, topics: &[&str], purpose: Purpose) -> Result<Found, String> {
        while let Some((address, link)) = self.links.pop_first() {
            let asked = self.ask(address, link, topics, purpose);
            if let Ok(found) = limited(Some(HOST_WITHIN), asked).await {
                return Ok(found);
            }
        }
        let (kafka, mut errors) = (Arc::clone(&self.kafka), Vec::new());
        let (given, mut named) = (&kafka.settings.brokers, kafka.named.lock().clone());
        for trial in kafka.rotation.order(given.len()) {
            let address = given[trial.at].as_str();
            let limit = (!trial.is_last || !named.is_empty()).then_some(HOST_WITHIN);
            match limited(limit, self.greet(address.into(), topics, purpose)).await {
                Ok(found) => {
                    trial.keep();
                    return Ok(found);
                }
                Err(error) => errors.push(format!("{address}: {error}")),
            }
        }
        named.retain(|address| !given.iter().any(|one| **one == **address));
        for address in named {
            let greeted = self.greet(address, topics, purpose);
            if let Ok(found) = limited(Some(HOST_WITHIN), greeted).await {
                return Ok(found);
            }
        }
        Err(errors.join("; "))
    }

    async fn greet(
        &mut self,
        address: Arc<str>,
        topics: &[&str],
        purpose: Purpose,
    ) -> io::Result<Found> {
        let link = Link::open(&address, &self.access).await?;
        match self.ask(address, link, topics, purpose).await {
            Err(error) if self.access.login.is_none() => Err(hinted(
                error,
                "the listener may want a login: set `kafka.sasl`",
            )),
            asked => asked,
        }
    }

    async fn ask(
        &mut self,
        address: Arc<str>,
        mut link: Link,
        topics: &[&str],
        purpose: Purpose,
    ) -> io::Result<Found> {
        let (version, is_test) = (link.version(METADATA)?, purpose == Purpose::Test);
        let asked = (topics.iter()).filter(|_| !is_test || version >= NO_CREATION_FROM);
        let asked = asked.map(|name| {
            MetadataRequestTopic::default().with_name(Some(TopicName((*name).to_owned().into())))
        });
        let request = MetadataRequest::default()
            .with_topics(Some(asked.collect()))
            .with_allow_auto_topic_creation(!is_test || version < NO_CREATION_FROM)
            .with_include_topic_authorized_operations(is_test && version >= RIGHTS_FROM);
        let answer = link.call(METADATA.key, version, &request).await?;
        self.kafka.note_speed(&link);
        self.links.insert(address, link);
        Ok(self.learn(answer))
    }

    fn learn(&self, answer: MetadataResponse) -> Found {
        let addresses = BTreeMap::from_iter(answer.brokers.iter().map(|one| {
            let address: Arc<str> = format!("{}:{}", one.host, one.port).into();
            (one.node_id, address)
        }));
        *self.kafka.named.lock() = addresses.values().cloned().collect();
        let mut found = Found::new();
        for mut topic in answer.topics {
            topic.partitions.sort_by_key(|one| one.partition_index);
            let leaders = topic.partitions.iter();
            let rights = topic.topic_authorized_operations;
            let known = match topic.error_code.err() {
                Some(error) => Err(error),
                None if topic.partitions.is_empty() => Err(ResponseError::LeaderNotAvailable),
                None => Ok(Topic {
                    leaders: (leaders.map(|one| addresses.get(&one.leader_id).cloned())).collect(),
                    may_write: (rights > 0).then_some(rights & MAY_WRITE != 0),
                }),
            };
            let name = topic.name.unwrap_or_default();
            if let Ok(topic) = &known {
                self.kafka.topics.learn(&name, Arc::clone(&topic.leaders));
            }
            found.insert(name.to_string(), known);
        }
        found
    }
}

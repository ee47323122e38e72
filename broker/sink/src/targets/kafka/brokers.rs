//! The links of one producer, and what it knows about the leaders of partitions.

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
/// A template may name any number of topics. More than these are asked for again.
const TOPICS_MAX: usize = 10_000;

pub(super) struct Brokers {
    kafka: Arc<Kafka>,
    access: Access,
    /// By `HOST:PORT`. A link is taken out during a request.
    pub links: BTreeMap<Arc<str>, Link>,
    /// Forget a topic after any error, because its leaders may have changed.
    pub topics: BTreeMap<String, Result<Topic, ResponseError>>,
}

pub(super) struct Topic {
    /// The address of the leader of each partition.
    pub leaders: Vec<Option<Arc<str>>>,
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
            topics: BTreeMap::new(),
        }
    }

    pub fn close_unusable(&mut self) {
        self.links.retain(|_, link| link.is_usable());
        if self.topics.len() > TOPICS_MAX {
            self.topics.clear();
        }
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
    pub async fn look_up(&mut self, topics: &[&str], purpose: Purpose) -> Result<(), String> {
        while let Some((address, link)) = self.links.pop_first() {
            let asked = self.ask(address, link, topics, purpose);
            if limited(Some(HOST_WITHIN), asked).await.is_ok() {
                return Ok(());
            }
        }
        let (kafka, mut errors) = (Arc::clone(&self.kafka), Vec::new());
        let (given, mut named) = (&kafka.settings.brokers, kafka.named.lock().clone());
        for (at, is_last) in kafka.rotation.order(given.len()) {
            let greeted = self.greet(given[at].as_str().into(), topics, purpose);
            match limited(
                (!is_last || !named.is_empty()).then_some(HOST_WITHIN),
                greeted,
            )
            .await
            {
                Ok(()) => {
                    kafka.rotation.keep(at);
                    return Ok(());
                }
                Err(error) => errors.push(format!("{}: {error}", given[at])),
            }
        }
        named.retain(|address| !given.iter().any(|one| **one == **address));
        for address in named {
            let greeted = self.greet(address, topics, purpose);
            if limited(Some(HOST_WITHIN), greeted).await.is_ok() {
                return Ok(());
            }
        }
        Err(errors.join("; "))
    }

    async fn greet(
        &mut self,
        address: Arc<str>,
        topics: &[&str],
        purpose: Purpose,
    ) -> io::Result<()> {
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
    ) -> io::Result<()> {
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
        self.links.insert(address, link);
        self.learn(answer);
        Ok(())
    }

    fn learn(&mut self, answer: MetadataResponse) {
        let addresses = BTreeMap::from_iter(answer.brokers.iter().map(|one| {
            let address: Arc<str> = format!("{}:{}", one.host, one.port).into();
            (one.node_id, address)
        }));
        *self.kafka.named.lock() = addresses.values().cloned().collect();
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
            self.topics.insert(name.to_string(), known);
        }
    }
}

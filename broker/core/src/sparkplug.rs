//! Stores the births and deaths of Sparkplug as retained messages, before the original message is routed. Callers check `sparkplug.aware`.
//!
//! A birth first deletes the stored death of its edge node or device. So a stored death is never older than the birth. Log indexes
//! could not tell that: the commands of one entry share an index.

use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster::handle::{Cluster, Progress, Refused};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::meta::Retained;
use flotte_cluster::sinks::LaneId;
use flotte_cluster::wire::{Origin, Retain, RetainResult, RetainedMessage};
use flotte_config::Config;
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::{TopicFilter, TopicName};
use flotte_mqtt::{ClientId, QoS};
use flotte_sparkplug::payload::{self, is_of_one_session};
use flotte_sparkplug::topic::{Entity, Kind};
use futures::FutureExt;
use futures::future::BoxFuture;
use metrics::counter;

use crate::router::{Outgoing, RetainRefusal, retain_command};
use crate::session::{flush_dirty, wall_ms};
use crate::state::Shared;

type Committed = Result<(u64, RetainResult), Refused>;

/// The retained message that stands for a birth or a death.
pub(crate) struct Record {
    pub(crate) kind: Kind,
    /// If it is a birth, the caller routes this message after the commit.
    pub(crate) message: Outgoing,
    /// Resolves like [`RetainedStore::retain`](flotte_cluster::handle::RetainedStore::retain). An NBIRTH, an NDEATH and a large DBIRTH are proposed only when this is polled.
    pub(crate) commit: BoxFuture<'static, Committed>,
}

/// Begins to store a birth or a death. Returns `None` for any other message.
pub(crate) fn record(
    shared: &Shared,
    original: &Outgoing,
    progress: Option<Arc<dyn Progress>>,
) -> Option<Record> {
    let (kind, entity) = Entity::parse(original.topic.as_str(), shared.config.sparkplug_roots())?;
    let cluster = shared.cluster();
    if !entity.root.is_empty() && cluster.feature_level() < FeatureLevel::MOUNTED_CERTIFICATES {
        return None;
    }
    counter!("flotte_sparkplug_messages_total", "type" => kind.name()).increment(1);
    let summary = payload::summary(&original.payload);
    if summary.is_none() {
        counter!("flotte_sparkplug_malformed_total", "type" => kind.name()).increment(1);
    }
    let bd_seq = summary.and_then(|summary| summary.bd_seq);
    let death_topic = TopicName::try_from(entity.death_topic().as_str()).ok()?;
    let mut message = match kind.is_birth() {
        // An empty retained message would delete the certificate.
        true if original.payload.is_empty() => return None,
        true => certificate(original, entity)?,
        false => death(original, death_topic.clone(), bd_seq),
    };
    if kind.is_birth() {
        message.routing = cluster
            .order()
            .begin_routing(&message.publisher, message.qos);
    }
    let retain = Retain {
        // A will may be published twice. Its key works for one command only, and a retained will needs it for itself.
        outbox_key: original.dedup_key.filter(|_| !original.retain),
        ..retain_command(&message, RetainRefusal::Silent)
    };
    let commit = match kind {
        Kind::NodeBirth | Kind::DeviceBirth => {
            let (cluster, deletion) = (cluster.clone(), deletion(original, &death_topic));
            let propose = move || {
                let cleared = cluster.retained().retain(deletion, None);
                let stored = cluster.retained().retain(retain, progress);
                async move { cleared.await.and(stored.await) }
            };
            match kind {
                // It must get a higher index than the DBIRTHs before it, whose devices it takes offline.
                Kind::NodeBirth => async move { propose().await }.boxed(),
                _ => propose().boxed(),
            }
        }
        Kind::DeviceDeath => cluster.retained().retain(retain, None),
        Kind::NodeDeath => {
            commit_node_death(cluster.clone(), entity.birth_topic(), bd_seq, retain).boxed()
        }
    };
    Some(Record {
        kind,
        message,
        commit,
    })
}

/// Does all that is due before a message without a connection is routed, such as a will.
pub async fn store(shared: &Shared, original: &mut Outgoing) -> Result<(), Refused> {
    let Some(record) = record(shared, original, None) else {
        return Ok(());
    };
    let mut message = record.message;
    match record.commit.await? {
        (_, RetainResult::Overtaken) => return Err(Refused::Overtaken),
        (_, RetainResult::Quota) => {
            counter!("flotte_retained_refused_total", "reason" => "quota").increment(1);
        }
        (index, stored) => message.handle_retained(index, stored),
    }
    if record.kind.is_birth() {
        // Without an origin it would count as a `$SYS` message. No fence applies to the empty client id.
        (message.content.publisher, message.origin) =
            (ClientId::default(), Some(Origin::default()));
        // The certificate of a sink's output is an output too, or it could enter that sink again.
        if LaneId::fits(original.publisher.as_bytes()) {
            (message.content.publisher, message.origin) =
                (original.publisher.clone(), original.origin);
        }
        shared.router.publish_once(&message, None);
        flush_dirty(shared.cluster().lease());
    }
    replace_timestamp(&shared.config, &mut original.content);
    Ok(())
}

/// Sets the timestamp of an NDEATH to the present, if the configuration asks for that.
// [tck-id-conformance-mqtt-aware-ndeath-timestamp]
pub(crate) fn replace_timestamp(config: &Config, message: &mut Message) {
    if config.sparkplug.replace_death_timestamp
        && let Some((Kind::NodeDeath, _)) = Entity::parse(message.topic.as_str(), config.sparkplug_roots())
        // A payload that is declared as UTF-8 must stay valid.
        && message.properties.payload_format() != Some(1)
        && let Some(stamped) = payload::with_timestamp(&message.payload, wall_ms())
    {
        message.payload = stamped;
    }
}

// [tck-id-conformance-mqtt-aware-store]
fn certificate(birth: &Outgoing, entity: Entity<'_>) -> Option<Outgoing> {
    let birth = birth.compact();
    let content = Message {
        topic: TopicName::try_from(entity.birth_topic().as_str()).ok()?,
        // This leaves out the span of a traced birth.
        properties: birth.properties.forwardable(),
        // The copy takes no part in a QoS 2 exchange, so it may be stored twice.
        qos: birth.qos.min(QoS::AtLeastOnce),
        retain: true,
        expires_at_ms: None,
        ..birth.content
    };
    Some(Outgoing {
        origin: birth.origin,
        ..content.into()
    })
}

/// Of a death only the `bdSeq` is stored, as text.
fn death(original: &Outgoing, topic: TopicName, bd_seq: Option<u64>) -> Outgoing {
    let text = bd_seq.map_or(Bytes::from_static(b"-"), |one| one.to_string().into());
    let content = Message {
        topic,
        payload: text,
        properties: Default::default(),
        qos: QoS::AtMostOnce,
        retain: true,
        publisher: original.publisher.clone(),
        expires_at_ms: None,
        is_ordered: false,
    };
    Outgoing {
        origin: original.origin,
        ..content.into()
    }
}

fn deletion(birth: &Outgoing, death_topic: &TopicName) -> Retain {
    Retain {
        message: Some(RetainedMessage {
            topic: death_topic.text().as_bytes().clone(),
            publisher: birth.publisher.as_bytes().clone(),
            ..RetainedMessage::default()
        }),
        origin: birth.origin,
        ..Retain::default()
    }
}

/// Stores an NDEATH only if it belongs to the stored birth. A late NDEATH of a former session must not replace that of the last one.
async fn commit_node_death(
    cluster: Cluster,
    birth_topic: String,
    bd_seq: Option<u64>,
    retain: Retain,
) -> Committed {
    // Another node may have committed the birth just now.
    let index = cluster.read_index().await?;
    let birth = stored(&cluster, &birth_topic);
    match birth.is_some_and(|birth| is_of_one_session(payload::bd_seq(birth.payload()), bd_seq)) {
        true => cluster.retained().retain(retain, None).await,
        false => Ok((index, RetainResult::Deleted)),
    }
}

/// The retained message of a topic.
pub fn stored(cluster: &Cluster, topic: &str) -> Option<Retained> {
    matching(cluster, topic, None, 1).pop()
}

/// The first `limit` retained messages that match a filter and follow the topic `after`.
pub fn matching(
    cluster: &Cluster,
    filter: &str,
    mut after: Option<String>,
    limit: usize,
) -> Vec<Retained> {
    let mut found = Vec::new();
    let Ok(filter) = TopicFilter::try_from(filter) else {
        return found;
    };
    while found.len() < limit {
        let left = limit - found.len();
        let visit = &mut |one: &Retained, _| found.push(one.clone());
        after = cluster
            .retained()
            .page(&filter, after.as_deref(), left, visit);
        if after.is_none() {
            break;
        }
    }
    found
}

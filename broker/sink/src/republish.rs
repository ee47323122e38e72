//! The target `publish`: turns a record into new messages, and hands them to the node.

use std::sync::Arc;

use bytes::Bytes;
use flotte_api::sinks::{PayloadFormat, PublishTarget, Retaining, SinkRecord};
use flotte_cluster::wire::{Origin, Publication};
use flotte_mqtt::property::{Context, Properties, Property, PropertyId};
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ByteStr, ClientId, QoS};
use futures::future::BoxFuture;
use minijinja::Value;
use minijinja::value::ValueKind;

use crate::template::{BYTES_MAX, Dialect, Escape, Expression, Template, Variables, check_fuel};

/// The user property with the id of an output.
const ID_PROPERTY: &str = "flotte-id";
const ITEMS_MAX: usize = 100;
/// The only first level with `$` that a sink may publish to.
const TENANTS: &str = "$t";

/// The node's way into the cluster.
pub trait Outlet: Send + Sync {
    /// Adds what the node adds to each message of this sender, and checks the node's limits.
    fn prepare(&self, message: &mut Message, sender: &SinkRecord) -> Result<(), String>;

    /// Publishes messages in their order, and waits until all subscribers have them in their queues. The outcomes end with the first
    /// [`Unpublished::ForNow`].
    fn publish(&self, outputs: Vec<Output>) -> BoxFuture<'_, Vec<Result<(), Unpublished>>>;

    /// Tells whether the outputs of a sink are filling the queue of a connected subscriber, at any node.
    fn is_too_fast<'a>(&'a self, sink: &'a str) -> BoxFuture<'a, bool>;
}

/// A message that a lane publishes.
pub struct Output {
    pub message: Message,
    pub origin: Origin,
    /// Set for a resent dead letter: the time of its original, in ms since 1970. It must not replace a newer retained message.
    pub resent_from_ms: Option<u64>,
}

/// Why a message is not confirmed.
pub enum Unpublished {
    /// The message becomes a dead letter.
    Refused(String),
    ForNow(String),
}

/// The checked settings of the target.
pub(crate) struct Republisher {
    pub outlet: Arc<dyn Outlet>,
    topic: Template,
    payload: Option<Template>,
    each: Option<Expression>,
    qos: QoS,
    retain: Retaining,
}

impl Republisher {
    pub fn new(settings: &PublishTarget, outlet: Arc<dyn Outlet>) -> Result<Self, String> {
        let dialect = settings
            .each
            .as_ref()
            .map_or(Dialect::Strict, |_| Dialect::ForEach);
        let escape = match settings.format {
            PayloadFormat::Text => Escape::Text,
            PayloadFormat::Json => Escape::Json,
        };
        let payload = |text: &String| match text.trim() {
            "" => Err("`publish.payload` is empty, so no message would be sent".into()),
            _ => Template::new("publish.payload", text, escape, dialect),
        };
        let each = |text: &String| Expression::new("publish.each", text);
        let republisher = Self {
            outlet,
            topic: Template::new("publish.topic", &settings.topic, Escape::Level, dialect)?,
            payload: settings.payload.as_ref().map(payload).transpose()?,
            each: settings.each.as_ref().map(each).transpose()?,
            qos: (QoS::try_from(settings.qos).ok())
                .filter(|qos| *qos < QoS::ExactlyOnce)
                .ok_or("`publish.qos`: use 0 or 1")?,
            retain: settings.retain,
        };
        let mut probe = republisher.message(plain_start(&settings.topic)?, false);
        let prepared = republisher
            .outlet
            .prepare(&mut probe, &SinkRecord::default());
        prepared.map_err(|why| format!("`publish`: {why}"))?;
        Ok(republisher)
    }

    /// All messages for one record, without their publisher and expiry. An error makes the record a dead letter.
    pub fn outputs(
        &self,
        original: &Publication,
        variables: &mut Variables,
    ) -> Result<Vec<Message>, String> {
        let properties = self.properties_of(original)?;
        let id = variables.record().id.clone();
        let Some(each) = &self.each else {
            let output = self.output(original, properties, &id, variables)?;
            return Ok(Vec::from_iter(output));
        };
        let (mut outputs, mut bytes) = (Vec::new(), 0);
        for (number, item) in items_of(&each.evaluate(variables)?)?
            .into_iter()
            .enumerate()
        {
            variables.set_item(item);
            let output = self.output(
                original,
                properties.clone(),
                &format!("{id}-{number}"),
                variables,
            )?;
            bytes += output.as_ref().map_or(0, Message::held_bytes);
            if bytes > BYTES_MAX {
                return Err(format!(
                    "the outputs together have more than {BYTES_MAX} bytes"
                ));
            }
            check_fuel(variables)?;
            outputs.extend(output);
        }
        Ok(outputs)
    }

    /// Tells whether a message deletes a retained one, and the sink passes that on.
    pub fn deletes(&self, original: &Publication) -> bool {
        original.retain && original.payload.is_empty() && self.retains(true)
    }

    /// Returns `None` if the template of the payload writes nothing.
    fn output(
        &self,
        original: &Publication,
        mut properties: Properties,
        id: &str,
        variables: &Variables,
    ) -> Result<Option<Message>, String> {
        // An empty retained message deletes the former one. To skip it would leave that for ever.
        let (is_retained, is_deletion) = (self.retains(original.retain), self.deletes(original));
        let payload = match self.payload.as_ref().filter(|_| !is_deletion) {
            None => original.payload.clone(),
            Some(template) => match template.render_any(variables)? {
                Some(text) if is_retained || !text.is_empty() => text.into(),
                _ => return Ok(None),
            },
        };
        let topic = TopicName::try_from(self.topic.render(variables)?.as_str());
        let topic = topic.map_err(|why| format!("`publish.topic` gives no valid topic: {why}"))?;
        let [name, id] = [ID_PROPERTY, id].map(|text| ByteStr::try_from(text).unwrap_or_default());
        properties.push(Property::user(name, id));
        let mut message = Message {
            payload,
            properties,
            ..self.message(topic, original.retain)
        };
        self.outlet.prepare(&mut message, variables.record())?;
        Ok(Some(message))
    }

    fn properties_of(&self, original: &Publication) -> Result<Properties, String> {
        let mut all = Properties::decode(&mut original.properties.clone(), Context::Publish)
            .map_err(|why| format!("cannot read the properties: {why}"))?;
        if self.payload.is_some() {
            all.remove(PropertyId::ContentType);
            all.remove(PropertyId::PayloadFormat);
        }
        Ok(all)
    }

    fn retains(&self, was_retained: bool) -> bool {
        match self.retain {
            Retaining::Fixed(retain) => retain,
            Retaining::Following(_) => was_retained,
        }
    }

    fn message(&self, topic: TopicName, was_retained: bool) -> Message {
        Message {
            topic,
            payload: Bytes::new(),
            properties: Properties::new(),
            qos: self.qos,
            retain: self.retains(was_retained),
            is_ordered: false,
            publisher: ClientId::default(),
            expires_at_ms: None,
        }
    }
}

/// The time of the message from which a sink has made this one, in ms since 1970.
pub fn time_of_output(properties: &Properties) -> Option<u64> {
    let id = properties
        .user()
        .filter(|pair| pair.name == ID_PROPERTY)
        .last()?;
    // See `Stamped::id`.
    u64::from_str_radix(id.value.get(..12)?, 16).ok()
}

/// The text of a topic before its first value. No client can choose the first level, so no output reaches `$SYS` or another tree.
fn plain_start(template: &str) -> Result<TopicName, String> {
    let ends = ["{{", "{%", "{#"].map(|start| template.find(start));
    let plain = &template[..ends.into_iter().flatten().min().unwrap_or(template.len())];
    let first = plain.split('/').next().unwrap_or_default();
    if first == plain && plain != template {
        return Err(
            "`publish.topic`: the first level must be plain text, as in `out/{{ topic }}`".into(),
        );
    }
    if first.starts_with('$') && first != TENANTS {
        return Err("`publish.topic`: topics that begin with `$` are reserved".into());
    }
    TopicName::try_from(plain).map_err(|why| format!("`publish.topic`: {why}"))
}

fn items_of(list: &Value) -> Result<Vec<Value>, String> {
    let items = match list.kind() {
        ValueKind::Seq | ValueKind::Iterable => list.try_iter().map_err(|why| why.to_string())?,
        ValueKind::Map => {
            return Err("`publish.each` gives an object, not a list: add `| items`".into());
        }
        kind => return Err(format!("`publish.each` must give a list, not {kind}")),
    };
    let items = Vec::from_iter(items.take(ITEMS_MAX + 1));
    if items.len() > ITEMS_MAX {
        return Err(format!("`publish.each` gives more than {ITEMS_MAX} values"));
    }
    Ok(items)
}

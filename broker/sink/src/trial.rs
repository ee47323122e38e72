//! Shows what a sink would do with a message. It sends nothing.

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use flotte_api::publish::Payload;
use flotte_api::sinks::{Rendered, RenderedOutput};
use flotte_cluster::wire::{Publication, Stamp};
use flotte_mqtt::topic::TopicName;

use crate::batch::Item;
use crate::plan::{Encoded, Plan};
use crate::record::Stamped;

/// A message of QoS 1 without properties.
pub struct Trial {
    pub topic: TopicName,
    pub payload: Bytes,
    pub retain: bool,
    pub client: String,
    pub user: Option<String>,
}

impl Trial {
    /// It may take as long as the templates do.
    pub fn run(self, plan: &Plan) -> Rendered {
        let mut item = Item {
            stamped: self.stamped(),
            ..Item::default()
        };
        let mut rendered = Rendered::default();
        match plan.encode(&mut item) {
            Err(why) => rendered.error = Some(why),
            Ok(Encoded::LeftOut) => rendered.skipped = true,
            Ok(Encoded::Ready) => rendered.outputs = outputs_of(item, plan),
        }
        rendered
    }

    fn stamped(self) -> Stamped {
        let time_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
        let stamp = Stamp {
            random: Bytes::copy_from_slice(&rand::random::<[u8; 10]>()),
            time_ms: time_us / 1_000,
            time_us,
            client: self.client,
            user: self.user,
            reason: String::new(),
        };
        let message = Publication {
            topic: self.topic.text().as_bytes().clone(),
            qos: 1,
            retain: self.retain,
            payload: self.payload,
            ..Publication::default()
        };
        Stamped { stamp, message }
    }
}

fn outputs_of(item: Item, plan: &Plan) -> Vec<RenderedOutput> {
    if plan.outlet().is_some() {
        let outputs = item.outputs.iter().map(|message| RenderedOutput {
            topic: Some(message.topic.as_str().into()),
            payload: Payload::new(&message.payload),
        });
        return outputs.collect();
    }
    let templated = Some(item.place).filter(|place| !place.is_empty());
    let kafka = plan.settings.kafka.as_ref();
    vec![RenderedOutput {
        topic: kafka.map(|kafka| templated.unwrap_or_else(|| kafka.topic.clone())),
        payload: Payload::new(&item.encoded),
    }]
}

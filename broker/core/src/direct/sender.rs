//! The user properties that name the sender of a message, for `mqtt.sender_properties`.

use bytes::BytesMut;
use flotte_auth::acl::Subject;
use flotte_auth::shown_name;
use flotte_cluster::wire::OutboxMessage;
use flotte_mqtt::ByteStr;
use flotte_mqtt::property::{Properties, Property};

use crate::router::properties_from;
use crate::state::Shared;

const NAMES: [&str; 2] = ["flotte-clientid", "flotte-username"];

/// Appends both properties, also if they are empty. Those of the client must stay [MQTT-3.3.2-17], so only the last pair is true.
pub fn append(properties: &mut Properties, client: &str, user: Option<&str>) {
    let text = |text: &str| ByteStr::try_from(text).unwrap_or_default();
    for (name, value) in NAMES.into_iter().zip(values(client, user)) {
        properties.push(Property::user(text(name), text(value)));
    }
}

/// Tells whether the last pair names this sender.
pub fn is_named(properties: &Properties, client: &str, user: Option<&str>) -> bool {
    let last = |name: &str| properties.user().filter(|pair| pair.name == name).last();
    let mut wanted = NAMES.into_iter().zip(values(client, user));
    wanted.all(|(name, value)| last(name).is_some_and(|pair| pair.value == value))
}

/// Names the sender in a will, if the configuration asks for that.
pub(crate) fn sign_will(
    shared: &Shared,
    mut will: OutboxMessage,
    sender: &Subject,
) -> OutboxMessage {
    if shared.config.mqtt.sender_properties
        && let Some(mut properties) = properties_from(will.properties.clone())
    {
        let mut encoded = BytesMut::new();
        append(&mut properties, &sender.client, sender.username.as_deref());
        if properties.encode(&mut encoded).is_ok() {
            will.properties = encoded.freeze();
        }
    }
    will
}

/// A user name may be a token, which no subscriber must see.
fn values<'a>(client: &'a str, user: Option<&'a str>) -> [&'a str; 2] {
    [client, user.map_or("", shown_name)]
}

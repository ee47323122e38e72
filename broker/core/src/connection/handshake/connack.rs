//! The CONNACK properties that describe this broker to an MQTT 5 client.

use bytes::BytesMut;
use flotte_config::listener::Config as Listener;
use flotte_mqtt::packet::ConnAck;
use flotte_mqtt::property::{Properties, Property};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{ByteStr, QoS, Version, codec};

use super::admit::Admitted;
use crate::connection::gateway;
use crate::state::{ASKS_FOR_CLUSTER, NAMES_CLUSTER, Shared};

/// The largest remaining length of a packet. A whole packet can be five bytes longer, but some clients reject a higher limit.
const ANNOUNCED_MAX: u32 = 268_435_455;

impl Admitted {
    /// Tells whether the client is a bridge of a Flotte cluster.
    pub(super) fn is_bridge(&self) -> bool {
        let mut pairs = self.connect.properties.user();
        pairs.any(|pair| pair.name == ASKS_FOR_CLUSTER)
    }

    /// Returns the CONNACK that accepts the client with a new session.
    pub(super) fn connack(&self, shared: &Shared, listener: &Listener) -> ConnAck {
        let mut connack = ConnAck::refused(ReasonCode::Success);
        if self.connect.version == Version::V5 {
            connack.properties = self.capabilities(shared, listener);
        }
        if let Some(method) = self.connect.properties.auth_method() {
            // [MQTT-4.12.0-5]
            connack
                .properties
                .push(Property::AuthMethod(method.clone()));
        }
        if listener.is_sn() {
            let topic_ids = self.topic_ids.iter().cloned();
            for property in topic_ids.filter_map(gateway::property_of) {
                connack.properties.push(property);
            }
        }
        connack
    }

    /// Returns the CONNACK properties. Values that equal the standard's defaults are left out.
    fn capabilities(&self, shared: &Shared, listener: &Listener) -> Properties {
        let config = &shared.config.mqtt;
        let mut properties = Properties::new();
        let asked = self.connect.properties.session_expiry().unwrap_or(0);
        if asked != self.expiry_s {
            properties.push(Property::SessionExpiry(self.expiry_s));
        }
        if let Some(maximum) = std::num::NonZeroU16::new(shared.config.mqtt.receive_maximum) {
            properties.push(Property::ReceiveMaximum(maximum.into()));
        }
        let max_qos = shared.config.max_qos(listener);
        if max_qos < QoS::ExactlyOnce {
            properties.push(Property::MaximumQoS(max_qos));
        }
        if !config.retain_available {
            properties.push(Property::RetainAvailable(false));
        }
        let bytes_max = u32::try_from(config.max_packet_size.as_usize()).unwrap_or(u32::MAX);
        properties.push(Property::MaximumPacketSize(bytes_max.min(ANNOUNCED_MAX)));
        if self.assigned {
            properties.push(Property::AssignedClientId(
                self.client.as_byte_str().clone(),
            ));
        }
        let aliases = shared.config.topic_alias_maximum(listener);
        // A client that keeps its session may repeat a PUBLISH with the alias of its previous connection.
        let may_repeat = self.expiry_s > 0 || !self.connect.clean_start;
        if aliases > 0 && (!may_repeat || shared.config.sets_topic_aliases(listener)) {
            properties.push(Property::TopicAliasMaximum(aliases));
        }
        if !config.wildcard_available {
            properties.push(Property::WildcardAvailable(false));
        }
        if !config.subscription_ids_available {
            properties.push(Property::SubscriptionIdsAvailable(false));
        }
        if !config.shared_available {
            properties.push(Property::SharedAvailable(false));
        }
        if self.keep_alive_s != self.connect.keep_alive_s {
            properties.push(Property::ServerKeepAlive(self.keep_alive_s));
        }
        if self.is_bridge()
            && let (Ok(name), Ok(value)) =
                (NAMES_CLUSTER.try_into(), shared.cluster_name().try_into())
        {
            properties.push(Property::user(name, value));
        }
        if let (Some(true), Some(basis)) = (
            self.connect.properties.request_response_info(),
            &config.response_information,
        ) {
            // [MQTT-3.1.2-28]
            let info = self.response_info(basis.as_str());
            info.into_iter()
                .for_each(|info| properties.push(Property::ResponseInfo(info)));
        }
        properties
    }

    fn response_info(&self, basis: &str) -> Option<ByteStr> {
        let client = self.client.as_str();
        // A wildcard from the client id would make the response topic invalid.
        if basis.contains("%c") && client.contains(['+', '#']) {
            return None;
        }
        ByteStr::try_from(basis.replace("%c", client)).ok()
    }

    /// Tells whether the CONNACK fits the client's maximum packet size [MQTT-3.1.2-24].
    pub(super) fn takes_its_connack(&self, shared: &Shared, listener: &Listener) -> bool {
        let Some(bytes_max) = self.connect.properties.maximum_packet_size() else {
            return true;
        };
        let connack = self.connack(shared, listener);
        let mut bytes = BytesMut::new();
        let encoded = codec::encode(&connack.into(), self.connect.version, &mut bytes);
        encoded.is_ok() && bytes.len() <= usize::try_from(bytes_max).unwrap_or(usize::MAX)
    }
}

//! Carries the messages that MQTT has no packet for: the will updates and their answers (6.4). They travel between the gateway and
//! the broker as the data of an AUTH packet, which no client of the gateway can cause in another way.

use flotte_mqtt::ByteStr;
use flotte_mqtt::packet::{Auth, Packet};
use flotte_mqtt::property::Property;
use flotte_mqtt::reason::ReasonCode;

use crate::Message;

/// The packet that carries a message. `None` if the message is too long for a datagram.
pub fn wrap(message: Message<'_>) -> Option<Packet> {
    let method = Property::AuthMethod(ByteStr::try_from("mqtt-sn").ok()?);
    let data = Property::AuthData(message.encode().ok()?.into());
    Some(Packet::Auth(Auth {
        reason: ReasonCode::ContinueAuthentication,
        properties: [method, data].into_iter().collect(),
    }))
}

/// The message that a packet carries.
pub fn unwrap(packet: &Auth) -> Option<Message<'_>> {
    Message::decode(packet.properties.auth_data()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_update_comes_out_as_it_went_in() {
        let payload = vec![7; usize::from(u16::MAX) - 4];
        let Some(Packet::Auth(packet)) = wrap(Message::WillMsgUpd(&payload)) else {
            panic!("it fits");
        };
        assert_eq!(unwrap(&packet), Some(Message::WillMsgUpd(&payload)));
    }
}

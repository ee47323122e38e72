//! The refused QoS 2 publishes of a session. A client that misses its refusal repeats the message, which other subscribers already
//! have. A client that gets the refusal sends no PUBREL, and may use the packet id for a new message. The DUP flag alone cannot tell
//! the two apart, because the first attempt of the new message may be lost. So a refusal holds a checksum of its message.

use flotte_proto::{OutboxMessage, RefusalRecord, RefusePublish};

use super::{SessionNo, Sessions};

/// The oldest comes first. A packet id occurs at most once. Bounded by `RefusePublish::refusals_max`.
pub(super) type Refusals = Vec<RefusalRecord>;

impl Sessions {
    /// Frees the packet id of a refused publish, and remembers the refusal until the client uses or releases that id.
    pub fn refuse_publish(
        &mut self,
        number: SessionNo,
        refuse: &RefusePublish,
        message: &OutboxMessage,
    ) {
        self.release(number, &[refuse.packet_id]);
        let Some(session) = self.get_mut(number) else {
            return;
        };
        let refusals = &mut session.refusals;
        refusals.push(RefusalRecord {
            packet_id: refuse.packet_id,
            checksum: checksum(message),
        });
        refusals.drain(..refusals.len().saturating_sub(refuse.refusals_max as usize));
    }

    /// Tells whether the last publish with this packet id was refused, and had the same topic and payload.
    pub fn has_refused(&self, number: SessionNo, packet_id: u32, message: &OutboxMessage) -> bool {
        self.get(number).is_some_and(|session| {
            let mut all = session.refusals.iter();
            all.any(|one| one.packet_id == packet_id && one.checksum == checksum(message))
        })
    }
}

pub(super) fn forget(refusals: &mut Refusals, packet_id: u16) {
    refusals.retain(|one| one.packet_id != u32::from(packet_id));
}

/// If two checksums collide, a new message is refused wrongly. Its publisher is told so, so no message is lost silently.
fn checksum(message: &OutboxMessage) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&message.topic);
    hasher.update(&[0]);
    hasher.update(&message.payload);
    hasher.finalize()
}

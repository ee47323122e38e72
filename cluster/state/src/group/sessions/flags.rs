//! The small fields of a stored message, in 16 bits. A backlog has millions of messages.

use flotte_proto::Publication;

/// From the lowest bit on: the QoS (2 bits), `retain`, `ordered`, and the slot (12 bits).
#[derive(Debug, Clone, Copy)]
pub(super) struct Flags(u16);

impl Flags {
    pub fn of(message: &Publication) -> Self {
        let (retain, ordered) = (u32::from(message.retain), u32::from(message.ordered));
        Flags((message.qos.min(2) | retain << 2 | ordered << 3 | message.slot << 4) as u16)
    }

    pub fn qos(self) -> u8 {
        self.0 as u8 & 3
    }

    pub fn retain(self) -> bool {
        self.0 & 4 != 0
    }

    pub fn is_ordered(self) -> bool {
        self.0 & 8 != 0
    }

    pub fn slot(self) -> u32 {
        u32::from(self.0 >> 4)
    }
}

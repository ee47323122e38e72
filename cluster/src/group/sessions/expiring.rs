//! Messages that expire while their client is away. The owner of a connected client skips them in their turn.

use bytes::Bytes;

use super::{SessionNo, Sessions, Sums};

/// Sessions that one step looks at.
const STEP: usize = 500;
/// A step ends once the queues that it has found hold so many copies: one entry goes through all of them.
const COPIES_MAX: u64 = 100_000;
/// The same for the bytes of their clients' ids.
const ID_BYTES_MAX: usize = 64 << 10;

impl Sessions {
    /// One step of a search for clients whose queues may hold expired messages. Also returns where the next step begins; none at the end.
    pub fn with_expired(&self, from: usize, now_ms: u64) -> (Vec<Bytes>, Option<usize>) {
        let (mut clients, mut copies, mut id_bytes) = (Vec::new(), 0, 0);
        for (at, session) in self.all.iter().enumerate().skip(from) {
            if at - from >= STEP || copies >= COPIES_MAX || id_bytes >= ID_BYTES_MAX {
                return (clients, Some(at));
            }
            if let Some(session) = session
                && !session.is_connected
                && session.queue.may_hold_expired(now_ms)
            {
                copies += u64::from(session.queue.len());
                id_bytes += session.client.len();
                clients.push(Bytes::copy_from_slice(&session.client));
            }
        }
        (clients, None)
    }

    /// Removes what has expired and was never sent, unless the client is back.
    pub fn drop_expired(&mut self, number: SessionNo, now_ms: u64) {
        if let Some(Some(session)) = self.all.get_mut(number.0 as usize)
            && !session.is_connected
        {
            self.sums.subtract(Sums::of(session));
            self.counts.expired += session.queue.drop_expired(now_ms, session.queue.sent_end());
            self.sums.add(Sums::of(session));
        }
    }
}

//! Removes expired messages of offline clients. For a connected client, the owner skips them when it sends the queue.

use bytes::Bytes;

use super::{SessionNo, Sessions, Sums};

/// Maximum number of sessions that one step scans.
const STEP: usize = 500;
/// A step ends once the queues it found hold this many copies, because a single log entry scans them all.
const COPIES_MAX: u64 = 100_000;
/// A step also ends once the client ids it found have this many bytes.
const ID_BYTES_MAX: usize = 64 << 10;

impl Sessions {
    /// Runs one step of the scan for clients that may have expired messages, or whose paging is due. Also returns the next `from`, or `None` at the end.
    pub fn with_expired(&self, from: usize, now_ms: u64) -> (Vec<Bytes>, Option<usize>) {
        let (mut clients, mut copies, mut id_bytes) = (Vec::new(), 0, 0);
        let room = self.room(&mut None);
        for at in from..self.all.end() {
            if at - from >= STEP || copies >= COPIES_MAX || id_bytes >= ID_BYTES_MAX {
                return (clients, Some(at));
            }
            if let Some(session) = self.all.get(at as u32)
                && (!session.is_connected && session.queue.may_hold_expired(now_ms)
                    || session.needs_round(self.paging.rule, room, now_ms))
            {
                copies += u64::from(session.queue.len());
                id_bytes += session.client.len();
                clients.push(Bytes::copy_from_slice(&session.client));
            }
        }
        (clients, None)
    }

    /// The same for all shared subscriptions, and for those that have assignments to catch up on.
    pub fn shares_with_expired(&self, now_ms: u64) -> impl Iterator<Item = Bytes> {
        self.shares.with_expired(self.room(&mut None), now_ms)
    }

    /// Removes expired messages that were never sent. If the client has reconnected, only the paging follows.
    pub fn drop_expired(&mut self, number: SessionNo, now_ms: u64) {
        if let Some(session) = self.all.get_mut(number.0)
            && !session.is_connected
        {
            self.sums.subtract(Sums::of(session));
            let sent_end = session.queue.sent_end();
            session
                .queue
                .drop_expired(now_ms, sent_end, &mut self.counts);
            self.sums.add(Sums::of(session));
        }
        if let Some(session) = self.all.get(number.0) {
            self.paging.note(number.0, session);
        }
    }
}

//! The steps of a node that reads durable sessions from a replica on another node. The node long-polls each group for updates, and
//! fetches pages for each connection.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_state::group::{QueuedCopy, Stored};
use flotte_cluster_types::id::NodeId;
use flotte_proto::{ReadCopy, SessionsResponse, UpdatesAsked};

use super::payloads::Payloads;
use crate::lease::expires_at_ms;

/// A long poll for updates gets an empty response after this time, so the caller knows that this node is alive.
pub const UPDATES_EVERY: Duration = Duration::from_secs(5);
/// How long the replica may take to apply the index that the caller has seen.
pub const APPLIED_WITHIN: Duration = Duration::from_secs(1);
/// The timeout for an answer, added to the time that the callee may wait.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Pause before another node is asked.
pub const AGAIN: Duration = Duration::from_millis(50);
/// A smaller payload is not worth an entry in [`Payloads`].
const SHARED_BYTES_MIN: usize = 256;

/// The replica that node `me` reads one group from. Each `replicas` are the nodes of the placement that it is connected to.
#[derive(Debug, Default)]
pub struct Source {
    /// The node that gets the requests.
    current: Option<NodeId>,
    /// The node that answered the last poll. `None` while a poll is in flight, or if it got no answer.
    polled: Option<NodeId>,
    /// The highest group index received with updates.
    seen: u64,
}

impl Source {
    /// The node to ask.
    pub fn choose(&mut self, me: NodeId, replicas: Vec<NodeId>) -> Option<NodeId> {
        self.current = self.current.or_else(|| next_replica(me, None, replicas));
        self.current
    }

    /// Switches to the next replica, unless another call has done so already.
    pub fn handle_unanswered(&mut self, me: NodeId, asked: NodeId, replicas: Vec<NodeId>) {
        if self.current == Some(asked) {
            self.current = next_replica(me, Some(asked), replicas);
        }
    }

    /// The request of the next poll. A replica reports updates only once. So all connections must read again, unless the same
    /// replica answered the previous poll.
    pub fn begin_poll(&mut self, to: NodeId) -> UpdatesAsked {
        let begins = self.polled.take() != Some(to);
        UpdatesAsked { begins }
    }

    /// Records the answer to a poll. Call it before the connections are notified.
    pub fn handle_updates(&mut self, from: NodeId, index: u64) {
        self.polled = Some(from);
        self.seen = self.seen.max(index);
    }

    /// The index that a replica must have applied to serve a connection whose Open has the index `opened`. A page that is older
    /// than the updates would lack their messages.
    pub fn page_index(&self, opened: u64) -> u64 {
        opened.max(self.seen)
    }
}

fn next_replica(me: NodeId, former: Option<NodeId>, mut replicas: Vec<NodeId>) -> Option<NodeId> {
    replicas.retain(|id| *id != me);
    let former = replicas.iter().position(|id| Some(*id) == former);
    // Start at an offset given by the node id, to spread the load over the replicas.
    let at = former.map_or(me.0 as usize, |at| at + 1);
    replicas.get(at % replicas.len().max(1)).copied()
}

/// The pages of one connection. Each `notifications` counts how often the connection has been notified of updates.
#[derive(Debug, Default)]
pub struct Reading {
    /// Copies that were fetched but not consumed yet. At most one page.
    copies: Vec<QueuedCopy>,
    is_asking: bool,
    /// The notification count at the start of a fetch that reached the end of the queue.
    dry_since: Option<u64>,
    /// At the last fetch, the queue had more copies than it offered.
    is_held_back: bool,
}

/// What follows the copies of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rest {
    /// There may be more copies.
    Unknown,
    Nothing,
    /// The queue has more copies than it offers now.
    HeldBack,
}

impl Rest {
    pub fn of(response: &SessionsResponse) -> Rest {
        match (response.more, response.drained) {
            (true, _) => Rest::HeldBack,
            (false, true) => Rest::Nothing,
            (false, false) => Rest::Unknown,
        }
    }
}

/// The result of a fetch. Unless it is outdated, wake the connection. That is not an update.
#[derive(Debug, PartialEq, Eq)]
pub enum Fetched {
    /// The page is empty, but updates came meanwhile. Fetch again.
    Outdated,
    /// The queue offers no copy.
    Nothing,
    Copies,
}

impl Reading {
    /// The fetched copies that the connection has not consumed.
    pub fn copies(&self) -> &[QueuedCopy] {
        &self.copies
    }

    pub fn is_held_back(&self) -> bool {
        self.is_held_back && self.copies.is_empty()
    }

    /// Tells whether the last fetch found the end of the queue, and no updates came since.
    pub fn has_ended(&self, notifications: u64) -> bool {
        self.dry_since == Some(notifications) && !self.is_held_back
    }

    /// Drops the copies below sequence `from`. Tells whether to fetch a page. Repeat a fetch until a replica answers it.
    pub fn poll_fetch(&mut self, from: u64, notifications: u64) -> bool {
        self.copies.retain(|copy| copy.sequence >= from);
        let is_dry = self.dry_since == Some(notifications);
        let fetches = self.copies.is_empty() && !self.is_asking && !is_dry;
        self.is_asking |= fetches;
        fetches
    }

    /// Handles a page. `before` is the notification count at the start of its fetch.
    pub fn handle_page(
        &mut self,
        copies: Vec<QueuedCopy>,
        rest: Rest,
        before: u64,
        notifications: u64,
    ) -> Fetched {
        let fetched = match copies.is_empty() {
            true if notifications != before => return Fetched::Outdated,
            true => Fetched::Nothing,
            false => Fetched::Copies,
        };
        (self.is_asking, self.is_held_back) = (false, rest == Rest::HeldBack);
        self.dry_since = (copies.is_empty() || rest == Rest::Nothing).then_some(before);
        self.copies = copies;
        fetched
    }
}

/// A copy as a replica sends it at the state time `now_ms`.
pub fn encode_copy(copy: QueuedCopy, now_ms: u64) -> io::Result<ReadCopy> {
    encode_piece(copy, now_ms, 0..usize::MAX)
}

/// Like [`encode_copy`], but reads only the bytes of the payload that are in `piece`.
pub fn encode_piece(copy: QueuedCopy, now_ms: u64, piece: Range<usize>) -> io::Result<ReadCopy> {
    let message = copy.message.map(|stored| {
        let bytes = stored.payload_bytes();
        let mut message = stored.publication_part(piece.start.min(bytes)..piece.end.min(bytes))?;
        let end = Some(stored.expires_at_ms()).filter(|end| *end != 0);
        message.expiry_ms = end.map(|end| end.saturating_sub(now_ms).max(1));
        io::Result::Ok(message)
    });
    Ok(ReadCopy {
        sequence: copy.sequence,
        message: message.transpose()?,
        qos: copy.qos.into(),
        retain: copy.retain,
        subscription_ids: copy.subscription_ids.to_vec(),
        repeated: copy.is_repeated,
        payload_bytes: 0,
    })
}

/// A copy that a replica has sent. If its payload came in pieces, the caller has joined them with `payloads`.
pub fn decode_copy(copy: ReadCopy, payloads: &Arc<Payloads>) -> QueuedCopy {
    let message = copy.message.map(|mut message| {
        // The remaining lifetime counts from now, on this node's clock.
        let stored = if message.payload.len() < SHARED_BYTES_MIN {
            Stored::new(&message, 0)
        } else {
            if copy.payload_bytes == 0 {
                message.payload = payloads.share(&[message.payload]);
            }
            Stored::sharing(message, 0)
        };
        // This cannot fail: the message is in memory.
        let _ = stored.message(expires_at_ms);
        Arc::new(stored)
    });
    QueuedCopy {
        sequence: copy.sequence,
        message,
        qos: copy.qos.min(2) as u8,
        retain: copy.retain,
        subscription_ids: copy.subscription_ids.into(),
        is_repeated: copy.repeated,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_page_saves_the_next_fetch_unless_updates_came_meanwhile() {
        let fetches_again = |rest, notifications| {
            let mut reading = Reading::default();
            assert!(reading.poll_fetch(0, 1));
            let page = vec![decode_copy(ReadCopy::default(), &Arc::default())];
            assert_eq!(
                reading.handle_page(page, rest, 1, notifications),
                Fetched::Copies
            );
            reading.poll_fetch(1, notifications)
        };
        assert!(!fetches_again(Rest::Nothing, 1));
        assert!(fetches_again(Rest::Nothing, 2));
        assert!(fetches_again(Rest::Unknown, 1));
    }
}

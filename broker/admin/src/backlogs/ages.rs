//! The age of the oldest message in a group, and the offline sessions that are about to expire with messages. Pure. All times are
//! the group's state time, so a result stays true until the queues change.

use flotte_cluster::handle::Backlog as Queue;

use super::words::WARN_S;

#[derive(Debug, Clone, Default)]
pub(crate) struct Ages {
    /// When the oldest message arrived.
    pub(crate) oldest_ms: Option<u64>,
    /// The session that ends first.
    pub(super) first: Option<Expiring>,
    /// The sessions for which a warning is due: their number, and the one with the most messages.
    pub(super) warned: Option<(u64, Expiring)>,
    /// The shared queue with the most messages for which a warning is due.
    pub(super) warned_share: Option<Expiring>,
    /// When the first warning is due.
    warn_ms: Option<u64>,
}

/// An offline session with messages, or a shared queue whose members are all offline.
#[derive(Debug, Clone)]
pub(super) struct Expiring {
    pub(super) name: String,
    pub(super) is_shared: bool,
    pub(super) messages: u64,
    pub(super) due_ms: u64,
}

impl Ages {
    pub(super) fn add(&mut self, queue: &Queue<'_>, now_ms: u64) {
        self.oldest_ms = self.oldest_ms.into_iter().chain(queue.oldest_ms).min();
        let Some(expiry) = queue.expiry else { return };
        let expiring = || Expiring {
            name: String::from_utf8_lossy(queue.name).into_owned(),
            is_shared: queue.is_shared,
            messages: queue.messages,
            due_ms: expiry.due_ms,
        };
        if self
            .first
            .as_ref()
            .is_none_or(|first| expiry.due_ms < first.due_ms)
        {
            self.first = Some(expiring());
        }
        // A client with a short expiry gets half of it to return.
        let halfway_ms = expiry.since_ms.midpoint(expiry.due_ms);
        let warn_ms = halfway_ms.max(expiry.due_ms.saturating_sub(WARN_S * 1_000));
        self.warn_ms = Some(self.warn_ms.map_or(warn_ms, |other| other.min(warn_ms)));
        if warn_ms <= now_ms && queue.is_shared {
            self.warned_share
                .take_if(|other| other.messages < queue.messages);
            self.warned_share.get_or_insert_with(expiring);
        } else if warn_ms <= now_ms {
            let (count, largest) = self.warned.get_or_insert_with(|| (0, expiring()));
            *count += 1;
            if queue.messages > largest.messages {
                *largest = expiring();
            }
        }
    }

    /// Tells whether a warning is due, so that the queues must be visited although they have not changed.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.warn_ms.is_some_and(|warn_ms| warn_ms <= now_ms)
    }

    /// When the first session ends, if a warning is due for any.
    pub(crate) fn warned_due_ms(&self) -> Option<u64> {
        let is_warned = self.warned.is_some() || self.warned_share.is_some();
        self.first
            .as_ref()
            .filter(|_| is_warned)
            .map(|first| first.due_ms)
    }
}

#[cfg(test)]
mod tests {
    use flotte_cluster::handle::Expiry;

    use super::*;

    fn warned(expiries_s: &[u64], now_s: u64) -> Option<(u64, u64)> {
        let mut ages = Ages::default();
        for (messages, expiry_s) in (1..).zip(expiries_s) {
            let expiry = Expiry {
                since_ms: 0,
                due_ms: expiry_s * 1_000,
            };
            let queue = Queue {
                messages,
                expiry: Some(expiry),
                ..Queue::default()
            };
            ages.add(&queue, now_s * 1_000);
        }
        assert_eq!(ages.is_due(now_s * 1_000), ages.warned.is_some());
        ages.warned
            .map(|(count, largest)| (count, largest.messages))
    }

    #[test]
    fn a_warning_comes_half_an_hour_before_the_end_but_not_before_half_of_the_time() {
        assert_eq!(warned(&[86_400], 84_599), None);
        assert_eq!(warned(&[86_400], 84_600), Some((1, 1)));
        assert_eq!(warned(&[60], 29), None);
        assert_eq!(warned(&[60, 50, 600], 30), Some((2, 2)));
    }
}

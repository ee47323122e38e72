//! The durable sessions of a group, with their subscriptions and queues. This is pure state, identical on all replicas. It only
//! knows whether a client is connected. It does not check permissions; that happens earlier.

mod backlog;
mod backlog_sum;
mod capture;
mod ceiling;
mod counts;
mod enqueuing;
mod entry;
mod expiring;
mod filters;
mod flags;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod loading;
mod message;
mod paging;
mod payload_files;
mod queue;
mod records;
mod refusals;
mod replays;
mod shares;
mod sink_lanes;
mod slots;
mod subscriptions;
#[cfg(test)]
mod tests;
mod unsent_jobs;
mod watch;

use std::sync::Arc;

pub use backlog::{Backlog, EndCause, EndedBacklog, Expiry};
pub use backlog_sum::BacklogSum;
use bytes::Bytes;
pub use capture::{Captured, FrozenSessions, records_of};
pub use ceiling::{Broadcasts, Ceiling, LaneSize, Largest, QueueSizes};
pub use counts::{Counts, Sums};
pub use enqueuing::{Enqueued, To};
pub use filters::Wanted;
use filters::{Filters, Subscriber};
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::{SubscriptionFilter, TopicFilter};
use flotte_proto::{QueueLimits, QueueSummary, SettledRun, StopRecord, Subscription};
pub use message::Stored;
use paging::Paging;
pub use paging::{ChunkSum, Round};
pub use payload_files::{PayloadDir, PayloadFiles};
pub use queue::Listing;
use queue::Queue;
pub use queue::{PageSize, QueuedCopy};
pub(super) use records::{FrozenSession, Reading, Written, take_large};
use replays::Replays;
pub use shares::{
    Absent, Apply, Growing, MOVES, ShareQueue, Shares, Updates, WIDE_WINDOW_MIN, slot_of_publisher,
};
pub use sink_lanes::LaneView;
pub(super) use slots::Slots;
use smallvec::SmallVec;
pub use subscriptions::parse;
use subscriptions::{Entry, Subscriptions};
pub use unsent_jobs::{GOES_BACK, Reporter};
pub use watch::Watch;
use watch::Watches;

/// The slot of a session in its group. A slot is reused after its session ends. Slot numbers may differ between replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionNo(u32);

#[derive(Debug, Default)]
pub struct Sessions {
    all: Slots,
    free: Vec<u32>,
    filters: Filters,
    shares: Shares,
    /// The QoS 2 jobs on their way back to shared queues: see `unsent_jobs`. The windows of the members bound their number, as
    /// long as those queues answer.
    unsent_jobs: Queue,
    counts: Counts,
    sums: Sums,
    subscriptions: usize,
    /// The orders to stop the growth of queues, one for each node whose backlogs are at their limit: see `ceiling`.
    pub(super) stops: Vec<StopRecord>,
    /// The most copies in memory that the entry being applied allows this group, or 0 for no limit.
    pub(super) copies_max: u64,
    /// The feature level of that entry.
    pub(super) level: FeatureLevel,
    /// Files for the payloads of long queues. Their contents may differ between replicas.
    files: PayloadFiles,
    pub(super) paging: Paging,
    /// The backups that watch this replica. They are not part of the replicated state.
    watches: Watches,
}

#[derive(Debug, Clone)]
struct Session {
    client: Arc<[u8]>,
    /// The epoch of the session's first connection.
    since: u64,
    subscriptions: Subscriptions,
    replays: Replays,
    queue: Queue,
    limits: QueueLimits,
    is_connected: bool,
    /// Sorted packet ids of the client's QoS 2 publishes that wait for PUBREL. Bounded by the range of packet ids.
    begun: SmallVec<[u16; 4]>,
    refusals: refusals::Refusals,
}

impl Session {
    fn subscriptions(&self) -> Vec<Subscription> {
        let all = self.subscriptions.iter();
        let all = all.map(|(text, entry)| Subscription {
            filter: Bytes::copy_from_slice(text.as_bytes()),
            options: entry.options.into(),
            id: entry.id,
            version: entry.version,
            replay: self.replays.of(text),
            id_block: entry.id_block.into(),
        });
        all.collect()
    }
}

impl Sessions {
    /// Creates a session for a connected client.
    pub fn begin(&mut self, client: &[u8], epoch: u64, limits: QueueLimits) -> SessionNo {
        self.insert(Session {
            client: client.into(),
            since: epoch,
            subscriptions: Subscriptions::default(),
            replays: Replays::default(),
            queue: Queue::default(),
            limits,
            is_connected: true,
            begun: SmallVec::new(),
            refusals: Vec::new(),
        })
    }

    fn insert(&mut self, session: Session) -> SessionNo {
        let number = self.free.pop().unwrap_or(self.all.end() as u32);
        self.sums.add(Sums::of(&session));
        self.all.put(number, session);
        SessionNo(number)
    }

    /// Ends a session and drops its messages. Returns the filters that no session wants any more.
    pub fn end(&mut self, number: SessionNo, index: u64) -> Vec<Unwanted> {
        let Some(session) = self.all.take(number.0) else {
            return Vec::new();
        };
        self.free.push(number.0);
        self.paging.forget(number.0);
        self.sums.subtract(Sums::of(&session));
        self.subscriptions -= session.subscriptions.len();
        self.end_queue(&session);
        let filters = session.subscriptions.iter().map(|(text, _)| text);
        let unwanted = filters.filter_map(|text| {
            let filter = ordinary(text)?;
            let is_unwanted = self.filters.remove(&filter.filter, number.0);
            is_unwanted.then(|| Unwanted::new(text, index))
        });
        unwanted.collect()
    }

    /// Resumes a session when its client reconnects. Returns the filters whose routes may have to change.
    pub fn connect(&mut self, number: SessionNo, limits: QueueLimits, index: u64) -> Vec<Unwanted> {
        let Some(session) = self.all.get_mut(number.0) else {
            return Vec::new();
        };
        // Each subscriber entry stores whether QoS 0 is queued, so the entries are renewed when that setting changes.
        let outdated = match session.limits.qos0 == limits.qos0 {
            true => Vec::new(),
            false => session.subscriptions(),
        };
        self.sums.subtract(Sums::of(session));
        // On a takeover, the previous connection may have sent all that it could.
        if session.is_connected {
            session.queue.disconnect(None, &session.limits);
        }
        (session.limits, session.is_connected) = (limits, true);
        self.paging.note(number.0, session);
        self.sums.add(Sums::of(session));
        let renewed = outdated.into_iter().filter_map(|mut one| {
            // Do not restart the replay.
            one.replay = None;
            let filter = parse(one.filter.clone()).ok()?;
            self.subscribe(number, &filter, &one, index)?;
            Some(Unwanted::new(filter.filter.as_str(), index))
        });
        renewed.collect()
    }

    /// Marks a client as offline. `sent_end` is how far the owner sent the queue; `None` assumes all that it could send.
    pub fn disconnect(&mut self, number: SessionNo, sent_end: Option<u64>) {
        if let Some(session) = self.all.get_mut(number.0)
            && session.is_connected
        {
            self.sums.subtract(Sums::of(session));
            session.queue.disconnect(sent_end, &session.limits);
            session.is_connected = false;
            self.sums.add(Sums::of(session));
        }
    }

    /// Adds or replaces a subscription. Returns what the group now wants for the filter, or `None` for a shared subscription.
    pub fn subscribe(
        &mut self,
        number: SessionNo,
        filter: &SubscriptionFilter,
        subscription: &Subscription,
        index: u64,
    ) -> Option<Wanted> {
        let text = std::str::from_utf8(&subscription.filter).ok()?;
        let session = self.all.get_mut(number.0)?;
        let subscriber = Subscriber {
            session: number.0,
            id: subscription.id,
            options: subscription.options as u8,
            queues_qos0: session.limits.qos0,
            version: 0,
        };
        let wanted = filter
            .share
            .is_none()
            .then(|| self.filters.insert(&filter.filter, subscriber, index));
        let entry = Entry {
            id: subscriber.id,
            options: subscriber.options,
            id_block: subscription.id_block as u8,
            version: wanted.map_or(0, |wanted| wanted.version),
        };
        if subscription.replay.is_some() {
            session.replays.begin(text, index, &[]);
        }
        let is_new = !session.subscriptions.insert(text, entry);
        self.subscriptions += usize::from(is_new);
        self.sums.subscriptions += u64::from(is_new && !session.is_connected);
        wanted
    }

    /// Removes a subscription. Returns its filter if no session wants the filter any more.
    pub fn unsubscribe(&mut self, number: SessionNo, text: &str, index: u64) -> Option<Unwanted> {
        let session = self.all.get_mut(number.0)?;
        session.subscriptions.remove(text).then_some(())?;
        session.replays.end(text);
        self.subscriptions -= 1;
        self.sums.subscriptions -= u64::from(!session.is_connected);
        let filter = ordinary(text)?;
        let is_unwanted = self.filters.remove(&filter.filter, number.0);
        is_unwanted.then(|| Unwanted::new(text, index))
    }

    /// Records the outcomes of messages, as reported by the owner. Reports of a previous connection are valid too, because a sent
    /// message keeps its number for the life of the session. Returns the client id if more messages may be sent now.
    pub fn settle(
        &mut self,
        number: SessionNo,
        from: Reporter,
        runs: &[SettledRun],
    ) -> Option<Arc<[u8]>> {
        let session = self.all.get_mut(number.0);
        let session = session.filter(|session| session.since <= from.epoch)?;
        self.sums.subtract(Sums::of(session));
        let had_more = session.queue.holds_back(&session.limits);
        let jobs = Vec::from_iter(
            runs.iter()
                .flat_map(|run| session.settle(run, from, &mut self.counts)),
        );
        session.queue.forget_early_denials(self.level);
        self.sums.add(Sums::of(session));
        self.paging.note(number.0, session);
        let reader = (had_more && session.is_connected).then(|| Arc::clone(&session.client));
        jobs.into_iter().for_each(|job| self.send_back(job));
        reader
    }

    /// Records the packet id of a QoS 2 publish by the client. Returns `false` if the id is in use and not yet released.
    pub fn begin_publish(&mut self, number: SessionNo, packet_id: u16) -> bool {
        let Some(session) = self.get_mut(number) else {
            return false;
        };
        refusals::forget(&mut session.refusals, packet_id);
        let place = session.begun.binary_search(&packet_id);
        if let Err(at) = place {
            session.begun.insert(at, packet_id);
        }
        place.is_err()
    }

    /// Frees packet ids after PUBREL.
    pub fn release(&mut self, number: SessionNo, packet_ids: &[u32]) {
        let Some(session) = self.all.get_mut(number.0) else {
            return;
        };
        for id in packet_ids.iter().filter_map(|id| u16::try_from(*id).ok()) {
            refusals::forget(&mut session.refusals, id);
            if let Ok(at) = session.begun.binary_search(&id) {
                session.begun.remove(at);
                self.watches.note_release(&session.client, id);
            }
        }
    }

    /// The epoch of the session's first connection.
    pub fn since(&self, number: SessionNo) -> Option<u64> {
        self.get(number).map(|session| session.since)
    }

    /// Packet ids of QoS 2 publishes that are not released.
    pub fn begun(&self, number: SessionNo) -> Vec<u16> {
        self.get(number)
            .map_or(Vec::new(), |session| session.begun.to_vec())
    }

    /// Returns the copies that the owner may send, starting at `from`.
    pub fn page(&self, number: SessionNo, from: u64, size: PageSize) -> Vec<QueuedCopy> {
        self.get(number).map_or(Vec::new(), |session| {
            session.queue.page(from, &session.limits, size)
        })
    }

    /// Tells whether the queue has copies that no page offers yet. They wait for earlier copies, or for the disk.
    pub fn holds_back(&self, number: SessionNo) -> bool {
        self.get(number)
            .is_some_and(|session| session.queue.holds_back(&session.limits))
    }

    /// Tells whether a session has subscribed to the filter `text`.
    pub fn has_subscribed(&self, number: SessionNo, text: &str) -> bool {
        let session = self.get(number);
        session.is_some_and(|session| session.subscriptions.contains(text))
    }

    /// Returns all queued copies of a session, including those beyond the window.
    #[cfg(any(test, feature = "testing"))]
    pub fn copies(&self, number: SessionNo) -> Vec<QueuedCopy> {
        self.get(number)
            .map_or(Vec::new(), |session| session.queue.all_copies())
    }

    pub fn subscriptions(&self, number: SessionNo) -> Vec<Subscription> {
        self.get(number).map_or(Vec::new(), Session::subscriptions)
    }

    /// The messages that the group currently wants for a filter.
    pub fn wanted(&self, filter: &TopicFilter) -> Wanted {
        self.filters.wanted(filter)
    }

    /// Visits the filters that need a route, in steps: see `TopicTree::for_some`.
    pub fn for_some_wanted(
        &self,
        from: usize,
        count: usize,
        visit: impl FnMut(&str, Wanted),
    ) -> Option<usize> {
        self.filters.for_some_wanted(from, count, visit)
    }

    /// Statistics of a session's queue and subscriptions.
    pub fn holds(&self, number: SessionNo) -> Option<QueueSummary> {
        let session = self.get(number)?;
        Some(QueueSummary {
            subscriptions: session.subscriptions.len() as u64,
            messages: session.queue.len().into(),
            bytes: session.queue.bytes(),
            in_flight: session.queue.sent_len(),
            overflowed: session.queue.overflowed(),
            denied: session.queue.denied,
            oldest_ms: session.queue.oldest_ms().unwrap_or(0),
        })
    }

    /// The filters of a session in their order, each with its options as in an MQTT 5 SUBSCRIBE.
    pub fn filters_of(&self, number: SessionNo) -> impl Iterator<Item = (&str, u8)> {
        let all = self.get(number).into_iter();
        let all = all.flat_map(|session| session.subscriptions.iter());
        all.map(|(text, entry)| (text, entry.options))
    }

    pub fn limits(&self, number: SessionNo) -> Option<QueueLimits> {
        self.get(number).map(|session| session.limits)
    }

    /// How many copies the full queue of a session has dropped.
    pub fn overflowed(&self, number: SessionNo) -> u64 {
        let session = self.get(number);
        session.map_or(0, |session| session.queue.overflowed())
    }

    /// One past the sequence of the last message for a client.
    pub fn queue_end(&self, number: SessionNo) -> u64 {
        self.get(number).map_or(0, |session| session.queue.end())
    }

    /// How many messages for a client have this sequence or a later one.
    pub fn count_from(&self, number: SessionNo, from: u64) -> u64 {
        let queue = self.get(number).map(|session| &session.queue);
        queue.map_or(0, |queue| {
            queue.end().saturating_sub(from.max(queue.first()))
        })
    }

    pub fn len(&self) -> usize {
        self.all.end() - self.free.len()
    }

    /// Tells whether there are no sessions.
    #[cfg(any(test, feature = "testing"))]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Counts of copies since the group was created.
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Current totals over all sessions.
    pub fn sums(&self) -> Sums {
        self.sums
    }

    /// Approximate size of all sessions in a snapshot.
    pub fn bytes(&self) -> u64 {
        self.backlog(false).snapshot_bytes() + 64 * (self.len() + self.subscriptions) as u64
    }

    /// From now on, payloads of long queues go into files in `dir`.
    pub fn set_payload_dir(&mut self, dir: &PayloadDir) {
        self.files = PayloadFiles::new(dir.clone());
        self.shares
            .set_payload_files(PayloadFiles::new(dir.clone()));
    }

    /// The shared subscriptions whose queues the group keeps.
    pub fn shares(&self) -> &Shares {
        &self.shares
    }

    /// Mutable access to the shared subscriptions and to the counters of their copies.
    pub(super) fn shares_mut(&mut self) -> (&mut Shares, &mut Counts) {
        (&mut self.shares, &mut self.counts)
    }

    /// The shared subscriptions, ready for a command at state time `now_ms`.
    pub(super) fn apply_to_shares(&mut self, now_ms: u64) -> (&mut Shares, Apply<'_>) {
        let ceiling = self.ceiling(now_ms);
        let (counts, updates) = (&mut self.counts, Updates::default());
        (
            &mut self.shares,
            Apply {
                counts,
                now_ms,
                level: self.level,
                ceiling,
                stops: &self.stops,
                updates,
            },
        )
    }

    fn get(&self, number: SessionNo) -> Option<&Session> {
        self.all.get(number.0)
    }

    fn get_mut(&mut self, number: SessionNo) -> Option<&mut Session> {
        self.all.get_mut(number.0)
    }
}

/// A filter whose route is no longer needed or may have to change, as of the group's log index `version`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unwanted {
    pub filter: Box<str>,
    pub version: u64,
}

impl Unwanted {
    pub(super) fn new(filter: &str, version: u64) -> Self {
        Self {
            filter: filter.into(),
            version,
        }
    }
}

/// Parses an already validated filter. Returns `None` for a shared subscription.
fn ordinary(text: &str) -> Option<SubscriptionFilter> {
    let filter = parse(bytes::Bytes::copy_from_slice(text.as_bytes())).ok()?;
    filter.share.is_none().then_some(filter)
}

//! Replays retained messages to a new subscription, page by page, as fast as the session accepts them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::handle::{Found, Refused, RetainedBounds};
use flotte_cluster::wire::RetainedMessage;
use flotte_mqtt::session::{Delivery, Message};
use flotte_mqtt::topic::{TopicFilter, TopicName};
use flotte_mqtt::{ByteStr, ClientId, QoS};
use flotte_sparkplug::topic::is_stored_death;
use smallvec::SmallVec;

use super::access::allowed_qos;
use super::durable_replay::until;
use super::{Router, properties_from};
use crate::session::{Replayed, Session, now_ms};

/// Messages read under one lock.
const PAGE: usize = 128;
/// Pages per second when the replay rate is limited.
const PAGES_A_SECOND: u32 = 10;
/// The most other subscriptions of a session that are checked for overlap with a replay.
const OTHERS_MAX: usize = 16;
/// The first and the longest pause while waiting for room in the queue. The pause doubles while the client reads nothing.
const BACKLOG_PAUSE: Duration = Duration::from_millis(5);
const BACKLOG_PAUSE_MAX: Duration = Duration::from_millis(160);

/// The replay of retained messages for one subscription.
#[derive(Debug, Clone)]
pub struct Replay {
    pub session: Arc<Session>,
    /// The epoch of the connection. A later connection gets its own replay.
    pub epoch: u64,
    pub filter: TopicFilter,
    /// At most this QoS.
    pub qos: QoS,
    /// Identifier of the subscription; 0 = none.
    pub id: u32,
    /// Live messages up to this mark arrived before the subscription; see `Output::expect_replay`.
    pub since: u64,
    /// The last meta index to replay: a ReadIndex taken between the subscription's barrier and its SUBACK. It is 0 at first in a
    /// replay that a new connection resumes.
    pub upto: u64,
    /// The same for each session group that holds device topics of the filter.
    pub bounds: RetainedBounds,
    /// The live copies of all messages within `bounds` have reached the session's queue.
    pub has_live_copies: bool,
    /// The subscription is older than the replay. So the session must get all live messages, even those older than a replayed one.
    pub is_renewal: bool,
    /// The progress that the cluster records. `None` if the replay ends with the connection.
    pub progress: Option<ReplayProgress>,
}

/// The progress of a replay that the cluster records.
#[derive(Debug, Clone, Default)]
pub struct ReplayProgress {
    /// The index in the session group at which the replay was requested; 0 if not known yet.
    pub since: u64,
    /// The client has all messages up to this topic. Empty at the start.
    pub after: String,
    /// How many of the next messages may already have been sent on a previous connection.
    pub(super) repeats: usize,
    /// One past the sequence of the last message that this replay has put into the durable queue.
    pub(super) queued_end: u64,
    /// The end of each unacknowledged page, as an `secondary_progress` count and a topic. Bounded by the room in the queue.
    pub(super) pages: VecDeque<(u64, String)>,
}

/// Retained messages that were read under one lock.
struct Page {
    /// Each with the index at which it was retained, and the last index to replay from its group.
    messages: VecDeque<(u64, u64, Message)>,
    /// How long ago the newest of them was retained.
    age: Duration,
    /// The topic after which the next page begins. `None` for the last page.
    next: Option<String>,
}

impl Page {
    /// Ends the page before its first topic that `other` lacks. Returns `false`, and changes nothing, if it begins with one.
    fn cut_to(&mut self, other: &Page) -> bool {
        let mut known = other.messages.iter().map(|(.., one)| &one.topic);
        let mut topics = self.messages.iter().map(|(.., one)| &one.topic);
        match topics.position(|topic| !known.any(|one| one == topic)) {
            None => true,
            Some(0) => false,
            Some(len) => {
                self.messages.truncate(len);
                self.next = self
                    .messages
                    .back()
                    .map(|(.., last)| last.topic.as_str().into());
                true
            }
        }
    }
}

/// How a replay reads its pages.
struct Reader {
    /// The most messages in a page.
    limit: usize,
    /// What the replicas of the session groups must have applied.
    applied: RetainedBounds,
    /// The last result of `Output::track_page`.
    resets: u64,
}

impl ReplayProgress {
    /// Creates the progress of a replay that was requested at index `since` and has reached topic `after`.
    pub fn new(since: u64, after: String) -> Self {
        Self {
            since,
            after,
            ..Self::default()
        }
    }
}

impl Router {
    /// Tells whether a replay must run. Call it once the replay's index is applied. Most filters match no retained message.
    pub fn is_worth_replaying(&self, replay: &Replay) -> bool {
        // The cluster waits for the end of a replay that it records.
        replay.progress.is_some()
            || !replay.bounds.is_empty()
            || super::is_sys_filter(&replay.filter)
            || self.cluster().retained().may_match(&replay.filter)
    }

    /// Sends all matching messages that were retained up to the replay's index. Later messages arrive live. Returns the replay if
    /// its end must be reported to the cluster.
    pub async fn replay(&self, mut replay: Replay) -> Result<Option<Replay>, Refused> {
        if replay.upto == 0 && !self.resume(&mut replay).await? {
            return Ok(None);
        }
        if !self.wait_for_bounds(&mut replay).await {
            return Ok(None);
        }
        if replay.is_renewal && !replay.wait_for_backlog().await {
            return Ok(None);
        }
        let after = replay
            .progress
            .as_ref()
            .map(|progress| progress.after.clone());
        let mut cursor = after.filter(|topic| !topic.is_empty());
        if cursor.is_none() && super::is_sys_filter(&replay.filter) {
            // Send this node's `$SYS` values. The status messages of bridges are ordinary retained messages.
            let values = self.sys.get().map(|sys| sys(&replay.filter));
            let values = values
                .into_iter()
                .flatten()
                .map(|one| (0, replay.upto, one))
                .collect();
            if !self.deliver(&mut replay, values).await? {
                return Ok(None);
            }
        }
        let page_max = self.retained_rate.map_or(PAGE, |rate| {
            PAGE.min(rate.get().div_ceil(PAGES_A_SECOND) as usize)
        });
        let mut reader = Reader {
            limit: page_max,
            applied: replay.bounds.clone(),
            resets: 0,
        };
        loop {
            let Some(page) = self
                .fresh_page(&mut replay, cursor.as_deref(), &mut reader)
                .await?
            else {
                return Ok(None);
            };
            cursor = page.next;
            let count = page.messages.len();
            let before = replay
                .progress
                .as_ref()
                .map(|progress| progress.after.clone());
            if !self.deliver(&mut replay, page.messages).await? {
                return Ok(None);
            }
            if let Some(progress) = &mut replay.progress {
                progress.repeats = progress.repeats.saturating_sub(count);
            }
            let Some(last) = &cursor else {
                let is_reported = replay.progress.is_some() && replay.wait_for_queued().await?;
                return Ok(is_reported.then_some(replay));
            };
            // If messages went through the durable queue, the cluster already knows the progress.
            if replay.progress.as_ref().map(|progress| &progress.after) == before.as_ref() {
                self.report_page(&mut replay, last);
            }
            if let (Some(rate), 1..) = (self.retained_rate, count) {
                tokio::time::sleep(Duration::from_secs(count as u64) / rate.get()).await;
            }
        }
    }

    /// Reads a page that is not older than any live message that the session has forgotten.
    async fn fresh_page(
        &self,
        replay: &mut Replay,
        after: Option<&str>,
        reader: &mut Reader,
    ) -> Result<Option<Page>, Refused> {
        let mut stale: Option<Page> = None;
        while let Some(mut page) = self.next_page(replay, after, reader).await {
            // The session has tracked these topics since the last attempt, however many others it has forgotten.
            if stale.is_some_and(|stale| page.cut_to(&stale)) {
                return Ok(Some(page));
            }
            let topics = page.messages.iter().map(|(.., one)| one.topic.as_str());
            let resets = replay.session.output().lock().track_page(topics);
            if std::mem::replace(&mut reader.resets, resets) == resets {
                return Ok(Some(page));
            }
            stale = Some(page);
            self.cluster().read_index().await?;
            reader.applied.reset();
            let fixed = self.cluster().retained().fix_bounds(&mut reader.applied);
            if replay.unless_cancelled(fixed).await.is_none() {
                break;
            }
        }
        Ok(None)
    }

    /// Reads a page that overtakes no live message of an earlier subscription. Returns `None` if the replay is cancelled.
    async fn next_page(
        &self,
        replay: &mut Replay,
        after: Option<&str>,
        reader: &Reader,
    ) -> Option<Page> {
        let mut page = self.read_page(replay, after, reader).await?;
        let is_recent = page.age < self.cluster().barrier_max();
        if (is_recent || !replay.has_read_queue()) && replay.shares_topic_of(&page) {
            if is_recent {
                self.wait_for_live(replay).await;
            }
            let end = replay.session.stored_end();
            if !until(replay, |session| session.has_read_before(end)).await {
                return None;
            }
            page = self.read_page(replay, after, reader).await?;
        }
        Some(page)
    }

    /// Waits until the live copies of all messages of the replay are in the session's queue, but not longer than a barrier.
    async fn wait_for_live(&self, replay: &mut Replay) {
        let enqueued = async {
            if !replay.bounds.is_empty() {
                return self.wait_for_device_copies(replay).await;
            }
            self.cluster().retained().routed(replay.upto).await?;
            match replay.session.stored() {
                Some(stored) => stored.catch_up(replay.upto).await,
                None => Ok(()),
            }
        };
        // After a failure the replay goes on. Late live messages still arrive in their order, so the newest comes last.
        let _ = tokio::time::timeout(self.cluster().barrier_max(), enqueued).await;
    }

    /// Reads the messages of the replay that follow the topic `after`. Returns `None` if the replay is cancelled.
    async fn read_page(
        &self,
        replay: &Replay,
        after: Option<&str>,
        reader: &Reader,
    ) -> Option<Page> {
        let cluster = self.cluster();
        let read = cluster
            .retained()
            .read(&replay.filter, &reader.applied, after, reader.limit);
        let mut page = replay.unless_cancelled(read).await?;
        let upto = |one: &Found| replay.bounds.version_for(one).unwrap_or(replay.upto);
        page.found.retain(|one| {
            one.retained.index() <= upto(one) && !is_stored_death(one.retained.topic())
        });
        let ages = page
            .found
            .iter()
            .map(|one| cluster.retained().age(&one.retained));
        let (age, now) = (ages.min().unwrap_or(Duration::MAX), now_ms());
        let messages = page.found.iter().filter_map(|one| {
            // The remaining lifetime is the same in state time and on this node's clock.
            let expires_at_ms = one.left_ms.map(|left| now.saturating_add(left));
            let message = message_of(one.retained.message(), expires_at_ms)?;
            Some((one.retained.index(), upto(one), message))
        });
        Some(Page {
            messages: messages.collect(),
            age,
            next: page.next,
        })
    }

    /// Puts a page into the session's queue, and waits for room if needed. Returns `false` if the replay is cancelled.
    async fn deliver(
        &self,
        replay: &mut Replay,
        mut page: VecDeque<(u64, u64, Message)>,
    ) -> Result<bool, Refused> {
        let (mut pause, mut queued) = (BACKLOG_PAUSE, VecDeque::new());
        loop {
            let before = page.len();
            if !self.deliver_some(replay, &mut page, &mut queued) {
                return Ok(false);
            }
            if page.is_empty() && queued.is_empty() {
                return Ok(true);
            }
            if page.is_empty() {
                return self.replay_through_queue(replay, queued).await;
            }
            if page.len() < before {
                pause = BACKLOG_PAUSE;
            }
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(BACKLOG_PAUSE_MAX);
        }
    }

    /// Queues as many messages of the page as fit now. Messages that must go through the durable queue move to `queued`. Returns
    /// `false` if the replay is cancelled.
    fn deliver_some(
        &self,
        replay: &Replay,
        page: &mut VecDeque<(u64, u64, Message)>,
        queued: &mut VecDeque<(u64, Delivery)>,
    ) -> bool {
        if !replay.is_subscribed() {
            return false;
        }
        let (rules, others) = (self.acl().rules(), replay.others());
        let now = now_ms();
        let mut output = replay.session.output().lock();
        if !replay.is_same_session() {
            return false;
        }
        while let Some((index, upto, message)) =
            page.pop_front_if(|(.., message)| output.can_take_replayed(message.held_bytes()))
        {
            let allowed = match &rules {
                None => Some(replay.qos),
                Some(rules) => {
                    let (topic, session) = (&message.topic, &replay.session);
                    allowed_qos(rules, &self.notices, topic, session, replay.qos)
                }
            };
            let Some(allowed) = allowed else { continue };
            let replayed = Replayed {
                index,
                upto,
                is_alone: !replay.is_renewal
                    && Replayed::is_recent(index, upto)
                    && is_alone(others.as_deref(), &message.topic),
            };
            let qos = message.qos.min(allowed);
            let subscription_ids = if replay.id == 0 {
                SmallVec::new()
            } else {
                SmallVec::from_elem(replay.id, 1)
            };
            let delivery = Delivery {
                message: Arc::new(message),
                qos,
                retain: true,
                subscription_ids,
                share: None,
            };
            if !output.is_to_be_replayed(&replayed, replay.since, &delivery) {
                continue;
            }
            if replay.progress.is_some() && qos == QoS::ExactlyOnce {
                queued.push_back((index, delivery));
            } else {
                output.enqueue_at(replay.stage(), delivery, now);
            }
        }
        output.flush(now, self.cluster().lease().held());
        true
    }
}

/// Tells whether no other subscription matches the topic. Returns `false` if there are too many to check (`None`).
fn is_alone(others: Option<&[TopicFilter]>, topic: &TopicName) -> bool {
    others.is_some_and(|others| !others.iter().any(|filter| filter.matches(topic)))
}

impl Replay {
    /// Tells whether the replay is still needed: the connection is the same and is still subscribed [MQTT-3.10.4-2].
    pub fn is_current(&self) -> bool {
        self.is_subscribed() && self.is_same_session()
    }

    fn has_read_queue(&self) -> bool {
        self.session.has_read_before(self.session.stored_end())
    }

    /// Tells whether an earlier subscription reads a topic of the page. The page must not overtake its live messages.
    fn shares_topic_of(&self, page: &Page) -> bool {
        let others = self.others();
        let mut topics = page.messages.iter().map(|(.., message)| &message.topic);
        topics.any(|topic| self.is_renewal || !is_alone(others.as_deref(), topic))
    }

    fn is_subscribed(&self) -> bool {
        let filter = self.filter.clone().into();
        self.session.subscriptions().lock().contains(&filter)
    }

    fn is_same_session(&self) -> bool {
        self.session.epoch() == self.epoch && !self.session.is_ended()
    }

    /// Returns the session's other ordinary filters, which share one copy of a message. Returns `None` if there are too many.
    fn others(&self) -> Option<Vec<TopicFilter>> {
        let subscriptions = self.session.subscriptions().lock();
        // The replay's own filter is among the subscriptions.
        if subscriptions.ordinary().nth(OTHERS_MAX + 1).is_some() {
            return None;
        }
        let all = subscriptions.ordinary().map(|one| one.unpack().filter);
        Some(all.filter(|filter| *filter != self.filter).collect())
    }
}

/// Returns `None` if the record is invalid. That is not expected, because it was validated before the commit.
fn message_of(retained: RetainedMessage, expires_at_ms: Option<u64>) -> Option<Message> {
    Some(Message {
        topic: TopicName::parse(ByteStr::try_from(retained.topic).ok()?).ok()?,
        payload: retained.payload,
        properties: properties_from(retained.properties)?,
        qos: QoS::try_from(u8::try_from(retained.qos).ok()?).ok()?,
        retain: true,
        publisher: ClientId::try_from(retained.publisher).ok()?,
        expires_at_ms,
        is_ordered: false,
    })
}

#[cfg(test)]
mod tests {
    use flotte_cluster::wire::RetainedMessage;

    use super::*;

    fn page(topics: &'static str) -> Page {
        let found = |topic: &'static str| {
            let stored = RetainedMessage {
                topic: topic.into(),
                ..RetainedMessage::default()
            };
            (1, 1, message_of(stored, None).unwrap())
        };
        Page {
            messages: topics.split(' ').map(found).collect(),
            age: Duration::ZERO,
            next: None,
        }
    }

    #[test]
    fn a_page_that_is_read_again_ends_with_the_tracked_topics() {
        for (topics, expected) in [
            ("a c", (true, 2, None)),
            ("a c d", (true, 2, Some("c"))),
            ("d e", (false, 2, None)),
        ] {
            let mut again = page(topics);
            let is_usable = again.cut_to(&page("a b c"));
            assert_eq!(
                (is_usable, again.messages.len(), again.next.as_deref()),
                expected
            );
        }
    }
}

//! Replays for durable sessions. The cluster records the progress of each replay, so the next connection can resume it. QoS 2
//! messages go through the durable queue, so they arrive exactly once even if this node fails.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::handle::Refused;
use flotte_cluster::wire::{Publication, ReplayStep, Replayed};
use flotte_mqtt::session::{Delivery, Stage};
use futures::future::join_all;

use super::replay::Replay;
use super::{Router, encode_properties};
use crate::session::{Session, now_ms};

/// The most messages and bytes in flight to the durable queue. The last message may exceed the byte limit.
const STEPS: usize = 32;
const STEP_BYTES: usize = 1 << 20;
/// The replay pauses while the client is more than this many messages behind in the queue.
const AHEAD: u64 = 128;
/// The first and the longest pause between checks of the client's acknowledgements.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(160);

impl Router {
    /// Prepares a replay that a new connection resumes. Returns `false` if the replay is cancelled.
    pub(super) async fn resume(&self, replay: &mut Replay) -> Result<bool, Refused> {
        if !replay.wait_for_backlog().await {
            return Ok(false);
        }
        if let Some(progress) = &mut replay.progress {
            progress.repeats = self.queue.window as usize;
        }
        replay.upto = self.cluster().read_index().await?;
        replay.bounds = self.cluster().retained().bounds(&replay.filter);
        Ok(true)
    }

    /// Puts copies into the durable queue once the earlier replayed messages are acknowledged. Each copy comes with the index at
    /// which it was retained. Returns `false` if the replay is cancelled.
    pub(super) async fn replay_through_queue(
        &self,
        replay: &mut Replay,
        mut copies: VecDeque<(u64, Delivery)>,
    ) -> Result<bool, Refused> {
        let session = Arc::clone(&replay.session);
        let Some(stored) = session.stored() else {
            return Ok(false);
        };
        // Each step records its topic as progress, so earlier topics are never replayed again. Wait for their acknowledgements.
        let mut proceed = until(replay, has_acknowledged).await;
        if let Some(progress) = &mut replay.progress {
            progress.pages.clear();
        }
        let mut pause = PAUSE;
        while proceed && !copies.is_empty() {
            // The client's backlog is older than the replay, so the group need not check it.
            let seen_end = drop_outdated(replay, &mut copies).max(stored.session().waited_end());
            let (mut progress, mut bytes) = (replay.progress.clone().unwrap_or_default(), 0);
            let fits = copies.iter().take(STEPS).take_while(|(_, copy)| {
                let has_capacity = bytes < STEP_BYTES;
                bytes += copy.message.held_bytes();
                has_capacity
            });
            let steps = fits.map(|(_, copy)| {
                let step = ReplayStep {
                    filter: replay.filter_bytes(),
                    since: progress.since,
                    after: std::mem::take(&mut progress.after).into(),
                    seen_end,
                };
                progress.after = copy.message.topic.as_str().to_owned();
                let ids = copy.subscription_ids.to_vec();
                stored.session().replay(publication(copy), ids, step)
            });
            let mut end = None;
            for taken in join_all(steps).await {
                match taken {
                    Ok(Some(taken)) => end = Some(taken),
                    // The group rejected this step, and therefore all later steps.
                    Ok(None) => break,
                    Err(Refused::Overtaken) => return Ok(false),
                    Err(refused) => return Err(refused),
                }
                if let (Some((_, copy)), Some(progress)) =
                    (copies.pop_front(), &mut replay.progress)
                {
                    progress.after = copy.message.topic.as_str().to_owned();
                }
            }
            let Some(end) = end else {
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(PAUSE_MAX);
                proceed = replay.is_current();
                continue;
            };
            pause = PAUSE;
            if let Some(progress) = &mut replay.progress {
                progress.queued_end = end;
            }
            let is_near =
                |session: &Session| session.output().lock().stored_done_end() + AHEAD >= end;
            proceed = until(replay, is_near).await;
        }
        Ok(proceed)
    }

    /// Records that a page ending with `topic` is queued. Reports the pages that the client has acknowledged to the cluster.
    pub(super) fn report_page(&self, replay: &mut Replay, topic: &str) {
        let Some(progress) = &mut replay.progress else {
            return;
        };
        let (done, all) = replay.session.output().lock().secondary_progress();
        progress.pages.push_back((all, topic.to_owned()));
        let mut upto = None;
        while let Some((_, topic)) = progress.pages.pop_front_if(|(end, _)| *end <= done) {
            upto = Some(topic);
        }
        let Some(upto) = upto else { return };
        progress.after.clone_from(&upto);
        if let (Some(stored), Some(replayed)) =
            (replay.session.stored(), replay.replayed(Some(&upto)))
        {
            stored.session().replayed(std::iter::once(replayed));
        }
    }

    /// Reports a session's finished replays to the cluster. Returns `false` instead if acknowledgements are missing.
    pub fn report_finished(&self, finished: &mut Vec<Replay>) -> bool {
        let Some(first) = finished.first() else {
            return true;
        };
        let session = Arc::clone(&first.session);
        let is_done = has_acknowledged(&session);
        if let Some(stored) = session.stored().filter(|_| is_done) {
            let replayed = finished.drain(..);
            let replayed = replayed.filter_map(|replay| replay.replayed(None));
            stored.session().replayed(replayed);
        }
        is_done
    }
}

impl Replay {
    /// Waits for what was queued before the connection, because older messages of a topic must not follow its retained message.
    /// Returns `false` if the replay is cancelled.
    pub(super) async fn wait_for_backlog(&self) -> bool {
        until(self, Session::has_read_backlog).await
    }

    /// Waits until the session has read what this replay has put into the durable queue. Otherwise the next replay would overtake
    /// it. Returns `false` if the replay is cancelled.
    pub(super) async fn wait_for_queued(&self) -> Result<bool, Refused> {
        let end = self.progress.as_ref().map_or(0, |one| one.queued_end);
        let is_read = self.session.output().lock().next_stored() >= end;
        let Some(stored) = self.session.stored().filter(|_| !is_read) else {
            return Ok(true);
        };
        // A replica that lags shows an empty queue.
        match stored.session().catch_up().await {
            Ok(_) => Ok(until(self, |session| session.has_read_before(end)).await),
            Err(Refused::Overtaken) => Ok(false),
            Err(refused) => Err(refused),
        }
    }

    /// Resolves when the client has acknowledged all replayed messages.
    pub fn acknowledged(&self) -> impl Future<Output = ()> + use<> {
        let session = Arc::clone(&self.session);
        async move {
            let mut pause = PAUSE;
            while !has_acknowledged(&session) {
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(PAUSE_MAX);
            }
        }
    }

    /// Tells whether the next messages may have been sent on a previous connection, and so need DUP [MQTT-3.3.1-1].
    pub(super) fn stage(&self) -> Stage {
        match &self.progress {
            Some(progress) if progress.repeats > 0 => Stage::Repeated,
            _ => Stage::New,
        }
    }

    fn filter_bytes(&self) -> bytes::Bytes {
        bytes::Bytes::copy_from_slice(self.filter.as_str().as_bytes())
    }

    fn replayed(&self, upto: Option<&str>) -> Option<Replayed> {
        Some(Replayed {
            filter: self.filter_bytes(),
            since: self.progress.as_ref()?.since,
            upto: upto.map(|topic| topic.to_owned().into()),
        })
    }
}

/// Drops the copies whose topic received a newer message meanwhile. Returns the queue sequence number up to which this was
/// checked. The session group checks the rest.
fn drop_outdated(replay: &Replay, copies: &mut VecDeque<(u64, Delivery)>) -> u64 {
    let output = replay.session.output().lock();
    copies.retain(|(index, copy)| {
        !output.is_outdated(*index, copy.message.topic.as_str(), replay.since)
    });
    output.next_stored()
}

/// Polls the session until `is_so` is true. Returns `false` if the replay is cancelled first.
pub(super) async fn until(replay: &Replay, is_so: impl Fn(&Session) -> bool) -> bool {
    let mut pause = PAUSE;
    while replay.is_current() {
        if is_so(&replay.session) {
            return true;
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(PAUSE_MAX);
    }
    false
}

fn has_acknowledged(session: &Session) -> bool {
    !session.output().lock().holds_replayed()
}

/// Converts a replayed message for the durable queue. `retain_index` is 0, because only live copies are deduplicated.
fn publication(copy: &Delivery) -> Publication {
    let message = &copy.message;
    Publication {
        topic: message.topic.text().as_bytes().clone(),
        qos: u32::from(copy.qos as u8),
        retain: true,
        properties: encode_properties(&message.properties),
        payload: message.payload.clone(),
        expiry_ms: message
            .expires_at_ms
            .map(|at| at.saturating_sub(now_ms()).max(1)),
        retain_index: 0,
        trace: None,
        origin: None,
        ordered: false,
        slot: 0,
    }
}

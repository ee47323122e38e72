//! Replays for clients whose sessions the cluster keeps. The cluster notes how far each is, so that the next connection goes on with it. Messages
//! of QoS 2 go through the queue of the session: they reach the client once, whatever becomes of this node.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use flotte_cluster::handle::Refused;
use flotte_cluster::wire::{Publication, ReplayStep, Replayed};
use flotte_mqtt::session::{Delivery, Stage};
use futures::future::join_all;

use super::Router;
use super::replay::Replay;
use crate::session::{Session, now_ms};

/// Messages that are on their way into the queue at once, and their bytes: one may be larger.
const STEPS: usize = 32;
const STEP_BYTES: usize = 1 << 20;
/// Messages in the queue that the client has not taken before no more are put in.
const AHEAD: u64 = 128;
/// Pause between looks at what the client has acknowledged, at first and at most.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(160);

/// What the cluster knows of a replay.
#[derive(Debug, Clone, Default)]
pub struct Noted {
    /// Index of the group at which it was asked for; 0 = it is not known yet.
    pub since: u64,
    /// The topic up to which the client has all; empty = none.
    pub after: String,
    /// So many of the next messages a former connection may have been sent.
    pub(super) repeats: usize,
    /// Where pages end that the client has not acknowledged: among all copies beside its line, and by topic. Bounded by the room for copies.
    pages: VecDeque<(u64, String)>,
}

impl Noted {
    /// A replay that was asked for at this index, and came so far.
    pub fn new(since: u64, after: String) -> Self {
        Self {
            since,
            after,
            ..Self::default()
        }
    }
}

impl Router {
    /// One that goes on with a new connection begins behind all that waited for the client: older messages of a topic are not to come
    /// behind its retained one. False = it is not wanted any more.
    pub(super) async fn resume(&self, replay: &mut Replay) -> Result<bool, Refused> {
        let has_waited = |session: &Session| {
            let next = session.output().lock().next_stored();
            session
                .kept()
                .is_none_or(|kept| kept.session().has_had_all(next))
        };
        if !until(replay, has_waited).await {
            return Ok(false);
        }
        if let Some(noted) = &mut replay.noted {
            noted.repeats = self.queue.reach as usize;
        }
        replay.upto = self.cluster().read_index().await?;
        Ok(true)
    }

    /// Puts messages, each with the index at which it was retained, into the queue of the session, behind those that are acknowledged.
    /// False = the replay is not wanted any more.
    pub(super) async fn replay_through_queue(
        &self,
        replay: &mut Replay,
        mut copies: VecDeque<(u64, Delivery)>,
    ) -> Result<bool, Refused> {
        let session = Arc::clone(&replay.session);
        let Some(kept) = session.kept() else {
            return Ok(false);
        };
        // Their topics are noted: what came before is not replayed again.
        let mut goes_on = until(replay, has_acknowledged).await;
        if let Some(noted) = &mut replay.noted {
            noted.pages.clear();
        }
        let mut pause = PAUSE;
        while goes_on && !copies.is_empty() {
            // What waited for the client is older than the replay.
            let seen_end = drop_outdated(replay, &mut copies).max(kept.session().waited_end());
            let (mut noted, mut bytes) = (replay.noted.clone().unwrap_or_default(), 0);
            let fits = copies.iter().take(STEPS).take_while(|(_, copy)| {
                let has_room = bytes < STEP_BYTES;
                bytes += copy.message.held_bytes();
                has_room
            });
            let steps = fits.map(|(_, copy)| {
                let step = ReplayStep {
                    filter: replay.filter_bytes(),
                    since: noted.since,
                    after: std::mem::take(&mut noted.after).into(),
                    seen_end,
                };
                noted.after = copy.message.topic.as_str().to_owned();
                let ids = copy.subscription_ids.to_vec();
                kept.session().replay(publication(copy), ids, step)
            });
            let mut end = None;
            for taken in join_all(steps).await {
                match taken {
                    Ok(Some(taken)) => end = Some(taken),
                    // Those behind it were not taken either.
                    Ok(None) => break,
                    Err(Refused::Overtaken) => return Ok(false),
                    Err(refused) => return Err(refused),
                }
                if let (Some((_, copy)), Some(noted)) = (copies.pop_front(), &mut replay.noted) {
                    noted.after = copy.message.topic.as_str().to_owned();
                }
            }
            let Some(end) = end else {
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(PAUSE_MAX);
                goes_on = replay.is_current();
                continue;
            };
            pause = PAUSE;
            let is_near =
                |session: &Session| session.output().lock().stored_done_end() + AHEAD >= end;
            goes_on = until(replay, is_near).await;
        }
        Ok(goes_on)
    }

    /// A page that ends with this topic is on its way. Tells the cluster what the client has acknowledged of those before.
    pub(super) fn note_page(&self, replay: &mut Replay, topic: &str) {
        let Some(noted) = &mut replay.noted else {
            return;
        };
        let (done, all) = replay.session.output().lock().aside_progress();
        noted.pages.push_back((all, topic.to_owned()));
        let mut upto = None;
        while let Some((_, topic)) = noted.pages.pop_front_if(|(end, _)| *end <= done) {
            upto = Some(topic);
        }
        let Some(upto) = upto else { return };
        noted.after.clone_from(&upto);
        if let (Some(kept), Some(replayed)) = (replay.session.kept(), replay.replayed(Some(&upto)))
        {
            kept.session().replayed(std::iter::once(replayed));
        }
    }

    /// Tells the cluster of replays of one session that are finished, if the client has acknowledged all. Says whether it has.
    pub fn note_finished(&self, finished: &mut Vec<Replay>) -> bool {
        let Some(first) = finished.first() else {
            return true;
        };
        let session = Arc::clone(&first.session);
        let is_done = has_acknowledged(&session);
        if let Some(kept) = session.kept().filter(|_| is_done) {
            let replayed = finished.drain(..);
            let replayed = replayed.filter_map(|replay| replay.replayed(None));
            kept.session().replayed(replayed);
        }
        is_done
    }
}

impl Replay {
    /// Resolves when its client has acknowledged all that was replayed.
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

    /// How far its next messages came on former connections [MQTT-3.3.1-1].
    pub(super) fn stage(&self) -> Stage {
        match &self.noted {
            Some(noted) if noted.repeats > 0 => Stage::Repeated,
            _ => Stage::New,
        }
    }

    fn filter_bytes(&self) -> bytes::Bytes {
        bytes::Bytes::copy_from_slice(self.filter.as_str().as_bytes())
    }

    fn replayed(&self, upto: Option<&str>) -> Option<Replayed> {
        Some(Replayed {
            filter: self.filter_bytes(),
            since: self.noted.as_ref()?.since,
            upto: upto.map(|topic| topic.to_owned().into()),
        })
    }
}

/// Drops the copies whose topics have had a later message while they waited. Returns up to which sequence of the queue that is known:
/// the group looks at the rest.
fn drop_outdated(replay: &Replay, copies: &mut VecDeque<(u64, Delivery)>) -> u64 {
    let output = replay.session.output().lock();
    copies.retain(|(index, copy)| {
        !output.is_outdated(*index, copy.message.topic.as_str(), replay.since)
    });
    output.next_stored()
}

/// Waits for the client. False = the replay is not wanted any more.
async fn until(replay: &Replay, is_so: impl Fn(&Session) -> bool) -> bool {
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

/// A retained message as the queue gets it. It is told by no index: a live copy of it is compared with the replay, not this.
fn publication(copy: &Delivery) -> Publication {
    let message = &copy.message;
    let mut properties = BytesMut::new();
    let encoded = message.properties.encode(&mut properties);
    debug_assert!(
        encoded.is_ok(),
        "properties that were decoded can be encoded"
    );
    Publication {
        topic: message.topic.text().as_bytes().clone(),
        qos: u32::from(copy.qos as u8),
        retain: true,
        properties: properties.freeze(),
        payload: message.payload.clone(),
        expiry_ms: message
            .expires_at_ms
            .map(|at| at.saturating_sub(now_ms()).max(1)),
        retain_index: 0,
    }
}

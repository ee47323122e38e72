//! A connection's requests that wait for the cluster, and the retained-message replays that follow the answers.

mod lingering;
mod replay_queue;
mod responder;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flotte_cluster::clients::publisher::Deferred;
use flotte_cluster::handle::{Cluster, Refused};
use flotte_mqtt::reason::ReasonCode;
use futures::FutureExt;
use futures::future::LocalBoxFuture;

use self::lingering::Lingering;
use self::replay_queue::Replays;
pub(super) use self::responder::Responder;
use super::subscribe::order::Held;
use crate::connection::close::end::reason_of;
use crate::router::{Replay, Router};
use crate::session::{Durable, Output};

/// Reading pauses at this many unanswered requests.
const REQUESTS_MAX: usize = 64;
/// How long after a replay its messages may still arrive live. Publishers need far less time, unless links are full. It
/// begins again while a node is down, because an outbox may wait for that node before it repeats an older message. It
/// also begins again while the durable queue has unread messages, because the live copy may be among them.
const LINGER: Duration = Duration::from_secs(10);

/// Sends the answer to a request, and resolves to the replays that follow it.
pub(super) type Answer = LocalBoxFuture<'static, Result<Vec<Replay>, ReasonCode>>;
/// A running replay. Resolves to `Some` if its end must be reported to the cluster.
type Replaying = LocalBoxFuture<'static, Result<Option<Replay>, Refused>>;

/// The pending requests of a connection.
#[derive(Default)]
pub(super) struct Requests {
    /// Unanswered requests in order. Only the first is polled. Bounded by [`REQUESTS_MAX`].
    answers: VecDeque<Answer>,
    /// The length of `answers` up to and including the last SUBSCRIBE or UNSUBSCRIBE.
    changes_end: usize,
    /// The packets that wait for those answers.
    pub(super) deferred: Deferred,
    /// A request that has not taken effect yet. Reading pauses meanwhile.
    held: Option<LocalBoxFuture<'static, Box<Held>>>,
    /// The request itself, if `held` waits for a flush.
    behind_flush: Option<Box<Held>>,
    /// Retained messages to be sent.
    replays: Replays,
    /// The running replay. It waits for the client to read, so no request may wait for it.
    replaying: Option<Replaying>,
    /// Finished replays that are not yet reported to the cluster. Bounded by the subscriptions of the session.
    finished: Vec<Replay>,
    /// Resolves once the client has acknowledged all messages of `finished`.
    finishing: Option<LocalBoxFuture<'static, ()>>,
    lingering: Lingering,
}

impl Requests {
    pub(super) fn is_idle(&self) -> bool {
        self.answers.is_empty() && self.held.is_none() && self.replaying.is_none()
    }

    /// Tells whether reading must pause.
    pub(super) fn is_full(&self) -> bool {
        self.answers.len() >= REQUESTS_MAX || self.held.is_some() || self.deferred.pause().is_some()
    }

    /// Tells whether a SUBSCRIBE or UNSUBSCRIBE waits for its answer.
    pub(super) fn is_changing(&self) -> bool {
        self.changes_end > 0
    }

    /// Adds the answer to a SUBSCRIBE or UNSUBSCRIBE.
    pub(super) fn push_change(&mut self, answer: Answer) {
        self.push(answer);
        self.changes_end = self.answers.len();
    }

    pub(super) fn push(&mut self, answer: Answer) {
        self.answers.push_back(answer);
    }

    pub(super) fn hold(&mut self, held: impl Future<Output = Held> + 'static) {
        self.held = Some(held.map(Box::new).boxed_local());
    }

    pub(super) fn hold_behind(
        &mut self,
        flush: impl Future<Output = Held> + 'static,
        request: Held,
    ) {
        self.behind_flush = Some(Box::new(request));
        self.hold(flush);
    }

    /// Ends the wait of a request for a flush, and returns the request.
    pub(super) fn take_behind_flush(&mut self) -> Option<Box<Held>> {
        let request = self.behind_flush.take()?;
        self.held = None;
        Some(request)
    }

    pub(super) fn is_behind_flush(&self) -> bool {
        self.behind_flush.is_some()
    }

    /// Ready when the wait of the held request is over.
    pub(super) fn poll_held(&mut self, cx: &mut Context<'_>) -> Poll<Box<Held>> {
        let Some(held) = &mut self.held else {
            return Poll::Pending;
        };
        let due = ready!(held.poll_unpin(cx));
        self.held = None;
        Poll::Ready(due)
    }

    /// Call when idle. Tells whether this state can be freed. It is needed while replayed messages may still arrive live.
    pub(super) fn is_over(
        &mut self,
        output: &mut Output,
        queue: Option<&Durable>,
        cluster: &Cluster,
    ) -> bool {
        let may_come = output.replays_done();
        if self.finishing.is_some() {
            return false;
        }
        if !may_come {
            return true;
        }
        let is_behind = |queue: &Durable| !queue.session().is_empty_from(output.next_stored());
        self.lingering = match self.lingering {
            Lingering::NotBegun => Lingering::begin(LINGER.max(cluster.barrier_max())),
            Lingering::Running(_) => return false,
            Lingering::Over
                if cluster.nodes().has_failure_within(LINGER) || queue.is_some_and(is_behind) =>
            {
                Lingering::begin(LINGER)
            }
            Lingering::Over => return true,
        };
        false
    }

    /// Ready when a request was answered or a replay has finished. An error ends the connection.
    pub(super) fn poll_progress(
        &mut self,
        router: &Arc<Router>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ReasonCode>> {
        if let Some(first) = self.answers.front_mut()
            && let Poll::Ready(answered) = first.poll_unpin(cx)
        {
            self.answers.pop_front();
            self.changes_end = self.changes_end.saturating_sub(1);
            return Poll::Ready(answered.map(|replays| self.replay(replays, router)));
        }
        if let Some(replaying) = &mut self.replaying
            && let Poll::Ready(replayed) = replaying.poll_unpin(cx)
        {
            self.replaying = None;
            let replayed = replayed.map_err(reason_of);
            return Poll::Ready(replayed.map(|finished| {
                self.finished.extend(finished);
                self.next_replay(router);
            }));
        }
        if let Some(finishing) = &mut self.finishing
            && finishing.poll_unpin(cx).is_ready()
        {
            self.finishing = None;
            self.finish(router);
            return Poll::Ready(Ok(()));
        }
        self.lingering.poll_over(cx).map(Ok)
    }

    pub(super) fn replay(&mut self, replays: Vec<Replay>, router: &Arc<Router>) {
        replays
            .into_iter()
            .for_each(|replay| self.replays.push(replay));
        if self.replaying.is_none() {
            self.next_replay(router);
        }
    }

    fn next_replay(&mut self, router: &Arc<Router>) {
        self.finish(router);
        let Some(replay) = self.replays.pop() else {
            return;
        };
        self.lingering = Lingering::NotBegun;
        let router = Arc::clone(router);
        self.replaying = Some(async move { router.replay(replay).await }.boxed_local());
    }

    /// Reports the finished replays to the cluster once the client has acknowledged them. This must not wait for the running replay:
    /// if both were requested for one filter in one log entry, that one goes on only after this report.
    fn finish(&mut self, router: &Arc<Router>) {
        if !router.report_finished(&mut self.finished)
            && self.finishing.is_none()
            && let Some(first) = self.finished.first()
        {
            self.finishing = Some(first.acknowledged().boxed_local());
        }
    }

    /// Reports acknowledged replays when the connection closes, so that they are not repeated.
    pub(super) fn close(&mut self, router: &Router) {
        router.report_finished(&mut self.finished);
    }
}

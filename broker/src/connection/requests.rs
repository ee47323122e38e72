//! The requests of a connection that wait for the cluster, and the replays of retained messages behind their answers.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flotte_cluster::handle::Refused;
use flotte_mqtt::packet::Subscribe;
use flotte_mqtt::reason::ReasonCode;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::time::Sleep;

use super::end::reason_of;
use super::replays::Replays;
use crate::router::{Replay, Router, Turn};
use crate::session::Output;

/// Requests that are not answered before nothing more is read.
const REQUESTS_MAX: usize = 64;
/// For how long after a replay its messages may come live: publishers place theirs in far less, unless links are full.
const LINGER: Duration = Duration::from_secs(10);

/// What is left of a request: its answer, and what is to be replayed behind that.
pub(super) type Answer = LocalBoxFuture<'static, Result<Vec<Replay>, ReasonCode>>;
/// Resolves to the replay where the cluster is to be told that it is finished.
type Replaying = LocalBoxFuture<'static, Result<Option<Replay>, Refused>>;

/// The requests of a connection that are under way.
#[derive(Default)]
pub(super) struct Requests {
    /// Not answered, in their order; only the first is waited for. Bounded by [`REQUESTS_MAX`].
    answers: VecDeque<Answer>,
    /// A SUBSCRIBE that waits for its turn. Nothing behind it is read.
    held: Option<LocalBoxFuture<'static, Box<(Subscribe, Turn)>>>,
    /// Retained messages to be sent.
    replays: Replays,
    /// Waits for the client to take what was sent, so nothing else may wait for it.
    replaying: Option<Replaying>,
    /// Those that are finished, and of which the cluster was not told. Bounded by the subscriptions of the session.
    finished: Vec<Replay>,
    /// Resolves once the client has acknowledged all of those.
    finishing: Option<LocalBoxFuture<'static, ()>>,
    /// Once all is done: until what was replayed may come live no more.
    lingering: Option<Pin<Box<Sleep>>>,
}

impl Requests {
    /// Whether none is under way.
    pub(super) fn is_idle(&self) -> bool {
        self.answers.is_empty() && self.held.is_none() && self.replaying.is_none()
    }

    /// Whether so many are under way that nothing more should be read.
    pub(super) fn is_full(&self) -> bool {
        self.answers.len() >= REQUESTS_MAX || self.held.is_some()
    }

    pub(super) fn push(&mut self, answer: Answer) {
        self.answers.push_back(answer);
    }

    pub(super) fn hold(
        &mut self,
        subscribe: Subscribe,
        turn: impl Future<Output = Turn> + 'static,
    ) {
        self.held = Some(turn.map(|turn| Box::new((subscribe, turn))).boxed_local());
    }

    /// Ready when the SUBSCRIBE that is held may go on.
    pub(super) fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<Box<(Subscribe, Turn)>> {
        let Some(held) = &mut self.held else {
            return Poll::Pending;
        };
        let due = ready!(held.poll_unpin(cx));
        self.held = None;
        Poll::Ready(due)
    }

    /// All is done. Says whether nothing is left to wait for: what was replayed may still come live.
    pub(super) fn is_over(&mut self, output: &mut Output) -> bool {
        let may_come = output.replays_done();
        if self.finishing.is_some() {
            return false;
        }
        if !may_come {
            return true;
        }
        let lingering = self
            .lingering
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        lingering.is_elapsed()
    }

    /// Ready when something was answered or replayed; an error ends the connection.
    pub(super) fn poll_progress(
        &mut self,
        router: &Arc<Router>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ReasonCode>> {
        if let Some(first) = self.answers.front_mut()
            && let Poll::Ready(answered) = first.poll_unpin(cx)
        {
            self.answers.pop_front();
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
            router.note_finished(&mut self.finished);
            self.finish(router);
            return Poll::Ready(Ok(()));
        }
        if let Some(lingering) = &mut self.lingering
            && !lingering.is_elapsed()
        {
            return lingering.poll_unpin(cx).map(Ok);
        }
        Poll::Pending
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
        let Some(replay) = self.replays.pop() else {
            return self.finish(router);
        };
        router.note_finished(&mut self.finished);
        self.lingering = None;
        let router = Arc::clone(router);
        self.replaying = Some(async move { router.replay(replay).await }.boxed_local());
    }

    /// Has the cluster told of what is finished, if nothing more is to be replayed.
    fn finish(&mut self, router: &Arc<Router>) {
        if self.replaying.is_some() || self.finishing.is_some() {
            return;
        }
        if !router.note_finished(&mut self.finished)
            && let Some(first) = self.finished.first()
        {
            self.finishing = Some(first.acknowledged().boxed_local());
        }
    }

    /// The connection ends: what its client has acknowledged is not replayed again.
    pub(super) fn close(&mut self, router: &Router) {
        router.note_finished(&mut self.finished);
    }
}

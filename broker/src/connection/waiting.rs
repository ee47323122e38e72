//! Publishes of a connection that wait: for wills of its former ones, to be retained, or for the cluster to have them.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use ::metrics::counter;
use flotte_cluster::handle::{PART_BYTES, Refused};
use flotte_cluster::wire::RetainResult;
use flotte_mqtt::Version;
use flotte_mqtt::session::Ticket;
use futures::future::{BoxFuture, FutureExt};
use tokio::sync::oneshot;

use super::posting::{Posted, Posting};
use super::publish::{RetainRefusal, refusal_of_retain};
use crate::router::Outgoing;

/// Publishes that wait before nothing more is read.
const WAITING_MAX: usize = 64;
/// The same for what their payloads and properties hold.
const WAITING_BYTES_MAX: usize = 4 << 20;

/// A publish behind a retained one of the same connection.
pub struct Waiting {
    pub(super) message: Outgoing,
    pub(super) ticket: Option<Ticket>,
    /// Of a retained one: when it is applied on this node. Matched only then: a publish matched earlier could miss both a
    /// new subscription and its replay.
    pub(super) retain: Option<BoxFuture<'static, Result<(u64, RetainResult), Refused>>>,
    pub(super) retained: Option<Result<(u64, RetainResult), Refused>>,
    /// Of one that the cluster is to have first.
    pub(super) posting: Option<Posting>,
    /// The cluster had it before, and it is on its ways.
    pub(super) is_known: bool,
}

/// What becomes of a publish that waited.
pub(super) enum Settled {
    Goes,
    /// It went before.
    Gone,
    /// Its publisher is told.
    Refused,
    /// Whether it is retained is not known.
    Failed(Refused),
}

impl Waiting {
    /// Whether one behind it could overtake it: it is large, or retained only once the cluster has it.
    fn is_committed_late(&self) -> bool {
        let (retain, is_posted) = (self.message.retain, self.posting.is_some());
        let bytes = self.message.payload.len() + self.message.properties.held_bytes();
        retain && is_posted || (retain || is_posted) && bytes > PART_BYTES
    }

    /// Whether something has to happen before it can be placed.
    fn waits(&self) -> bool {
        self.retain.is_some() || self.posting.is_some()
    }

    /// The cluster has it, or will not.
    fn handle_posted(&mut self, posted: Result<Posted, Refused>) {
        match posted {
            Ok(Posted { key, retained }) => {
                self.message.will = key;
                self.is_known = key.is_none();
                self.retained = retained.map(Ok);
            }
            Err(refused) => self.retained = Some(Err(refused)),
        }
    }

    /// What the end of the wait makes of the message.
    pub(super) fn settle(&mut self, version: Version) -> Settled {
        match self.retained.take() {
            None => {}
            Some(Ok((index, RetainResult::Stored | RetainResult::Deleted))) => {
                self.message.retain_index = index;
            }
            Some(Ok((_, RetainResult::Quota))) => {
                counter!("flotte_retained_refused_total", "reason" => "quota").increment(1);
                if refusal_of_retain(version, self.ticket) == RetainRefusal::Told {
                    return Settled::Refused;
                }
            }
            // Its client is elsewhere, and hears nothing of it here.
            Some(Ok((_, RetainResult::Overtaken))) => return Settled::Failed(Refused::Overtaken),
            Some(Err(refused)) => return Settled::Failed(refused),
        }
        if self.is_known {
            return Settled::Gone;
        }
        Settled::Goes
    }
}

/// What the publishes of a connection wait for; nothing is kept while they wait for nothing.
#[derive(Default)]
pub(super) struct WaitingLine(Option<Box<Line>>);

#[derive(Default)]
struct Line {
    /// Resolves when the wills of the client's former connections are on their ways: no PUBLISH is taken before.
    wills: Option<oneshot::Receiver<Result<(), Refused>>>,
    /// Those behind a retained one.
    publishes: VecDeque<Waiting>,
}

impl WaitingLine {
    /// The line of a new connection.
    pub(super) fn behind(wills: Option<oneshot::Receiver<Result<(), Refused>>>) -> WaitingLine {
        let line = |wills| {
            Box::new(Line {
                wills: Some(wills),
                publishes: VecDeque::new(),
            })
        };
        WaitingLine(wills.map(line))
    }

    /// Whether wills of former connections go first.
    pub(super) fn is_behind_wills(&self) -> bool {
        self.0.as_ref().is_some_and(|line| line.wills.is_some())
    }

    /// Ready when these are on their ways. An error: they are not, and nothing may be published here.
    pub(super) fn poll_wills(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Refused>> {
        let Some(wills) = self.0.as_mut().and_then(|line| line.wills.as_mut()) else {
            return Poll::Pending;
        };
        let routed = ready!(wills.poll_unpin(cx));
        if let Some(line) = &mut self.0 {
            line.wills = None;
        }
        self.drop_if_idle();
        Poll::Ready(routed.unwrap_or(Err(Refused::NotServing)))
    }

    fn drop_if_idle(&mut self) {
        let is_idle = |line: &Line| line.wills.is_none() && line.publishes.is_empty();
        if self.0.as_deref().is_some_and(is_idle) {
            self.0 = None;
        }
    }

    fn publishes(&self) -> impl Iterator<Item = &Waiting> {
        self.0.iter().flat_map(|line| &line.publishes)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |line| line.publishes.len())
    }

    /// What its messages hold.
    pub(super) fn bytes(&self) -> usize {
        let held = |one: &Waiting| one.message.payload.len() + one.message.properties.held_bytes();
        self.publishes().map(held).sum()
    }

    /// Whether nothing more should be read before some of these are placed.
    pub(super) fn is_long(&self) -> bool {
        self.len() >= WAITING_MAX
            || self.bytes() >= WAITING_BYTES_MAX
            || self.publishes().any(Waiting::is_committed_late)
    }

    pub(super) fn push(&mut self, waiting: Waiting) {
        self.0.get_or_insert_default().publishes.push_back(waiting);
    }

    /// Ready when the first can be placed.
    pub(super) fn poll_placeable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let line = self.0.as_mut();
        let Some(first) = line.and_then(|line| line.publishes.front_mut()) else {
            return Poll::Pending;
        };
        if let Some(retain) = &mut first.retain {
            first.retained = Some(ready!(retain.poll_unpin(cx)));
            first.retain = None;
        }
        if let Some(posting) = &mut first.posting {
            let posted = ready!(posting.poll_unpin(cx));
            first.posting = None;
            first.handle_posted(posted);
        }
        Poll::Ready(())
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&Waiting) -> bool) {
        if let Some(line) = &mut self.0 {
            line.publishes.retain(keep);
            self.drop_if_idle();
        }
    }

    /// The first, if it can be placed.
    pub(super) fn pop_placeable(&mut self) -> Option<Waiting> {
        let line = self.0.as_mut()?;
        let first = line.publishes.pop_front_if(|first| !first.waits());
        self.drop_if_idle();
        first
    }
}

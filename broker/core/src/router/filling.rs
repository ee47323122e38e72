//! The connected subscribers whose queues the outputs of a sink are filling. Such a queue cannot hold a publisher back, but a lane can wait.

use std::sync::{Arc, Weak};

use flotte_cluster::sinks::LaneId;
use parking_lot::Mutex;

use crate::session::Session;

/// The most subscribers that are watched for all sinks together.
const WATCHED_MAX: usize = 256;

/// Each subscriber with the name of a sink, oldest first.
#[derive(Default)]
pub struct Filling(Mutex<Vec<(Box<str>, Weak<Session>)>>);

impl Filling {
    /// Tells whether a sink should wait for a subscriber at this node. One that overflows anyway does not count, because it may never read.
    pub fn holds_back(&self, sink: &str) -> bool {
        let watched = self.0.lock().clone();
        let of_sink = watched.iter().filter(|(name, _)| **name == *sink);
        let mut sessions = of_sink.filter_map(|(_, session)| session.upgrade());
        sessions.any(|session| !session.is_ended() && session.output().lock().is_filling())
    }

    #[cold]
    pub(super) fn note(&self, publisher: &[u8], session: &Arc<Session>) {
        let Some(LaneId { sink, .. }) = LaneId::parse(publisher) else {
            return;
        };
        let mut watched = self.0.lock();
        let is_same = |(name, known): &(Box<str>, Weak<Session>)| {
            known.as_ptr() == Arc::as_ptr(session) && **name == *sink
        };
        if !watched.iter().any(is_same) {
            if watched.len() == WATCHED_MAX {
                watched.remove(0);
            }
            watched.push((sink.into(), Arc::downgrade(session)));
        }
    }
}

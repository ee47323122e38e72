//! The connected subscribers whose queues the outputs of a sink are filling. Such a queue cannot hold a publisher back, but a lane can wait.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use flotte_cluster::sinks::LaneId;
use parking_lot::Mutex;

use crate::session::Session;

/// The most subscribers that are watched for all sinks together.
const WATCHED_MAX: usize = 256;
/// A subscriber that takes no message for this long is stuck, and no lane waits for it.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// Oldest first.
#[derive(Default)]
pub struct Filling(Mutex<Vec<Arc<Watched>>>);

struct Watched {
    sink: Box<str>,
    session: Weak<Session>,
    /// How many messages the subscriber has taken, and since when that number is known.
    taken: Mutex<(u64, Instant)>,
}

impl Watched {
    fn holds_back(&self) -> bool {
        let Some(session) = self.session.upgrade().filter(|session| !session.is_ended()) else {
            return false;
        };
        let output = session.output().lock();
        let mut taken = self.taken.lock();
        if taken.0 != output.sent() {
            *taken = (output.sent(), Instant::now());
        }
        output.is_filling() && taken.1.elapsed() < STUCK_AFTER
    }
}

impl Filling {
    /// Tells whether a sink should wait for a subscriber at this node. One that overflows anyway does not count.
    pub fn holds_back(&self, sink: &str) -> bool {
        // The copy keeps the order of locks: `note` runs under the lock of an output.
        let watched = self.0.lock().clone();
        let of_sink = watched.iter().filter(|one| *one.sink == *sink);
        // All are asked, so that the times of stuck subscribers run side by side.
        of_sink.filter(|one| one.holds_back()).count() > 0
    }

    #[cold]
    pub(super) fn note(&self, publisher: &[u8], session: &Arc<Session>) {
        let Some(LaneId { sink, .. }) = LaneId::parse(publisher) else {
            return;
        };
        let mut watched = self.0.lock();
        let is_same =
            |one: &Arc<Watched>| one.session.as_ptr() == Arc::as_ptr(session) && *one.sink == *sink;
        if !watched.iter().any(is_same) {
            if watched.len() == WATCHED_MAX {
                watched.remove(0);
            }
            watched.push(Arc::new(Watched {
                sink: sink.into(),
                session: Arc::downgrade(session),
                taken: Mutex::new((0, Instant::now())),
            }));
        }
    }
}

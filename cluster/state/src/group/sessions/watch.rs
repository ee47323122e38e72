//! What a backup notes at one replica while it copies the groups one after the other. A watch never affects the replicated state.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};

use super::queue::QueueEntry;

/// A watch gives up above this number of moves. It lasts seconds, and holds the message of each move.
const MOVES_MAX: usize = 1 << 20;

/// One backup's notes. The replica adds to them until the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Watch(Arc<Mutex<Notes>>);

#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The client ids and packet ids of the QoS 2 publishes that were unfinished when the watch began, and still are. The value
    /// tells whether the client was connected.
    pub begun: BTreeMap<(Arc<[u8]>, u16), bool>,
    /// The latest move of each message, by the name and version of its share and the address of the message.
    pub moves: BTreeMap<(Arc<str>, u64, usize), SeenMove>,
    /// The key of the last move that was noted.
    pub last_move_key: u64,
    pub last_outbox_key: u64,
    pub job_came_back: bool,
}

/// A move of a message from a share into a session.
#[derive(Debug)]
pub(super) struct SeenMove {
    pub key: u64,
    pub client: Arc<[u8]>,
    pub copy: QueueEntry,
}

/// The watches of one replica. Bounded by the backups that a node serves at once.
#[derive(Debug, Default)]
pub(super) struct Watches(Vec<Weak<Mutex<Notes>>>);

impl Watch {
    /// Tells whether the notes may have a gap: a snapshot has replaced the state, or there were too many moves.
    pub fn is_broken(&self) -> bool {
        Arc::weak_count(&self.0) == 0
    }

    /// Tells whether a connected client may be about to finish a QoS 2 publish that the watch has noted.
    pub fn awaits_release(&self) -> bool {
        self.notes().begun.values().any(|connected| *connected)
    }

    /// The last key of the outbox when the watch began.
    pub fn last_outbox_key(&self) -> u64 {
        self.notes().last_outbox_key
    }

    /// Tells whether a session has given a job back to a share of this group. A copy of that session may still hold it.
    pub fn job_came_back(&self) -> bool {
        self.notes().job_came_back
    }

    pub(super) fn notes(&self) -> MutexGuard<'_, Notes> {
        self.0.lock()
    }
}

impl Watches {
    pub fn add(&mut self, notes: Notes) -> Watch {
        let notes = Arc::new(Mutex::new(notes));
        self.0.push(Arc::downgrade(&notes));
        Watch(notes)
    }

    /// Notes that a client has finished a QoS 2 publish.
    pub fn note_release(&mut self, client: &Arc<[u8]>, packet_id: u16) {
        self.update(|notes| {
            notes.begun.remove(&(Arc::clone(client), packet_id));
        });
    }

    /// Changes the notes of each watch, and forgets the watches that have ended or are full.
    pub fn update(&mut self, change: impl Fn(&mut Notes)) {
        self.0.retain(|watch| {
            watch.upgrade().is_some_and(|notes| {
                let mut notes = notes.lock();
                change(&mut notes);
                notes.moves.len() <= MOVES_MAX
            })
        });
    }
}

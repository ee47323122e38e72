//! Bounds what clients that do not read hold in the kernel. A socket takes little unsent data at first. One that needs more gets
//! the kernel's full buffer, which absorbs bursts, while the node has memory for another of them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use flotte_transport::Socket;
use parking_lot::Mutex;

/// The unsent bytes that each socket takes. Data that waits for its TCP acknowledgement does not count.
pub const UNSENT_BYTES: u32 = 64 << 10;
/// The default maximum of a send buffer on Linux.
const FULL_BYTES: u64 = 4 << 20;

/// The sockets that have a full buffer.
#[derive(Debug)]
pub struct SendBuffers {
    /// By address, which the weak pointer keeps unique.
    full: Mutex<HashMap<usize, Weak<Socket>>>,
    full_max: AtomicUsize,
}

impl Default for SendBuffers {
    fn default() -> Self {
        Self {
            full: Mutex::default(),
            full_max: AtomicUsize::new(1),
        }
    }
}

impl SendBuffers {
    /// Call when a write could not finish.
    pub fn handle_blocked(&self, socket: &Arc<Socket>) {
        let (mut full, address) = (self.full.lock(), Arc::as_ptr(socket).addr());
        let has_space = full.len() < self.full_max.load(Ordering::Relaxed);
        if has_space && !full.contains_key(&address) && socket.is_congested() {
            socket.limit_unsent(None);
            full.insert(address, Arc::downgrade(socket));
        }
    }

    /// Gives the full buffers an eighth of the high-water mark. If few are left, takes back those that are nearly empty.
    pub(super) fn review(&self, high_water: Option<u64>) {
        let count = high_water.map_or(u64::MAX, |bytes| (bytes / 8 / FULL_BYTES).max(1));
        let full_max = usize::try_from(count).unwrap_or(usize::MAX);
        self.full_max.store(full_max, Ordering::Relaxed);
        let mut full = self.full.lock();
        let are_few_left = full.len() > full_max / 2;
        full.retain(|_, socket| {
            socket
                .upgrade()
                .is_some_and(|socket| !are_few_left || needs_full_buffer(&socket))
        });
    }
}

/// Leaves the socket with the small buffer if that is enough.
fn needs_full_buffer(socket: &Socket) -> bool {
    socket.limit_unsent(Some(UNSENT_BYTES));
    let is_needed = socket.is_congested();
    if is_needed {
        socket.limit_unsent(None);
    }
    is_needed
}

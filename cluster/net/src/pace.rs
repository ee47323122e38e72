//! Shares the [`Window`] of a control stream among its writers, its frames and the reader of the other direction.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::Instant;

use flotte_proto::ControlFrame;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::window::Window;

/// One end of a control stream.
#[derive(Debug, Default)]
pub struct Pace {
    /// False before the handshake, and for a peer of an older version, which confirms nothing.
    is_on: AtomicBool,
    /// Bytes that have entered the outbox.
    queued: AtomicU64,
    state: Mutex<State>,
    confirmed: Notify,
}

#[derive(Debug, Default)]
struct State {
    window: Window,
    /// The count of the peer's last frame.
    received: u64,
    /// The peer waits for a confirmation.
    is_asked: bool,
    /// The task that polls the frames.
    frames: Option<Waker>,
}

impl State {
    fn needs_frame(&self) -> bool {
        self.is_asked || self.window.should_ask()
    }
}

impl Pace {
    pub fn set_on(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Relaxed);
    }

    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    pub fn note_queued(&self, bytes: usize) {
        self.queued.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Waits for room, and returns how many of `wanted` bytes may be queued. Unless all fit, that is a quarter of the window, so
    /// that the confirmations come evenly.
    pub async fn room(&self, wanted: usize) -> usize {
        let wanted = wanted as u64;
        let room = self.until(|size, used| {
            let room = size.saturating_sub(used);
            [wanted, size / 4].into_iter().find(|bytes| *bytes <= room)
        });
        room.await as usize
    }

    /// Waits while small envelopes have filled a second window.
    pub async fn room_for_small(&self) {
        self.until(|size, used| (used < 2 * size).then_some(()))
            .await;
    }

    /// Calls `check` with the size of the window and its used bytes, after each confirmation.
    async fn until<T>(&self, check: impl Fn(u64, u64) -> Option<T>) -> T {
        loop {
            let confirmed = pin!(self.confirmed.notified());
            let found = {
                let window = &self.state.lock().window;
                let queued = self.queued.load(Ordering::Relaxed);
                check(window.size(), queued.saturating_sub(window.confirmed()))
            };
            match found {
                Some(found) => return found,
                None => confirmed.await,
            }
        }
    }

    /// Tells whether a frame must go out even without envelopes. Otherwise `waker` is woken when that changes.
    pub fn poll_needs_frame(&self, waker: &Waker) -> bool {
        let mut state = self.state.lock();
        match &mut state.frames {
            Some(known) => known.clone_from(waker),
            none => *none = Some(waker.clone()),
        }
        state.needs_frame()
    }

    /// Writes the counts into an outbound frame with `bytes` of envelopes.
    pub fn stamp(&self, frame: &mut ControlFrame, bytes: usize) {
        let mut state = self.state.lock();
        match self.is_on() {
            true => frame.asks = state.window.handle_frame(bytes as u64, Instant::now()),
            false => state.window.skip_frame(bytes as u64),
        }
        (frame.sent, frame.received) = (state.window.sent(), state.received);
        state.is_asked = false;
    }

    /// Reads the counts of an inbound frame.
    pub fn handle_frame(&self, frame: &ControlFrame) {
        let mut state = self.state.lock();
        state.received = frame.sent;
        state.is_asked |= frame.asks;
        state
            .window
            .handle_confirmed(frame.received, Instant::now());
        let frames = state.needs_frame().then(|| state.frames.take()).flatten();
        drop(state);
        frames.into_iter().for_each(Waker::wake);
        self.confirmed.notify_waiters();
    }
}

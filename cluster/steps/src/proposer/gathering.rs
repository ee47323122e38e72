//! Decides when the commands of a node wait for each other. Pure: times are arguments.
//!
//! A command that goes alone pays for its own entry, sync, frames and wake-ups. Under load, time is therefore cut into windows,
//! and the commands of a window go together at its end, to all groups. A quiet node has no windows.
//!
//! This is only for commands that no client gets an answer to. All others gather only while a commit is in flight.

use std::time::{Duration, Instant};

use super::core::Pending;

const WINDOW: Duration = Duration::from_millis(3);
/// Commands that are this many, or this large, wait no longer.
const ENOUGH: Pending = Pending {
    commands: 32,
    bytes: 32 << 10,
};

/// The load is measured over this time.
const PERIOD: Duration = Duration::from_millis(40);
/// There are windows while the commands are at most this far apart on average.
const GAP_MAX: Duration = Duration::from_micros(2_500);

/// Why a command may wait for others. Any other command does not pass through [`Gathering`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// It serves only a message at QoS 0. Its sync may be late, too.
    Lazy,
    /// Nobody waits for it, but the client's next command must not overtake it. Only on a single node do both share a queue.
    Unawaited,
}

/// What the runtime must do with a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Send,
    /// Send it, and call [`Gathering::handle_end`] at [`Gathering::end`].
    SendAndBegin,
    /// Send it, and all that are held.
    SendAll,
    Hold,
}

/// The windows of one node.
#[derive(Debug)]
pub struct Gathering {
    /// The commands since this time.
    load: (Instant, u32),
    is_loaded: bool,
    /// The cluster has no other member.
    pub is_alone: bool,
    window: Option<Window>,
}

#[derive(Debug)]
struct Window {
    end: Instant,
    held: Pending,
}

impl Window {
    fn until(end: Instant) -> Self {
        Self {
            end,
            held: Pending::default(),
        }
    }
}

impl Gathering {
    pub fn new(now: Instant) -> Self {
        Self {
            load: (now, 0),
            is_loaded: false,
            is_alone: false,
            window: None,
        }
    }

    /// The end of the current window.
    pub fn end(&self) -> Option<Instant> {
        self.window.as_ref().map(|window| window.end)
    }

    pub fn handle_command(&mut self, patience: Patience, bytes: usize, now: Instant) -> Verdict {
        if patience == Patience::Unawaited && !self.is_alone {
            return Verdict::Send;
        }
        self.measure(now);
        self.load.1 += 1;
        let Some(window) = &mut self.window else {
            if !self.is_loaded {
                return Verdict::Send;
            }
            self.window = Some(Window::until(now + WINDOW));
            return Verdict::SendAndBegin;
        };
        window.held.commands += 1;
        window.held.bytes += bytes;
        if window.held.commands < ENOUGH.commands && window.held.bytes < ENOUGH.bytes {
            return Verdict::Hold;
        }
        window.held = Pending::default();
        Verdict::SendAll
    }

    /// Ends the window, and begins the next one if the load lasts. The caller must send all held commands.
    pub fn handle_end(&mut self, now: Instant) {
        let Some(window) = self.window.take() else {
            return;
        };
        self.measure(now);
        // The timer is always a little late. That must not make the windows longer.
        let is_on_time = now < window.end + WINDOW / 2;
        let begin = if is_on_time { window.end } else { now };
        self.window = self.is_loaded.then(|| Window::until(begin + WINDOW));
    }

    fn measure(&mut self, now: Instant) {
        let (since, commands) = self.load;
        if now >= since + PERIOD {
            self.is_loaded = now - since <= GAP_MAX * commands;
            self.load = (now, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_micros(100);
    const MS: Duration = Duration::from_millis(1);

    /// Runs a node in steps of 0.1 ms.
    struct Run {
        gathering: Gathering,
        now: Instant,
        /// When each held command came.
        held: Vec<Instant>,
        /// When each command was sent, and how long it had waited.
        sent: Vec<(Instant, Duration)>,
    }

    impl Run {
        fn new() -> Self {
            let now = Instant::now();
            Self {
                gathering: Gathering::new(now),
                now,
                held: Vec::new(),
                sent: Vec::new(),
            }
        }

        fn command(&mut self, patience: Patience, bytes: usize) -> Verdict {
            let verdict = self.gathering.handle_command(patience, bytes, self.now);
            match verdict {
                Verdict::Hold | Verdict::SendAll => self.held.push(self.now),
                _ => self.sent.push((self.now, Duration::ZERO)),
            }
            if verdict == Verdict::SendAll {
                self.send_all();
            }
            verdict
        }

        fn send_all(&mut self) {
            let now = self.now;
            let held = self.held.drain(..);
            self.sent.extend(held.map(|came| (now, now - came)));
        }

        fn pass(&mut self, time: Duration) {
            let until = self.now + time;
            while self.now < until {
                self.now += STEP;
                if self.gathering.end().is_some_and(|end| end <= self.now) {
                    self.gathering.handle_end(self.now);
                    self.send_all();
                }
            }
        }

        /// Sends 1,000 commands that wait for no answer. Returns the number of sends, and the longest wait.
        fn stream(&mut self, patience: Patience, gap: Duration) -> (usize, Duration) {
            self.sent.clear();
            for _ in 0..1_000 {
                self.command(patience, 100);
                self.pass(gap);
            }
            let mut sends: Vec<Instant> = self.sent.iter().map(|(at, _)| *at).collect();
            sends.dedup();
            let longest = self.sent.iter().map(|(_, waited)| *waited).max();
            (sends.len(), longest.unwrap_or_default())
        }
    }

    #[test]
    fn a_quiet_node_holds_nothing_and_needs_no_timer() {
        let mut run = Run::new();
        for patience in [Patience::Lazy, Patience::Unawaited] {
            assert_eq!(run.stream(patience, 3 * MS), (1_000, Duration::ZERO));
        }
        run.pass(PERIOD);
        let burst = (0..30).map(|_| run.command(Patience::Lazy, 100));
        assert_eq!(Vec::from_iter(burst), [Verdict::Send; 30]);
        assert_eq!(run.gathering.end(), None);
    }

    #[test]
    fn a_stream_goes_in_windows_until_it_ends() {
        let mut run = Run::new();
        for patience in [Patience::Lazy, Patience::Unawaited] {
            run.gathering.is_alone = patience == Patience::Unawaited;
            run.stream(patience, MS);
            run.command(patience, 100);
            let (sends, longest) = run.stream(patience, MS);
            assert_eq!(longest, WINDOW);
            let windows = 1_000 / WINDOW.as_millis() as usize;
            assert!(sends.abs_diff(windows) <= 1, "{patience:?}: {sends}");
        }
        run.pass(2 * PERIOD + 2 * WINDOW);
        assert_eq!((run.gathering.end(), run.held.len()), (None, 0));
    }

    #[test]
    fn a_cluster_holds_no_unawaited_command() {
        let mut run = Run::new();
        assert_eq!(run.stream(Patience::Unawaited, MS), (1_000, Duration::ZERO));
        assert_eq!(run.gathering.end(), None);
    }

    #[test]
    fn enough_commands_or_bytes_go_at_once() {
        let mut run = Run::new();
        run.stream(Patience::Lazy, MS);
        assert_eq!(run.command(Patience::Lazy, 32 << 10), Verdict::SendAll);
        let verdicts = Vec::from_iter((0..32).map(|_| run.command(Patience::Lazy, 1)));
        assert_eq!(verdicts[..31], [Verdict::Hold; 31]);
        assert_eq!(verdicts[31], Verdict::SendAll);
    }
}

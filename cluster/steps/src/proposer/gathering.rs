//! Decides when the commands of a node wait for each other. Pure: times are arguments.
//!
//! A command that goes alone pays for its own entry, sync, frames and wake-ups. Under load, time is therefore cut into windows,
//! and the commands of a window go together at its end, to all groups. A quiet node has no windows.

use std::time::{Duration, Instant};

use super::core::Pending;

/// The usual length of a window.
const WINDOW: Duration = Duration::from_millis(5);
/// Its length while [`Patience::Brief`] commands come.
const BRIEF_WINDOW: Duration = Duration::from_millis(3);
/// Commands that are this many, or this large, wait no longer.
const ENOUGH: Pending = Pending {
    commands: 32,
    bytes: 32 << 10,
};

/// The load is measured over this time.
const PERIOD: Duration = Duration::from_millis(40);
/// There are windows while the commands are at most this far apart on average.
const GAP_MAX: Duration = Duration::from_micros(2_500);

/// A window has wasted the time of its awaited commands if none came this near to its end. Their clients probably send nothing
/// more before they have an answer.
const LATE: Duration = Duration::from_micros(1_250);
/// When the wasted windows are this many more than the others, awaited commands go at once for a while.
const WASTED_MAX: u32 = 6;
/// The bounds of that pause. It doubles while the windows after it are wasted again.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// How long a command may wait for others. A command without any does not pass through [`Gathering`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// A client waits for the reply. The command waits for a window only while that collects more commands, and not on a single
    /// node, whose commit is much shorter than a window.
    Awaited,
    /// Subscribers wait for it, but its client does not. It waits for a brief window.
    Brief,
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
    /// Each wasted window adds one, and each other takes one away.
    wasted: u32,
    /// The end and the length of the last pause.
    pause: (Instant, Duration),
}

#[derive(Debug)]
struct Window {
    end: Instant,
    held: Pending,
    has_brief: bool,
    /// When the last awaited command came that is still held.
    awaited_at: Option<Instant>,
}

impl Window {
    fn until(end: Instant) -> Self {
        Self {
            end,
            held: Pending::default(),
            has_brief: false,
            awaited_at: None,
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
            wasted: 0,
            pause: (now, Duration::ZERO),
        }
    }

    /// The end of the current window.
    pub fn end(&self) -> Option<Instant> {
        self.window.as_ref().map(|window| window.end)
    }

    pub fn handle_command(&mut self, patience: Patience, bytes: usize, now: Instant) -> Verdict {
        if let (Patience::Awaited, true) | (Patience::Unawaited, false) = (patience, self.is_alone)
        {
            return Verdict::Send;
        }
        self.measure(now);
        self.load.1 += 1;
        let Some(window) = &mut self.window else {
            if !self.is_loaded {
                return Verdict::Send;
            }
            self.window = Some(Window::until(now + BRIEF_WINDOW));
            return Verdict::SendAndBegin;
        };
        match patience {
            Patience::Awaited if now < self.pause.0 => return Verdict::Send,
            Patience::Awaited => window.awaited_at = Some(now),
            Patience::Brief => {
                window.has_brief = true;
                if window.end > now + BRIEF_WINDOW {
                    return Verdict::Send;
                }
            }
            Patience::Unawaited => {}
        }
        window.held.commands += 1;
        window.held.bytes += bytes;
        if window.held.commands < ENOUGH.commands && window.held.bytes < ENOUGH.bytes {
            return Verdict::Hold;
        }
        (window.held, window.awaited_at) = (Pending::default(), None);
        Verdict::SendAll
    }

    /// Ends the window, and begins the next one if the load lasts. The caller must send all held commands.
    pub fn handle_end(&mut self, now: Instant) {
        let Some(window) = self.window.take() else {
            return;
        };
        if let Some(awaited_at) = window.awaited_at {
            self.judge(awaited_at + LATE < window.end, now);
        }
        self.measure(now);
        let length = match window.has_brief {
            true => BRIEF_WINDOW,
            false => WINDOW,
        };
        // The timer is always a little late. That must not make the windows longer.
        let is_on_time = now < window.end + length / 2;
        let begin = if is_on_time { window.end } else { now };
        self.window = self.is_loaded.then(|| Window::until(begin + length));
    }

    fn measure(&mut self, now: Instant) {
        let (since, commands) = self.load;
        if now >= since + PERIOD {
            self.is_loaded = now - since <= GAP_MAX * commands;
            self.load = (now, 0);
        }
    }

    fn judge(&mut self, is_wasted: bool, now: Instant) {
        self.wasted = match is_wasted {
            true => self.wasted + 1,
            false => self.wasted.saturating_sub(1),
        };
        if self.wasted == WASTED_MAX {
            let (ended, length) = self.pause;
            let length = match now < ended + PAUSE_MIN {
                true => (2 * length).clamp(PAUSE_MIN, PAUSE_MAX),
                false => PAUSE_MIN,
            };
            (self.wasted, self.pause) = (0, (now + length, length));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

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
        sent: VecDeque<(Instant, Duration)>,
    }

    impl Run {
        fn new() -> Self {
            let now = Instant::now();
            Self {
                gathering: Gathering::new(now),
                now,
                held: Vec::new(),
                sent: VecDeque::new(),
            }
        }

        fn command(&mut self, patience: Patience, bytes: usize) -> Verdict {
            let verdict = self.gathering.handle_command(patience, bytes, self.now);
            match verdict {
                Verdict::Hold | Verdict::SendAll => self.held.push(self.now),
                _ => self.sent.push_back((self.now, Duration::ZERO)),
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
        for patience in [Patience::Awaited, Patience::Brief, Patience::Unawaited] {
            assert_eq!(run.stream(patience, 3 * MS), (1_000, Duration::ZERO));
        }
        run.pass(PERIOD);
        let burst = (0..30).map(|_| run.command(Patience::Awaited, 100));
        assert_eq!(Vec::from_iter(burst), [Verdict::Send; 30]);
        assert_eq!(run.gathering.end(), None);
    }

    #[test]
    fn a_stream_goes_in_windows_until_it_ends() {
        let mut run = Run::new();
        for (patience, window) in [
            (Patience::Awaited, WINDOW),
            (Patience::Brief, BRIEF_WINDOW),
            (Patience::Unawaited, WINDOW),
        ] {
            run.gathering.is_alone = patience == Patience::Unawaited;
            run.stream(patience, MS);
            run.command(patience, 100);
            let (sends, longest) = run.stream(patience, MS);
            assert_eq!(longest, window);
            let windows = 1_000 / window.as_millis() as usize;
            assert!(sends.abs_diff(windows) <= 1, "{patience:?}: {sends}");
        }
        run.pass(2 * PERIOD + 2 * WINDOW);
        assert_eq!((run.gathering.end(), run.held.len()), (None, 0));
    }

    #[test]
    fn a_single_node_holds_no_awaited_command_and_a_cluster_no_unawaited_one() {
        for (is_alone, patience) in [(true, Patience::Awaited), (false, Patience::Unawaited)] {
            let mut run = Run::new();
            run.gathering.is_alone = is_alone;
            assert_eq!(run.stream(patience, MS), (1_000, Duration::ZERO));
            assert_eq!(run.gathering.end(), None);
        }
    }

    #[test]
    fn a_brief_command_never_waits_for_a_long_window() {
        let mut run = Run::new();
        run.stream(Patience::Awaited, MS);
        while !run.held.is_empty() {
            run.pass(STEP);
        }
        assert_eq!(run.stream(Patience::Brief, MS).1, BRIEF_WINDOW);
    }

    #[test]
    fn enough_commands_or_bytes_go_at_once() {
        let mut run = Run::new();
        run.stream(Patience::Awaited, MS);
        assert_eq!(run.command(Patience::Awaited, 32 << 10), Verdict::SendAll);
        let verdicts = Vec::from_iter((0..32).map(|_| run.command(Patience::Awaited, 1)));
        assert_eq!(verdicts[..31], [Verdict::Hold; 31]);
        assert_eq!(verdicts[31], Verdict::SendAll);
    }

    #[test]
    fn clients_that_wait_for_each_answer_lose_little_and_a_later_stream_gathers_again() {
        for (clients, commit) in [(1, MS), (8, MS), (8, 3 * MS), (50, 2 * MS)] {
            let (mut run, mut answers) = (Run::new(), 0);
            (0..clients).for_each(|_| _ = run.command(Patience::Awaited, 100));
            for _ in 0..100_000 {
                run.pass(STEP);
                let now = run.now;
                while (run.sent.pop_front_if(|(at, _)| *at + commit <= now)).is_some() {
                    answers += 1;
                    run.command(Patience::Awaited, 100);
                }
            }
            let at_once = clients * 10_000 / commit.as_millis();
            // Many clients fill the windows, and then wait for the last of the 32.
            let percent = if clients < 32 { 97 } else { 60 };
            assert!(100 * answers >= percent * at_once, "{clients}: {answers}");
            (0..5).for_each(|_| _ = run.stream(Patience::Awaited, MS));
            assert!(run.stream(Patience::Awaited, MS).0 < 210);
        }
    }
}

//! Since when a connection has been silent, without a lease, and waiting for its publishes. Pure: all times are arguments, on the
//! worker's clock.

#[derive(Debug)]
pub(super) struct Timeouts {
    /// When the last packet, or part of a large packet, arrived. Always set.
    silent: Since,
    /// Since when this node has had no lease.
    unleased: Since,
    /// When the timeout for unacknowledged publishes started. Progress restarts it.
    publishing: Since,
    /// 0 disables the keep-alive timeout.
    keep_alive_s: u16,
}

impl Timeouts {
    pub(super) fn new(keep_alive_s: u16, now_ms: u64) -> Self {
        Self {
            silent: Since::at(now_ms),
            unleased: Since::NEVER,
            publishing: Since::NEVER,
            keep_alive_s,
        }
    }

    pub(super) fn keep_alive_s(&self) -> u16 {
        self.keep_alive_s
    }

    /// The keep-alive timeout [MQTT-3.1.2-22].
    pub(super) fn silence_max_ms(&self) -> u64 {
        u64::from(self.keep_alive_s) * 1_500
    }

    pub(super) fn silent_since_ms(&self) -> u64 {
        self.silent.ms().unwrap_or(0)
    }

    pub(super) fn keep_alive_due_ms(&self) -> Option<u64> {
        (self.keep_alive_s > 0).then(|| self.silent_since_ms() + self.silence_max_ms())
    }

    pub(super) fn restart_keep_alive(&mut self, now_ms: u64) {
        self.silent = Since::at(now_ms);
    }

    pub(super) fn is_unleased(&self) -> bool {
        self.unleased.is_set()
    }

    /// Returns for how long the lease has been missing.
    pub(super) fn handle_unleased(&mut self, now_ms: u64) -> u64 {
        self.unleased.set_first(now_ms);
        now_ms - self.unleased.ms().unwrap_or(now_ms)
    }

    /// Restarts keep-alive if the lease was missing, because the node did not read then.
    pub(super) fn handle_leased(&mut self, now_ms: u64) {
        if std::mem::replace(&mut self.unleased, Since::NEVER).is_set() {
            self.restart_keep_alive(now_ms);
        }
    }

    /// Tells whether the publish timeout runs.
    pub(super) fn is_publishing(&self) -> bool {
        self.publishing.is_set()
    }

    pub(super) fn publish_due_ms(&self, timeout_ms: u32) -> Option<u64> {
        Some(self.publishing.ms()? + u64::from(timeout_ms))
    }

    pub(super) fn restart_publish(&mut self, now_ms: u64) {
        self.publishing = Since::at(now_ms);
    }

    pub(super) fn stop_publish(&mut self) {
        self.publishing = Since::NEVER;
    }
}

/// The time on the worker's clock since which a condition has been true, if it is true. It has 48 bits, to keep a connection small.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Since([u16; 3]);

impl Since {
    /// The condition is false.
    const NEVER: Since = Since([u16::MAX; 3]);

    fn at(now_ms: u64) -> Since {
        let ms = now_ms.min((1 << 48) - 2);
        Since([32, 16, 0].map(|shift| (ms >> shift) as u16))
    }

    /// Sets the time, unless it is already set.
    fn set_first(&mut self, now_ms: u64) {
        if !self.is_set() {
            *self = Since::at(now_ms);
        }
    }

    fn is_set(self) -> bool {
        self != Since::NEVER
    }

    fn ms(self) -> Option<u64> {
        let ms = self
            .0
            .iter()
            .fold(0, |ms, part| ms << 16 | u64::from(*part));
        self.is_set().then_some(ms)
    }
}

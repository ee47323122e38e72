//! A client that stays behind on its own messages never has capacity. Its jobs then take turns with those messages.

/// How long the client's own messages come first. A turn lasts as long, so a client that hangs gets none.
const TURN_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub struct Turns {
    /// Since when own messages wait, and their progress at the last look.
    behind: Option<(u64, u64)>,
    until_ms: u64,
}

impl Turns {
    /// Tells whether one job may go ahead of the client's own messages. `progress` is `None` if none of them waits, and grows as
    /// they are sent.
    pub fn poll(&mut self, progress: Option<u64>, now_ms: u64) -> bool {
        let Some(progress) = progress else {
            *self = Turns::default();
            return false;
        };
        let (since_ms, known) = self.behind.get_or_insert((now_ms, progress));
        if std::mem::replace(known, progress) != progress && now_ms >= *since_ms + TURN_MS {
            self.until_ms = now_ms + TURN_MS;
        }
        now_ms < self.until_ms
    }

    pub fn handle_take(&mut self) {
        self.until_ms = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_follows_each_own_message_of_a_client_that_stays_behind() {
        let mut turns = Turns::default();
        assert!(
            !turns.poll(Some(0), 0) && !turns.poll(Some(1), 999),
            "a burst"
        );
        assert!(turns.poll(Some(2), 1_000) && turns.poll(Some(2), 1_100));
        turns.handle_take();
        assert!(!turns.poll(Some(2), 1_100) && turns.poll(Some(3), 1_200));
        assert!(!turns.poll(Some(3), 2_200), "it hangs");
        assert!(!turns.poll(None, 2_300) && !turns.poll(Some(9), 2_400));
    }
}

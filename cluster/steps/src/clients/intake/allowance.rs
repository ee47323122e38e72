//! A client that stays behind on its own messages never has capacity. So each own message that is sent is a permit to take one job,
//! although that job must wait at the connection. These permits are the client's *allowance*, and they keep jobs from starving.

/// How long the client's own messages come first, before jobs get permits. Unused permits expire after the same time, so a client
/// that hangs has none.
const PERIOD_MS: u64 = 1_000;
const DOUBLINGS_MAX: u64 = 8;

#[derive(Debug, Default)]
pub struct Allowance {
    /// Since when the client's own messages have been waiting, and their `progress` at the last poll.
    behind: Option<(u64, u64)>,
    count: usize,
    until_ms: u64,
}

impl Allowance {
    /// Returns how many jobs may be taken now. `unsent` is the number of jobs that are taken, but not sent yet. `progress` grows
    /// as the client's own messages are sent.
    ///
    /// At first only one job may wait at the connection, because other consumers may be idle. That number doubles with each
    /// second.
    pub fn poll(&mut self, progress: u64, unsent: usize, now_ms: u64) -> usize {
        let (since_ms, known) = self.behind.get_or_insert((now_ms, progress));
        let sent = progress.saturating_sub(std::mem::replace(known, progress));
        let Some(doublings) = (now_ms.saturating_sub(*since_ms) / PERIOD_MS).checked_sub(1) else {
            return 0;
        };
        let unsent_max: usize = 1 << doublings.min(DOUBLINGS_MAX);
        if sent > 0 {
            self.count = unsent_max.min(self.count + sent as usize);
            self.until_ms = now_ms + PERIOD_MS;
        } else if now_ms >= self.until_ms {
            self.count = 0;
        }
        self.count.min(unsent_max.saturating_sub(unsent))
    }

    pub fn handle_take(&mut self) {
        self.count = self.count.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_follows_each_own_message_of_a_client_that_stays_behind() {
        let mut allowance = Allowance::default();
        assert_eq!([allowance.poll(0, 0, 0), allowance.poll(5, 0, 999)], [0, 0]);
        assert_eq!(allowance.poll(10, 0, 1_000), 1);
        allowance.handle_take();
        assert_eq!(
            [allowance.poll(10, 0, 1_100), allowance.poll(11, 1, 1_200)],
            [0, 0]
        );
        assert_eq!(allowance.poll(11, 0, 2_200), 0, "it hangs");
        assert_eq!(allowance.poll(14, 0, 4_000), 3);
        assert_eq!(
            allowance.poll(999, 6, 60_000),
            250,
            "a socket drains in bursts"
        );
    }
}

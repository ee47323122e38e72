//! Lets new consumers into a node whose disk is full, because they may empty a shared queue. A CONNECT does not show who is a consumer.
//! So a few clients get a *trial*: they must join an existing queue soon, or leave.

use std::collections::HashSet;
use std::hash::BuildHasher as _;
use std::time::{Duration, Instant};

use flotte_mqtt::ClientId;

/// The time in which a client must join.
pub const TRIAL_MS: u64 = 5_000;
/// Each trial writes a little to the disk.
const TRIALS_PER_S: u32 = 20;
/// Clients that did not join get no new trial for up to this long, or a fleet that keeps retrying would take all trials.
const REMEMBERED: Duration = Duration::from_secs(1_800);

#[derive(Debug, Default)]
pub struct ConsumerTrials {
    /// The start of the current second, and its trials.
    second: Option<(Instant, u32)>,
    /// Hashes of the client ids that have failed since `failing_since`. The rate bounds their number.
    failed: HashSet<u64>,
    failing_since: Option<Instant>,
}

impl ConsumerTrials {
    /// Tells whether the client gets a trial now.
    pub fn handle_connect(&mut self, client: &ClientId, now: Instant) -> bool {
        if self
            .failing_since
            .take_if(|since| now > *since + REMEMBERED)
            .is_some()
        {
            self.failed = HashSet::new();
        }
        if self.failed.contains(&self.hash(client)) {
            return false;
        }
        self.second
            .take_if(|(start, _)| now >= *start + Duration::from_secs(1));
        let (_, count) = self.second.get_or_insert((now, 0));
        *count += 1;
        *count <= TRIALS_PER_S
    }

    pub fn handle_failure(&mut self, client: &ClientId, now: Instant) {
        self.failing_since.get_or_insert(now);
        self.failed.insert(self.hash(client));
    }

    fn hash(&self, client: &ClientId) -> u64 {
        self.failed.hasher().hash_one(client.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_keeps_retrying_takes_no_trial_from_consumers() {
        let [device, consumer] =
            ["device", "consumer"].map(|id| ClientId::try_from(id).expect("a valid id"));
        let (mut trials, now) = (ConsumerTrials::default(), Instant::now());
        trials.handle_failure(&device, now);
        let mut admitted = |client, at| {
            (0..100)
                .filter(|_| trials.handle_connect(client, at))
                .count()
        };
        assert_eq!(
            [
                admitted(&device, now),
                admitted(&consumer, now),
                admitted(&device, now + 2 * REMEMBERED)
            ],
            [0, 20, 20]
        );
    }
}

//! The serve lease as the workers see it: one atomic deadline on a clock that keeps running while the machine is suspended.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flotte_cluster_process::clock::boot_ns;

/// Converts the remaining lifetime of a message to its end, in ms of [`boot_ns`]. An expired message gets 0, because the time that
/// the caller compares it with may be from just before this call. Other nodes send 1 for an expired message.
pub fn expires_at_ms(left_ms: u64) -> u64 {
    match left_ms {
        0 | 1 => 0,
        _ => (boot_ns() / 1_000_000).saturating_add(left_ms),
    }
}

/// The deadline until which this node may serve. A flag would be unsafe, because the process may pause between any two checks.
#[derive(Debug, Default)]
pub struct Lease {
    /// The end of the lease in [`boot_ns`] time, or 0 if it was never held or was given up. Set by the renewer, read by all.
    deadline_ns: AtomicU64,
    /// The process is stopping, so late renewal answers have no effect.
    retired: AtomicBool,
}

impl Lease {
    /// Tells whether the lease is held right now.
    pub fn held(&self) -> bool {
        self.left_ns() > 0
    }

    /// The remaining time of the lease in ns, or 0 if it is not held.
    pub fn left_ns(&self) -> u64 {
        if self.retired.load(Ordering::Acquire) {
            return 0;
        }
        self.deadline_ns
            .load(Ordering::Acquire)
            .saturating_sub(boot_ns())
    }

    /// The time since the lease expired, in ns. Returns `None` if the lease is held, was given up, or was never held.
    pub fn lost_for_ns(&self) -> Option<u64> {
        let deadline = self.deadline_ns.load(Ordering::Acquire);
        let lost = boot_ns().checked_sub(deadline)?;
        (deadline > 0).then_some(lost)
    }

    /// Extends the lease. The deadline never moves back unless the lease is given up.
    pub fn extend(&self, deadline_ns: u64) {
        self.deadline_ns.fetch_max(deadline_ns, Ordering::AcqRel);
    }

    /// Ends the lease now, so the node stops serving.
    pub fn give_up(&self) {
        self.deadline_ns.store(0, Ordering::Release);
    }

    /// Ends the lease permanently. Called before a node declares itself Down, and after a storage failure.
    pub fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_message_has_also_expired_at_an_earlier_time() {
        let before_ms = boot_ns() / 1_000_000 - 1;
        assert!(expires_at_ms(0) <= before_ms && expires_at_ms(1) <= before_ms);
        assert!(expires_at_ms(500) > before_ms + 500);
    }

    #[test]
    fn a_lease_is_held_until_its_deadline() {
        let lease = Lease::default();
        assert!(!lease.held() && lease.lost_for_ns().is_none());
        lease.extend(boot_ns() - 5_000_000);
        assert!(lease.lost_for_ns().is_some_and(|lost| lost >= 5_000_000));
        lease.extend(boot_ns() + 60_000_000_000);
        assert!(lease.held() && lease.left_ns() > 0 && lease.lost_for_ns().is_none());
        lease.extend(1);
        assert!(lease.held(), "an older answer does not shorten it");
        lease.give_up();
        assert!(!lease.held());
    }

    #[test]
    fn a_retired_lease_ignores_late_answers() {
        let lease = Lease::default();
        lease.retire();
        lease.extend(boot_ns() + 60_000_000_000);
        assert!(!lease.held() && lease.left_ns() == 0);
    }
}

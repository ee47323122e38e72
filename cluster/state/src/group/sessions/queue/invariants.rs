//! The invariants of a queue, for tests.

use super::{Queue, Stage, bytes_of};

impl Queue {
    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        let undone = self.copies.iter().filter(|copy| copy.stage != Stage::Done);
        self.check_cold();
        self.check_parked();
        let cold = self.cold_size();
        assert_eq!(undone.count() as u64 + cold.copies, u64::from(self.undone));
        let unreceived = self.resident().filter(|copy| copy.is_unreceived());
        assert_eq!(unreceived.count(), self.unreceived as usize);
        assert_eq!(
            self.copies.iter().map(bytes_of).sum::<u64>() + cold.bytes,
            self.bytes
        );
        assert!(
            self.copies
                .front()
                .is_none_or(|copy| copy.stage != Stage::Done)
        );
        for copy in self.copies.iter() {
            assert_eq!(copy.message.is_some(), copy.stage == Stage::Waiting);
        }
    }
}

//! The invariants of a queue, for tests.

use super::{Queue, Stage, bytes_of};

impl Queue {
    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        let undone = self.resident().filter(|copy| copy.stage != Stage::Done);
        self.check_cold();
        self.check_parked();
        let (cold, in_chunks) = (
            self.cold_size(),
            self.cold.as_ref().map(|one| one.in_chunks),
        );
        let in_chunks = in_chunks.unwrap_or_default().copies;
        assert_eq!(undone.count() as u64 + in_chunks, u64::from(self.undone));
        assert!(self.fixed_end() <= self.end());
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

//! Checks the invariants of a shared subscription. For tests.

use flotte_proto::SpillRule;

use super::super::queue::Stage;
use super::affinity::PASSES_MAX;
use super::member::Given;
use super::moves::Moves;
use super::share::Share;

impl Share {
    /// Panics if an invariant is broken.
    pub fn check_invariants(&self, moves: &Moves) {
        self.queue.check_invariants();
        let mut known = self.returned.waiting().clone();
        let mut add = |sequence| assert!(known.insert(sequence), "duplicate {sequence}");
        for (at, member) in self.members.iter().enumerate() {
            let passed = self
                .queue
                .parked()
                .iter()
                .take_while(|one| self.passes(one)(&at));
            assert_eq!(member.passed_chunks, passed.count());
            assert!(member.node.is_some() || member.terms.is_durable && member.load() == 0);
            for (_, given, _) in member.given(0) {
                match given {
                    Given::Here(sequence, _) | Given::Offered(sequence) => add(sequence),
                    Given::Moving(key) => assert!(moves.get(key).is_some()),
                    Given::Moved => {}
                }
            }
        }
        for former in self.former.values() {
            assert!(!former.open.is_empty());
            former.open.values().for_each(|sequence| add(*sequence));
        }
        let moving = moves.iter().filter(|(_, one)| one.share == self.text);
        moving.for_each(|(_, one)| add(one.sequence));
        let first = self.queue.first();
        let sent = (first..self.queue.sent_end()).filter(|sequence| {
            let copy = self.queue.copy(*sequence);
            copy.is_some_and(|copy| copy.stage != Stage::Done)
        });
        assert!(sent.eq(known), "every assigned message has a holder");
        let is_held_up = self.is_due(SpillRule::default(), 0)
            && (self.returned.waiting().len() >= PASSES_MAX || self.may_have_paused)
            || self.waits_for_parking()
            || self.is_held_by_switch();
        let unsent = (self.queue.sent_end()..self.queue.head_end()).filter(|_| !is_held_up);
        let mut waiting = self.returned.waiting().iter().copied().chain(unsent);
        let is_idle = waiting.all(|sequence| self.chosen(sequence).is_none());
        assert!(is_idle, "nothing waits while a member can take it");
        assert!(
            !self.may_drop_refused() || self.returned.refused_by_all(self.members.len()).is_empty()
        );
    }
}

//! What a lane knows about the jobs that a member's node has *taken*. A job that is assigned but not taken goes back to the lane
//! without a trace, also at QoS 2. The member's *credit* limits those jobs.

use std::sync::Arc;

use flotte_proto::{IntakeReport, JoinShare};

use super::share::{Share, ShareContext};

#[derive(Debug, Clone, Copy)]
pub(super) struct Credit {
    /// The jobs from this number on are not known to be taken. At QoS 1, they may have been sent.
    pub taken_end: u64,
    /// How many more jobs the lane may assign.
    pub left: u32,
}

impl Share {
    /// Applies the report of a connected member.
    pub fn handle_intake(
        &mut self,
        at: usize,
        report: IntakeReport,
        context: &mut ShareContext<'_>,
    ) {
        let IntakeReport {
            taken_end,
            credit,
            gives_back,
        } = report;
        // The repeats of a previous connection stay, and use no credit.
        let untaken = taken_end.max(self.members[at].repeated_end);
        if let Some(random) = gives_back {
            for (number, sequence) in Vec::from_iter(self.members[at].unmoved(untaken)) {
                self.members[at].remove(number);
                self.returned.insert(sequence);
            }
            // The member's node has ignored all updates since it proposed this.
            context
                .updates
                .push(Arc::clone(&self.members[at].watcher_key));
            // Otherwise all lanes would try the same member next.
            self.turn = random as usize % self.members.len();
        }
        let member = &mut self.members[at];
        let used = member.unmoved(untaken).count();
        member.credit = Some(Credit {
            taken_end,
            left: credit.saturating_sub(used as u32),
        });
    }

    /// Begins the turn of each lane at another member. The lanes may have got the joins in different orders.
    pub fn spread_turns(&mut self, join: &JoinShare) {
        if self.lane.is_none() || join.credit.is_none() || self.has_affinity() {
            return;
        }
        self.members.sort_by(|a, b| a.client.cmp(&b.client));
        self.handle_members_changed();
        let places = 0..self.members.len();
        let connected = places.filter(|at| self.members[*at].node.is_some());
        let skipped = join.turn as usize % connected.clone().count().max(1);
        self.turn = connected.clone().nth(skipped).unwrap_or(0);
    }
}

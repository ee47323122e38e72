//! What this node has lately added to the stored state of one group. A report of the group's usage takes time to arrive, and
//! lacks what was committed meanwhile. Pure.

use std::collections::VecDeque;

use flotte_cluster_state::group::Usage;
use flotte_proto::UsageAnswer;

/// Far more than a node commits in one group while a report is on its way.
const KEPT_MAX: usize = 1_024;

/// The latest Opens and changes of wills, by log index.
#[derive(Debug, Default)]
pub struct Additions(VecDeque<Addition>);

#[derive(Debug)]
struct Addition {
    index: u64,
    user: Option<Box<str>>,
    usage: Usage,
}

impl Additions {
    /// Records a committed command. Threads may report their commands in another order than the log has.
    pub fn handle_committed(&mut self, index: u64, user: Option<&str>, usage: Usage) {
        let (at, user) = (self.after(index), user.map(Into::into));
        self.0.insert(at, Addition { index, user, usage });
        if self.0.len() > KEPT_MAX {
            self.0.pop_front();
        }
    }

    /// What all clients and the user store: the figures of a report, and this node's later additions.
    pub fn on_top_of(&self, report: &UsageAnswer, user: Option<&str>) -> (Usage, Usage) {
        let mut all = Usage::from(report.all.unwrap_or_default());
        let mut of_user = Usage::from(report.user.unwrap_or_default());
        for later in self.0.range(self.after(report.index)..) {
            all += later.usage;
            if later.user.as_deref() == user {
                of_user += later.usage;
            }
        }
        (all, of_user)
    }

    fn after(&self, index: u64) -> usize {
        self.0.partition_point(|one| one.index <= index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_completed_by_what_was_committed_after_it() {
        let sessions = |sessions| Usage { sessions, bytes: 0 };
        let mut additions = Additions::default();
        for (index, user) in [(9, "a"), (7, "a"), (8, "b"), (6, "a")] {
            additions.handle_committed(index, Some(user), sessions(1));
        }
        let report = UsageAnswer {
            index: 7,
            all: Some(sessions(20).into()),
            user: Some(sessions(10).into()),
        };
        assert_eq!(
            additions.on_top_of(&report, Some("a")),
            (sessions(22), sessions(11))
        );
    }
}

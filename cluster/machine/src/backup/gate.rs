//! How far a restore is in one group. This is replicated state, the same in the meta group and in session groups.
//!
//! ```text
//!            BEGIN, if empty            SEAL             FINISH
//!   idle -------------------> loading --------> sealed ----------> idle
//!     ^                        | ^  |
//!     +--- FINISH: undone -----+ +--+ BEGIN of a later attempt; CLEAR; records
//! ```

use flotte_proto::restore::Command;
use flotte_proto::restore_state::Stage;
use flotte_proto::{Restore, RestoreReply, RestoreState, RestoreStep};

/// The meta index given to restored retained messages. No client can retain a message this early in a log. So the index marks
/// what CLEAR removes, and every message that is retained later counts as newer.
pub const RETAINED_INDEX: u64 = 2;
/// The meta index given to restored queued messages that were retained. They count as older than the retained messages.
pub const QUEUED_INDEX: u64 = 1;

/// Decides which commands of a restore a group accepts.
#[derive(Debug, Default)]
pub struct Gate(RestoreState);

impl Gate {
    /// Changes the stage if the command says so. Returns `false` if the group must ignore the command.
    pub fn admit(&mut self, restore: &Restore, is_empty: bool) -> bool {
        let (state, stage) = (self.0, self.0.stage());
        let is_current = restore.attempt == state.attempt;
        let next = match step_of(restore) {
            Some(RestoreStep::Look) => return true,
            Some(RestoreStep::Begin) => {
                if restore.attempt <= state.attempt || stage == Stage::Sealed {
                    return false;
                }
                // Even a refused attempt fences the earlier attempts.
                self.0.attempt = restore.attempt;
                if stage == Stage::Idle && !is_empty {
                    return false;
                }
                self.0.backup = 0;
                Stage::Loading
            }
            Some(RestoreStep::Clear) | None => return is_current && stage == Stage::Loading,
            Some(RestoreStep::Seal | RestoreStep::Finish) if stage == Stage::Idle => {
                return is_current;
            }
            Some(_) if !is_current => return false,
            Some(RestoreStep::Seal) => {
                self.0.backup = restore.backup;
                Stage::Sealed
            }
            Some(RestoreStep::Finish) => Stage::Idle,
        };
        self.0.set_stage(next);
        true
    }

    pub fn reply(&self, held: usize) -> RestoreReply {
        RestoreReply {
            state: Some(self.0),
            held: held as u64,
            ..RestoreReply::default()
        }
    }

    /// Notes the epoch that the sessions of this attempt get.
    pub fn set_epoch(&mut self, epoch: u64) {
        self.0.epoch = epoch;
    }

    /// Tells whether a session that began at this epoch comes from a backup.
    pub fn has_loaded(&self, epoch: u64) -> bool {
        self.0.attempt > 0 && self.0.epoch == epoch
    }

    pub fn is_idle(&self) -> bool {
        self.0.stage() == Stage::Idle
    }

    pub fn is_loading(&self) -> bool {
        self.0.stage() == Stage::Loading
    }

    /// The state for a snapshot. Returns `None` if there has never been a restore.
    pub fn record(&self) -> Option<RestoreState> {
        (self.0.attempt > 0).then_some(self.0)
    }
}

impl From<Option<RestoreState>> for Gate {
    fn from(record: Option<RestoreState>) -> Self {
        Self(record.unwrap_or_default())
    }
}

/// Returns `None` for a command that carries a record. An unknown step only looks.
pub fn step_of(restore: &Restore) -> Option<RestoreStep> {
    match restore.command {
        Some(Command::Step(step)) => Some(step.try_into().unwrap_or_default()),
        _ => None,
    }
}

/// The reply to a command that changed nothing.
pub fn refused() -> RestoreReply {
    RestoreReply {
        refused: true,
        ..RestoreReply::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admits(gate: &mut Gate, attempt: u64, step: RestoreStep, is_empty: bool) -> bool {
        let restore = Restore {
            attempt,
            command: Some(Command::Step(step.into())),
            ..Restore::default()
        };
        gate.admit(&restore, is_empty)
    }

    #[test]
    fn a_group_with_data_of_its_own_is_never_cleared() {
        let gate = &mut Gate::default();
        assert!(!admits(gate, 2, RestoreStep::Begin, false));
        assert!(!admits(gate, 2, RestoreStep::Clear, false));
        assert!(!admits(gate, 1, RestoreStep::Begin, true), "a late attempt");
        assert!(gate.is_idle());
    }

    #[test]
    fn a_later_attempt_takes_over_until_the_group_is_sealed() {
        let gate = &mut Gate::default();
        assert!(admits(gate, 1, RestoreStep::Begin, true));
        assert!(admits(gate, 2, RestoreStep::Begin, false));
        for step in [RestoreStep::Clear, RestoreStep::Seal, RestoreStep::Finish] {
            assert!(!admits(gate, 1, step, false) && gate.is_loading());
        }
        assert!(admits(gate, 2, RestoreStep::Seal, false));
        assert!(!admits(gate, 3, RestoreStep::Begin, false));
        assert!(!admits(gate, 2, RestoreStep::Clear, false));
        for step in [RestoreStep::Finish, RestoreStep::Seal, RestoreStep::Finish] {
            assert!(admits(gate, 2, step, false) && gate.is_idle());
        }
    }
}

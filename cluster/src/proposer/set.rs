//! All proposers of one incarnation: one for the meta group, and one for each stream of each session group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_steps::proposer::{Patience, Pending, Reply};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_proto::meta_command;
use flotte_proto::session_command::Command;
use tracing::error;

use super::service::{Proposed, Proposer};

/// Proposals for groups that do not exist are refused.
#[derive(Default)]
pub struct Proposers(BTreeMap<(GroupId, BatchStream), Proposer>);

impl Proposers {
    pub fn insert(&mut self, group: GroupId, stream: BatchStream, proposer: Proposer) {
        self.0.insert((group, stream), proposer);
    }

    /// Proposes to the meta group, like [`Proposer::propose`].
    pub fn meta(&self, command: meta_command::Command) -> Proposed {
        self.meta_with(command, None)
    }

    /// Proposes to the meta group, without telling a client that the command is stored. Its sync may be late.
    pub fn meta_lazily(&self, command: meta_command::Command) -> Proposed {
        self.meta_with(command, Some(Patience::Lazy))
    }

    /// See [`Proposer::hurry`].
    pub fn hurry_meta(&self) {
        if let Some(proposer) = self.0.get(&(GroupId::META, BatchStream::Usual)) {
            proposer.hurry();
        }
    }

    fn meta_with(&self, command: meta_command::Command, patience: Option<Patience>) -> Proposed {
        let checked = flotte_cluster_state::meta::check(&command);
        let checked = checked.inspect_err(|why| error!(why, "an invalid command was not proposed"));
        match (checked, self.0.get(&(GroupId::META, BatchStream::Usual))) {
            (Ok(()), Some(proposer)) => proposer.propose(command.into_bytes(), patience),
            _ => Box::pin(async { Err(Refused::NotServing) }),
        }
    }

    /// Proposes to a session group, like [`Proposer::propose`].
    pub fn session(&self, group: GroupId, command: Command) -> Proposed {
        self.session_with(group, command, None)
    }

    /// Like [`Proposers::session`], for a command that may wait for others.
    pub fn session_with(
        &self,
        group: GroupId,
        command: Command,
        patience: Option<Patience>,
    ) -> Proposed {
        self.propose(group, BatchStream::of_command(&command), command, patience)
    }

    /// Proposes to a session group on the stream of its messages, so that no later message overtakes the command.
    pub fn session_among_messages(&self, group: GroupId, command: Command) -> Proposed {
        self.propose(group, BatchStream::Messages, command, None)
    }

    /// Proposes to a session group, like [`Proposer::propose_then`].
    pub fn session_then(
        &self,
        group: GroupId,
        command: Command,
        done: impl FnOnce(Reply) + Send + 'static,
    ) -> bool {
        let proposer = self.0.get(&(group, BatchStream::of_command(&command)));
        proposer.is_some_and(|proposer| proposer.propose_then(command.into_bytes(), done))
    }

    fn propose(
        &self,
        group: GroupId,
        stream: BatchStream,
        command: Command,
        patience: Option<Patience>,
    ) -> Proposed {
        match self.0.get(&(group, stream)) {
            Some(proposer) => proposer.propose(command.into_bytes(), patience),
            None => Box::pin(async { Err(Refused::NotServing) }),
        }
    }

    /// The proposer of the messages for a session group.
    pub fn messages(&self, group: GroupId) -> Option<&Proposer> {
        self.0.get(&(group, BatchStream::Messages))
    }

    /// Tells whether there is a message backlog for a session group that is still making progress.
    pub fn has_moving_backlog(&self) -> bool {
        let mut all = self.0.iter();
        all.any(|((_, stream), one)| *stream == BatchStream::Messages && one.has_moving_backlog())
    }

    /// Tells whether one of the chosen session groups leaves messages unanswered.
    pub fn has_stalled_group(&self, is_chosen: impl Fn(GroupId) -> bool) -> bool {
        self.0.iter().any(|((group, stream), one)| {
            *stream == BatchStream::Messages && is_chosen(*group) && one.is_stalled()
        })
    }

    /// Tells whether a group leaves the commands of one stream unanswered.
    pub fn is_stalled(&self, group: GroupId, stream: BatchStream) -> bool {
        self.0
            .get(&(group, stream))
            .is_none_or(Proposer::is_stalled)
    }

    /// See [`Proposer::is_silent`].
    pub fn is_silent(&self, group: GroupId, stream: BatchStream) -> bool {
        let proposer = self.0.get(&(group, stream));
        proposer.is_some_and(Proposer::is_silent)
    }

    /// The groups that have left commands without any answer for at least this time, in their order.
    pub fn silent_for(&self, time: Duration) -> Vec<GroupId> {
        let silent = self.0.iter().filter(|(_, one)| one.silence() >= time);
        Vec::from_iter(BTreeSet::from_iter(silent.map(|((group, _), _)| *group)))
    }

    /// The unanswered proposals of each group, for metrics.
    pub fn pending(&self) -> Vec<(GroupId, Pending)> {
        let mut sums = BTreeMap::<GroupId, Pending>::new();
        for ((group, _), proposer) in &self.0 {
            let (sum, pending) = (sums.entry(*group).or_default(), proposer.pending());
            sum.commands += pending.commands;
            sum.bytes += pending.bytes;
        }
        sums.into_iter().collect()
    }
}

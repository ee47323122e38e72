//! Proposes the commands of one attempt of a restore, to the meta group or to session groups.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_backup::Error;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_proto::restore::Command;
use flotte_proto::restore_state::Stage;
use flotte_proto::{
    Restore, RestoreReply, RestoreState, RestoreStep, meta_command, session_command,
};
use futures::future::{BoxFuture, join_all, try_join_all};
use prost::Message;

use crate::runtime::incarnation::Incarnation;

/// How long a group may take to commit a command. It is far more than an election.
const COMMITTED_WITHIN: Duration = Duration::from_secs(60);

/// One attempt of a restore.
#[derive(Clone)]
pub struct Attempt {
    pub incarnation: Arc<Incarnation>,
    pub number: u64,
    /// The id of the backup, or 0 if the attempt undoes a restore.
    pub backup: u64,
}

/// A group's reply, and the log index of the command.
pub type Reply = (u64, RestoreReply);

/// The state of the restore in all groups.
pub struct Survey {
    pub meta: RestoreState,
    /// The highest attempt that any group knows.
    pub last_attempt: u64,
    pub is_unfinished: bool,
    pub retained: u64,
    /// Sessions and queues of shared subscriptions.
    pub sessions: u64,
}

impl Attempt {
    /// Looks at all groups. Changes nothing.
    pub async fn survey(&self) -> Result<Survey, Error> {
        // The meta group comes last: if it is idle, so is every attempt that the session groups have shown.
        let groups = self.step_all(RestoreStep::Look).await?;
        let meta = self.step(GroupId::META, RestoreStep::Look).await?.1;
        let groups = || groups.iter().map(|(_, reply)| reply);
        let states = || groups().chain([&meta]).flat_map(|reply| reply.state);
        Ok(Survey {
            meta: meta.state.unwrap_or_default(),
            last_attempt: states().map(|state| state.attempt).max().unwrap_or(0),
            is_unfinished: states().any(|state| state.stage() != Stage::Idle),
            retained: meta.held + groups().map(|reply| reply.retained).sum::<u64>(),
            sessions: groups().map(|reply| reply.held).sum(),
        })
    }

    /// Starts the attempt in each group that accepts it, and removes what earlier attempts have loaded there. Returns the last
    /// epoch of each session group, or `None` if one of them has refused.
    pub async fn begin(&self) -> Result<Option<Vec<u64>>, Error> {
        let begin = async |group| match self.step(group, RestoreStep::Begin).await {
            Ok((_, begun)) => {
                while self.step(group, RestoreStep::Clear).await?.1.held > 0 {}
                Ok(Some(begun.epoch))
            }
            Err(Error::Superseded) => Ok(None),
            Err(error) => Err(error),
        };
        // The meta group decides between attempts, so it is asked first.
        begin(GroupId::META).await?.ok_or(Error::Superseded)?;
        let epochs = try_join_all(self.incarnation.groups().map(begin)).await?;
        Ok(epochs.into_iter().collect())
    }

    /// Lets clients in again. The meta group comes last, so it shows the restore as unfinished while any group does.
    pub async fn finish(&self) -> Result<(), Error> {
        self.step_all(RestoreStep::Finish).await?;
        self.step(GroupId::META, RestoreStep::Finish).await?;
        Ok(())
    }

    /// Proposes a step to all session groups. Returns the replies in the order of the groups.
    pub async fn step_all(&self, step: RestoreStep) -> Result<Vec<Reply>, Error> {
        let replies = join_all(
            self.incarnation
                .groups()
                .map(|group| self.step(group, step)),
        );
        replies.await.into_iter().collect()
    }

    pub fn step(&self, group: GroupId, step: RestoreStep) -> Proposed {
        let restore = Restore {
            backup: self.backup,
            command: Some(Command::Step(step.into())),
            ..Restore::default()
        };
        self.propose(group, restore)
    }

    /// Proposes a command of this attempt, in call order.
    pub fn propose(&self, group: GroupId, mut restore: Restore) -> Proposed {
        restore.attempt = self.number;
        let proposers = &self.incarnation.proposers;
        let reply = match group {
            GroupId::META => proposers.meta(meta_command::Command::Restore(restore)),
            _ => proposers.session(group, session_command::Command::Restore(restore)),
        };
        Box::pin(async move {
            match committed::<RestoreReply>(group, reply).await? {
                (_, reply) if reply.refused => Err(Error::Superseded),
                reply => Ok(reply),
            }
        })
    }
}

pub type Proposed = BoxFuture<'static, Result<Reply, Error>>;

/// Waits for the reply to a proposal and decodes it.
pub async fn committed<R: Message + Default>(
    group: GroupId,
    reply: BoxFuture<'static, Result<(u64, Bytes), Refused>>,
) -> Result<(u64, R), Error> {
    let Ok(reply) = tokio::time::timeout(COMMITTED_WITHIN, reply).await else {
        let why = format!("nothing was committed for {COMMITTED_WITHIN:?}");
        return Err(Error::Group { group, why });
    };
    let (index, reply) = reply.map_err(|_| Error::NotServing)?;
    Ok((index, R::decode(reply).map_err(|_| Error::NotServing)?))
}

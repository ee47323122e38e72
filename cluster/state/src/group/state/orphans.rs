//! Clients whose node is gone.

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_proto::session_command::Command;

use super::GroupState;

/// One step of a search looks at this many clients at most, because nothing is applied meanwhile.
const STEP: usize = if cfg!(test) { 50 } else { 50_000 };

/// The position of a search for orphans. The group counts its clients for each home, so a search goes round until it has found
/// them all, also if another node goes Down behind its position.
#[derive(Debug, Default)]
pub struct OrphanSearch {
    /// The next step begins at this client id.
    from: Vec<u8>,
    has_more: bool,
}

impl OrphanSearch {
    /// Tells whether the last step has left orphans for another step.
    pub fn has_more(&self) -> bool {
        self.has_more
    }
}

impl GroupState {
    /// Runs one step of a search. Returns at most `limit` commands to commit for clients and share members whose node is not Up.
    pub fn orphans(
        &self,
        is_up: impl Fn(NodeRef) -> bool,
        limit: usize,
        search: &mut OrphanSearch,
    ) -> Vec<Command> {
        let gone: Vec<_> = self
            .clients
            .homes()
            .filter(|(home, _)| !is_up(*home))
            .collect();
        let all: usize = gone.iter().map(|(_, clients)| clients).sum();
        let (mut commands, from) = (Vec::new(), std::mem::take(&mut search.from));
        for (seen, (id, client)) in self.clients.starting_at(&from).enumerate() {
            if commands.len() == all {
                break;
            }
            if commands.len() == limit || seen == STEP {
                search.from = id.to_vec();
                break;
            }
            if gone.iter().any(|(home, _)| client.home == Some(*home)) {
                commands.push(Command::Offline(flotte_proto::Offline {
                    client: Bytes::copy_from_slice(id),
                    epoch: client.epoch,
                    ..Default::default()
                }));
            }
        }
        let has_missed = commands.len() < all;
        let members = self.sessions.shares().orphans(|node| !is_up(node));
        let ceiling = limit - commands.len();
        commands.extend(members.map(Command::LeaveShare).take(ceiling));
        search.has_more = has_missed || commands.len() == limit;
        commands
    }
}

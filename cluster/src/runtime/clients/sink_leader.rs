//! The leader of a session group ends the lanes of removed sinks. A late message may create such a lane again.

use flotte_proto::Purge;
use flotte_proto::session_command::Command;
use futures::future::join_all;

use super::session_leader::GroupLeader;

impl GroupLeader {
    pub(super) async fn end_orphaned_lanes(&self) -> Option<()> {
        let mut ends = self.replica.machine.read().sink_lane_ends();
        let is_orphaned = |end: &Purge| {
            let meta = self.node.meta.read();
            !meta.is_restoring() && !meta.sinks().own(&end.client)
        };
        ends.iter().any(is_orphaned).then_some(())?;
        // This replica of the meta group may not know a new sink yet.
        self.node
            .meta_applied(self.incarnation.reads.read_index().await.ok()?)
            .await;
        ends.retain(is_orphaned);
        join_all(ends.into_iter().map(|end| {
            self.incarnation
                .proposers
                .session(self.group, Command::Purge(end))
        }))
        .await;
        Some(())
    }
}

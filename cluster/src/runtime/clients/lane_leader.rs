//! Runs the decisions of a session group's leader about lanes. It brings the group's own lanes in line with their home groups, and
//! creates the lanes of the group's shares before it sets a missing route.

use bytes::Bytes;
use flotte_cluster_base::id::GroupId;
use flotte_cluster_base::lanes::Lanes;
use flotte_cluster_steps::duties::lanes::{doubtful, stale_routes};
use flotte_proto::session_command::Command;
use flotte_proto::{AskLane, SetLane, SetLaneReply, meta_command};
use futures::future::{BoxFuture, join_all};
use prost::Message;

use super::session_leader::GroupLeader;

impl GroupLeader {
    /// Withdraws stale routes to lanes. Returns the shares that need [`GroupLeader::follow_home`].
    pub(super) fn check_lanes(&self) -> Vec<Bytes> {
        let (doubtful, stale) = {
            let state = self.replica.machine.read();
            let meta = self.node.meta.read();
            let (group, routes) = (self.group, meta.routes());
            (
                doubtful(group, &state, routes),
                stale_routes(group, &state, routes),
            )
        };
        for withdrawal in stale {
            drop(self.incarnation.proposers.meta(withdrawal));
        }
        doubtful
    }

    /// Asks the home group of a share, and commits its answer in this group. Resolves to the share's name.
    pub(super) fn follow_home(&self, share: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            let (home, ask) = (
                self.incarnation.group_of(&share),
                AskLane {
                    share: share.clone(),
                },
            );
            if let Some(order) = self.commit::<SetLane>(home, Command::AskLane(ask)).await {
                self.commit::<SetLaneReply>(self.group, Command::SetLane(order))
                    .await;
            }
            share
        })
    }

    /// Creates the other lanes of one of this group's shares, and then proposes its route. Resolves to the share's name.
    pub(super) fn route_lanes(
        &self,
        share: Bytes,
        route: meta_command::Command,
    ) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            let order = self.replica.machine.read().lane_order(&share);
            let Some(lane) = order.share.as_ref().and_then(|head| head.lane) else {
                return share;
            };
            let lanes = Lanes {
                home: self.group,
                count: lane.count,
            };
            let set = |group| self.commit::<SetLaneReply>(group, Command::SetLane(order.clone()));
            let replies = join_all(lanes.others().map(set)).await;
            if replies
                .iter()
                .all(|reply| reply.is_some_and(|reply| reply.exists))
            {
                let _ = self.incarnation.proposers.meta(route).await;
            }
            share
        })
    }

    /// Returns `None` if this incarnation has ended.
    async fn commit<R: Message + Default>(&self, group: GroupId, command: Command) -> Option<R> {
        let (_, reply) = self
            .incarnation
            .proposers
            .session(group, command)
            .await
            .ok()?;
        R::decode(reply).ok()
    }
}

//! Runs the decisions of a session group's leader about lanes. It brings the group's own lanes in line with their home groups, and
//! creates the lanes of the group's shares before their cut, or before it sets a missing route.

use bytes::Bytes;
use flotte_cluster_steps::duties::lanes::{doubtful, due_lanes, lane_command, stale_routes};
use flotte_cluster_steps::duties::shares::missing_route;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::lanes::Lanes;
use flotte_proto::session_command::Command;
use flotte_proto::{AddLanes, AddLanesReply, AskLane, SetLane, SetLaneReply, meta_command};
use futures::future::{BoxFuture, join_all};
use prost::Message;
use tracing::info;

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
                let command = lane_command(order, self.node.meta.read().routes());
                self.commit::<SetLaneReply>(self.group, command).await;
            }
            share
        })
    }

    /// The shut lanes that a member waits for. They need [`GroupLeader::follow_home`]. `None` if no lane is shut.
    pub(super) fn awaited_lanes(&self) -> Option<Vec<Bytes>> {
        let state = self.replica.machine.read();
        let mut shut = state.sessions().shares().shut_lanes().peekable();
        shut.peek()?;
        let awaited = shut.filter(|(_, is_awaited)| *is_awaited);
        Some(awaited.map(|(text, _)| text.to_owned().into()).collect())
    }

    /// Lets the queues begin whose lanes are due. Returns the shares that need [`GroupLeader::cut`].
    pub(super) fn check_growth(&self) -> Vec<Bytes> {
        let (due, begun) = {
            let (state, meta) = (self.replica.machine.read(), self.node.meta.read());
            let now_ms = self.node.meta.time().now_ms();
            let after = self.node.config.lanes_after;
            let due = after.map(|after| due_lanes(&state, &meta, now_ms, after.as_millis() as u64));
            let begun = state.sessions().shares().awaiting_cut();
            (due, begun.map(|text| text.to_owned().into()).collect())
        };
        for add in due.into_iter().flatten() {
            let proposers = &self.incarnation.proposers;
            drop(proposers.session(self.group, Command::AddLanes(add)));
        }
        begun
    }

    /// Creates the added lanes of one of this group's shares, commits the cut, and proposes the route. Resolves to the share's name.
    pub(super) fn cut(&self, share: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            self.try_cut(&share).await;
            share
        })
    }

    async fn try_cut(&self, share: &Bytes) -> Option<()> {
        let orders = {
            let state = self.replica.machine.read();
            state.sessions().shares().creation_orders(share)
        };
        let generation = orders.first()?.generation;
        for order in &orders {
            self.create_lanes(order).await?;
        }
        let cut = Command::AddLanes(AddLanes {
            share: share.clone(),
            count: 0,
            cut: Some(generation),
        });
        self.commit::<AddLanesReply>(self.group, cut).await?;
        let text = str::from_utf8(share).ok()?;
        let wants = self.replica.machine.read().sessions().shares().wanted(text);
        let wants = wants.filter(|wants| wants.added == generation)?;
        info!(
            share = text,
            lanes = wants.lanes,
            "a shared queue has got lanes"
        );
        let route = missing_route(self.group, text, wants, self.node.meta.read().routes())?;
        self.incarnation.proposers.meta(route).await.ok().map(drop)
    }

    /// Creates the other lanes of one of this group's shares, and then proposes its route. Resolves to the share's name.
    pub(super) fn route_lanes(
        &self,
        share: Bytes,
        route: meta_command::Command,
    ) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            let order = self.replica.machine.read().lane_order(&share);
            if self.create_lanes(&order).await.is_some() {
                let _ = self.incarnation.proposers.meta(route).await;
            }
            share
        })
    }

    /// Returns `None` unless all lanes of the order exist afterwards.
    async fn create_lanes(&self, order: &SetLane) -> Option<()> {
        let lanes = Lanes {
            home: self.group,
            count: order.share.as_ref()?.lane?.count,
        };
        let set = |group| self.commit::<SetLaneReply>(group, Command::SetLane(order.clone()));
        let mut replies = join_all(lanes.others().map(set)).await.into_iter();
        let exist = replies.all(|reply| reply.is_some_and(|reply| reply.exists));
        exist.then_some(())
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

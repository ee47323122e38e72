//! The faults of a run with zones. While a zone is away, every group must serve.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_tests::Version::V5;
use flotte_tests::{Client, Launch, connect, until};
use tokio::time::sleep;

use super::record::{ADDRESSEE, Role};
use super::{Run, WAIT_MAX};
use crate::arena::{Cause, zone_of};

/// So short that the longer faults of single nodes begin repairs, too.
const REPLACE_AFTER_S: u32 = 2;
/// The topics of the streamer stay in the meta group, so that a replay of `#` merges both kinds.
const DEVICE_TOPICS: &str = "cmd/{client}/#,state/{client},last/{client}/#,nomad/{client}";
/// The ids of this many clients fall into all eight groups.
const PROBES: usize = 16;

/// The cluster has device topics. Its shared queues have lanes, because it has more nodes than replicas.
pub fn launch(node: u8, launch: Launch) -> Launch {
    launch
        .device_topics(DEVICE_TOPICS)
        .env("FLOTTE_NODE__ZONE", zone_of(node))
        .env("FLOTTE_CLUSTER__REPLACE_AFTER_S", REPLACE_AFTER_S)
}

impl Run<'_> {
    /// Ends the zone of `node`. The nodes in `dead` have ended before.
    pub(super) async fn lose_zone(&mut self, node: u8, cause: Cause, dead: &[u8], hold: Duration) {
        self.arena.wait_any_zone_may_fail(dead);
        let zone = self.arena.zone_with(node);
        self.stop(&zone, cause);
        let absent = [&zone, dead].concat();
        self.expect_service(&absent).await;
        sleep(hold).await;
        self.arena.revive(&absent);
    }

    pub(super) async fn cut_zone(&self, node: u8, hold: Duration) {
        self.arena.wait_any_zone_may_fail(&[]);
        let zone = self.arena.zone_with(node);
        self.arena.cut_off(&zone);
        self.expect_service(&zone).await;
        sleep(hold).await;
        self.arena.reconnect(&zone);
    }

    /// Kills `node`, and after the repair the next zone. Without the repair, the groups of that node would lose their majority.
    pub(super) async fn repair(&mut self, node: u8, hold: Duration) {
        self.arena.wait_any_zone_may_fail(&[]);
        self.stop(&[node], Cause::Kill);
        self.lose_zone(node + 1, Cause::Kill, &[node], hold).await;
    }

    /// Waits until the other nodes accept clients of every group, and new messages reach each kind of subscriber.
    async fn expect_service(&self, absent: &[u8]) {
        self.arena.wait_down(absent);
        let (since, addresses) = (self.world.now(), self.arena.addresses());
        let others = self.arena.all_but(absent);
        for (probe, node) in (0..PROBES).zip(others.into_iter().cycle()) {
            let (id, address) = (format!("probe{probe}"), addresses[usize::from(node - 1)]);
            let what = format!("n{node} accepts {id} without {absent:?}");
            until(WAIT_MAX, &what, || is_accepted(address, &id)).await;
        }
        self.wait("new messages arrive without the zone", |record| {
            let has_new = |client| {
                let mut deliveries = record.deliveries_to(client);
                deliveries.any(|delivery| record.messages[delivery.message].began > since)
            };
            let mut members = record
                .roles
                .iter()
                .filter(|(_, role)| **role == Role::Member);
            has_new("subscriber") && has_new(ADDRESSEE) && members.any(|(name, _)| has_new(name))
        })
        .await;
    }
}

async fn is_accepted(address: SocketAddr, id: &str) -> Option<()> {
    let mut client = Client::try_dial(address, V5).await.ok()?;
    client.try_send(connect(id)).await.ok()?;
    (client.next_or_end().await.ok()??.reason() == 0).then_some(())
}

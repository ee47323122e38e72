//! Names the zone of a node that came Up before the cluster had zones. A later Up carries the zone itself.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::SetZone;
use flotte_proto::meta_command::Command;

use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

/// Pause after a refusal. The leader may not have applied the new feature level yet.
const AGAIN: Duration = Duration::from_millis(200);

/// Runs until the meta state has the zone of this node.
pub(crate) async fn name_zone(node: Arc<Node>, incarnation: Arc<Incarnation>) {
    let Some(zone) = &node.config.zone else {
        return;
    };
    let mut membership = node.meta.membership();
    while node.meta.read().zone_of(node.id).unwrap_or_default() != zone {
        if node.meta.read().feature_level() >= FeatureLevel::ZONES {
            let named = SetZone { zone: zone.clone() };
            if incarnation
                .proposers
                .meta(Command::SetZone(named))
                .await
                .is_ok()
            {
                return;
            }
            tokio::time::sleep(AGAIN).await;
        } else if membership.changed().await.is_err() {
            return;
        }
    }
}

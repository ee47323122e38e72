//! The API endpoint that says where the replicas are, and how far their moves have come.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use flotte_api::operations::{Copying, PlacedGroup, Shape};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::queries::{self, Query};

/// How long to wait for another node.
const ANSWER_MAX: Duration = Duration::from_millis(500);

pub(crate) async fn shape(State(context): State<Context>) -> Json<Shape> {
    let shape = context.shared.cluster().nodes().membership().shape();
    let mut copying = BTreeMap::new();
    if shape.groups.iter().any(|one| one.moves_from.is_some()) {
        let answers = queries::ask_all_within(&context.shared, &FindCopying {}, ANSWER_MAX).await;
        copying.extend(answers.given.into_iter().flat_map(|(_, led)| led));
    }
    let groups = shape.groups.into_iter().map(|group| PlacedGroup {
        group: group.id.0,
        nodes: group.members,
        copying: group.moves_from.as_ref().and(copying.remove(&group.id.0)),
        moves_from: group.moves_from,
    });
    Json(Shape {
        voters: shape.voters,
        replication_factor: shape.replication_factor,
        meta_voters: shape.meta_voters,
        groups: groups.collect(),
        groups_done: shape.progress.groups_done as u64,
        done: shape.progress.is_done,
        waits: shape.progress.waits,
    })
}

/// Asks a node for the groups that it leads and copies to other nodes.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindCopying {}

impl Query for FindCopying {
    const NAME: &'static str = "copying_groups";
    type Answer = Vec<(u32, Copying)>;

    async fn answer(self, context: Context) -> Self::Answer {
        let led = context
            .shared
            .cluster()
            .nodes()
            .membership()
            .copying()
            .into_iter();
        led.map(|one| {
            let (bytes, left_bytes) = (one.bytes, one.left_bytes);
            (one.id.0, Copying { bytes, left_bytes })
        })
        .collect()
    }
}

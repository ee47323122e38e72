//! Applies the moves in logs below feature level 9.

use flotte_cluster_types::id::GroupId;
use flotte_proto::Place;

use super::{MetaState, ids};

impl MetaState {
    /// Applies a placement step that changes one replica. The previous move must be complete, unless it cannot complete because
    /// it involves a node that is no longer a member.
    pub(super) fn place_one(&mut self, place: Place) -> bool {
        let (from, members) = (ids(place.from), ids(place.members));
        let come = members.iter().filter(|id| !from.contains(id)).count();
        let go = from.iter().filter(|id| !members.contains(id)).count();
        let is_lost = from.iter().any(|id| !self.members.contains_key(id));
        let Some(assigned) = self.placement.get_mut(&GroupId(place.group)) else {
            return false;
        };
        let is_step = come <= 1 && go <= 1 && come + go > 0 && !members.is_empty();
        if assigned.moving && !is_lost || assigned.members != from || !is_step {
            return false;
        }
        assigned.members = members;
        assigned.moving = true;
        true
    }
}

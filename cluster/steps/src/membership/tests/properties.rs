//! What holds for clusters of any shape, whatever happens to them.

use proptest::prelude::*;

use super::*;

/// A node is given by its position among the members.
#[derive(Debug, Clone, Copy)]
enum Event {
    Join(char),
    Leave(usize),
    Stop(usize),
    Start(usize),
    StartIn(usize, char),
    Reshape(u32, u32),
    /// The members that are Down become overdue.
    Wait,
    Plan,
    /// The groups whose bits are set take a step.
    Follow(u32),
}

fn any_event() -> impl Strategy<Value = Event> {
    let zone = || prop::sample::select(vec!['a', 'b', 'c', 'd', '-']);
    prop_oneof![
        1 => zone().prop_map(Event::Join),
        1 => (0..64usize).prop_map(Event::Leave),
        2 => (0..64usize).prop_map(Event::Stop),
        1 => (0..64usize).prop_map(Event::Start),
        1 => (0..64usize, zone()).prop_map(|(node, zone)| Event::StartIn(node, zone)),
        1 => (0..6u32, 0..8u32).prop_map(|(voters, factor)| Event::Reshape(voters, factor)),
        1 => Just(Event::Wait),
        4 => Just(Event::Plan),
        4 => any::<u32>().prop_map(Event::Follow),
    ]
}

impl Cluster {
    fn handle(&mut self, event: Event) {
        let ids: Vec<NodeId> = self.meta.members().keys().copied().collect();
        let id = |position: usize| ids[position % ids.len()].0;
        match event {
            Event::Join(zone) => _ = self.join(zone),
            Event::Leave(node) => _ = self.leave(id(node)),
            Event::Stop(node) => {
                // Without a majority, the meta group could not commit it.
                let voters = &self.voters[&GroupId::META];
                let left = voters
                    .iter()
                    .filter(|one| one.0 != id(node) && self.is_up(**one));
                if left.count() * 2 > voters.len() {
                    self.stop(id(node));
                }
            }
            Event::Start(node) => self.start(id(node)),
            Event::StartIn(node, zone) => self.start_in(id(node), zone_name(zone)),
            Event::Reshape(voters, factor) => _ = self.reshape(voters, factor),
            Event::Wait => self.wait(REPLACE_AFTER),
            Event::Plan => _ = self.plan(),
            Event::Follow(bits) => {
                for group in self
                    .groups()
                    .into_iter()
                    .filter(|id| (bits >> id.0) & 1 == 1)
                {
                    self.follow(group);
                }
            }
        }
    }

    fn start_all(&mut self) {
        for id in self.meta.members().clone().into_keys() {
            self.start(id.0);
        }
    }

    /// What a cluster whose nodes are all Up has reached when nothing moves any more.
    fn assert_in_shape(&self) {
        let described = self.described();
        let progress = Progress::new(&self.meta, &self.status(GroupId::META));
        assert!(progress.is_done, "{progress:?}: {described}");
        assert!(
            self.meta.members().values().all(|one| !one.leaving),
            "{described}"
        );
        self.assert_even();
        let (zones, nodes) = (self.zones(), self.meta.members().len());
        let wanted = nodes.min(self.meta.settings().replication_factor as usize);
        // Only the safety of three zones or more may cost replicas.
        let least = if zones.len() < 3 {
            wanted
        } else {
            wanted.min(3)
        };
        let sizes = self.meta.placement().values().map(|one| one.members.len());
        assert!(
            sizes
                .into_iter()
                .all(|size| (least..=wanted).contains(&size)),
            "{described}"
        );
        if zones.len() >= 3 && wanted >= 3 {
            self.assert_safe();
        }
        if zones.len() == 2 && wanted == 3 {
            assert!(zones.iter().any(|zone| self.survives(zone)), "{described}");
        }
    }
}

proptest! {
    #[test]
    fn a_new_cluster_is_in_shape_without_a_move(
        zones in "[a-d-]{1,16}|[a-c]{1,24}|-{1,12}",
        groups in 1u32..=24,
        factor in 1u32..=7,
    ) {
        let mut cluster = Cluster::new(&zones, groups, factor);
        prop_assert!(!cluster.plan(), "{}", cluster.described());
        cluster.assert_in_shape();
    }

    #[test]
    fn any_cluster_comes_to_rest_in_shape(
        zones in "[a-d-]{1,10}|[ab]{1,8}|-{1,9}",
        groups in 1u32..=16,
        factor in 1u32..=5,
        events in prop::collection::vec(any_event(), 0..60),
    ) {
        let mut cluster = Cluster::new(&zones, groups, factor);
        events.into_iter().for_each(|event| cluster.handle(event));
        cluster.settle();
        cluster.start_all();
        cluster.settle();
        cluster.assert_in_shape();
    }

    /// The loss of a zone is survivable at each moment, not only at the end.
    #[test]
    fn a_cluster_of_three_zones_is_never_unsafe(
        zones in "aabbcc[a-c]{0,6}",
        groups in 1u32..=16,
        factor in prop::sample::select(vec![3u32, 5]),
        events in prop::collection::vec(any_event(), 0..60),
    ) {
        let mut cluster = Cluster::new(&zones, groups, factor);
        for event in events {
            let staying = cluster.meta.members().values().filter(|one| !one.leaving);
            // A node that changes its zone makes groups unsafe. A zone's last node may leave while it is Down, or from three nodes.
            let is_allowed = match event {
                Event::StartIn(..) | Event::Join('-') => false,
                Event::Leave(_) => staying.count() > 3 && cluster.meta.members().values().all(|one| one.up),
                _ => true,
            };
            if is_allowed {
                cluster.handle(event);
                cluster.assert_safe();
            }
        }
        cluster.settle_checking(Cluster::assert_safe);
        cluster.start_all();
        cluster.settle_checking(Cluster::assert_safe);
        cluster.assert_in_shape();
    }
}

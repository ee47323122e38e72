//! Decides whether the queue of a shared subscription gets lanes.

use flotte_cluster::glob::Glob;
use flotte_cluster::handle::WIDE_WINDOW_MIN;
use flotte_cluster::wire::LaneWish;
use flotte_config::shared::{Config, Strategy};
use flotte_mqtt::topic::SubscriptionFilter;

use crate::router::Router;

/// The patterns of the names that always get lanes, and of those that never do.
#[derive(Debug)]
pub(in crate::router) struct LaneChoice {
    always: Vec<Glob>,
    never: Vec<Glob>,
}

impl LaneChoice {
    pub(in crate::router) fn new(config: &Config) -> Self {
        let globs = |patterns: &[String]| patterns.iter().map(|one| Glob::new(one)).collect();
        Self {
            always: globs(&config.lanes),
            never: match config.strategy {
                // Each lane would choose its own sticky member.
                Strategy::Sticky => vec![Glob::new("*")],
                _ => globs(&config.no_lanes),
            },
        }
    }

    /// With a small `window`, jobs would often wait at a busy member while another is idle.
    pub(super) fn wish(&self, name: &str, window: u16) -> LaneWish {
        let are_useful = u32::from(window) >= WIDE_WINDOW_MIN || is_in(&self.always, name);
        if are_useful && self.allows(name) {
            LaneWish::WantsLanes
        } else {
            LaneWish::WantsNoLanes
        }
    }

    /// Decides for a new queue. `window` is that of its first durable member.
    pub(super) fn are_wanted(&self, name: &str, window: u16, has_spare_nodes: bool) -> bool {
        self.wish(name, window) == LaneWish::WantsLanes
            && (has_spare_nodes || is_in(&self.always, name))
    }

    fn allows(&self, name: &str) -> bool {
        !is_in(&self.never, name)
    }
}

impl Router {
    /// Tells whether this node's configuration allows lanes for the queue of a shared subscription.
    pub fn allows_lanes(&self, filter: &SubscriptionFilter) -> bool {
        let name = filter.share.as_ref();
        name.is_some_and(|name| self.lanes.allows(name.as_str()))
    }
}

fn is_in(globs: &[Glob], name: &str) -> bool {
    globs.iter().any(|one| one.matches(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_overrules_the_default_and_a_refusal_overrules_both() {
        let mut config = Config {
            lanes: vec!["fleet-*".into()],
            no_lanes: vec!["*-ordered".into()],
            ..Config::default()
        };
        let choice = LaneChoice::new(&config);
        assert!(choice.are_wanted("jobs", 16, true));
        assert!(!choice.are_wanted("jobs", 15, true) && !choice.are_wanted("jobs", 16, false));
        assert!(choice.are_wanted("fleet-a", 1, false));
        assert!(!choice.are_wanted("fleet-ordered", 16, true));
        config.strategy = Strategy::Sticky;
        assert!(!LaneChoice::new(&config).are_wanted("fleet-a", 16, true));
    }
}

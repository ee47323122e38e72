//! Decides whether a new queue of a shared subscription gets lanes.

use flotte_cluster::glob::Glob;
use flotte_cluster::handle::WIDE_WINDOW_MIN;
use flotte_config::shared::{Config, Strategy};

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

    /// `window` is that of the first durable member. With a small one, jobs would often wait at a busy member while another is idle.
    pub(super) fn are_wanted(&self, name: &str, window: u16, has_spare_nodes: bool) -> bool {
        let is_in = |globs: &[Glob]| globs.iter().any(|one| one.matches(name));
        let are_useful = has_spare_nodes && u32::from(window) >= WIDE_WINDOW_MIN;
        !is_in(&self.never) && (are_useful || is_in(&self.always))
    }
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

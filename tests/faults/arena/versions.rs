//! Version changes: a rolling upgrade, and an attempted downgrade after the feature level has risen.

use std::path::Path;

use flotte_tests::admin;
use flotte_tests::run::until_blocking;

use super::{Arena, Cause, ENDED_LIMIT, READY_LIMIT};
use crate::KEPT_SESSIONS;

/// The exit code of a node that cannot use its data directory.
const UNUSABLE: i32 = 73;

impl Arena {
    /// Kills each node in turn and restarts it as the binary under test. Waits until all support durable sessions.
    pub fn upgrade(&mut self) {
        for node in self.numbers() {
            self.stop(&[node], Cause::Kill);
            self.node(node).take_binary_under_test();
            self.revive(&[node]);
            self.wait_all_ready();
        }
        for node in self.numbers() {
            until_blocking(READY_LIMIT, "the feature level rises", || {
                let status = self.ask(node, |address| admin::json(address, "/api/v1/status"))?;
                (status["feature_level"].as_u64()? >= KEPT_SESSIONS).then_some(())
            });
        }
    }

    /// Starts an old version in place of a stopped node. It exits if it finds data of a newer feature level; otherwise the other
    /// nodes refuse it. In both cases the data must stay usable for the current version.
    pub fn try_downgrade(&mut self, node: u8, old: &Path) {
        let broker = self.node(node);
        broker.take_program(old);
        broker.respawn();
        let code = broker.wait_end_or_line("needs a newer version", ENDED_LIMIT);
        assert!(
            matches!(code, None | Some(UNUSABLE)),
            "the old version at n{node} ends with {code:?}"
        );
        broker.take_binary_under_test();
    }
}

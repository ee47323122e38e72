//! Starts nodes with the features that `cluster/UNFINISHED.md` describes.

use crate::Launch;

impl Launch {
    /// Switches on the features that are not finished: lanes, and the commands for device topics.
    pub fn unfinished(self) -> Self {
        self.env("FLOTTE_UNFINISHED__ENABLED", true)
    }

    /// As [`Launch::unfinished`], and a new cluster has these patterns of device topics. Commas separate them.
    pub fn device_topics(self, patterns: &str) -> Self {
        let launch = self.unfinished();
        launch.env("FLOTTE_UNFINISHED__DEVICE_TOPICS", patterns)
    }
}

//! `[unfinished]`: switches on features that do not keep all promises yet. Only tests and benchmarks set these keys, so the
//! manual and the default file leave them out. `cluster/UNFINISHED.md` describes the features.

use crate::load::section::section;

section! {
    /// Features that are not finished. They may change or go, and a later version may not open what they store.
    "unfinished" {
        /// Offers the feature level of device topics.
        enabled: bool = false;
        /// The patterns of device topics of a new cluster, such as `fleet/{client}/cmd/#`.
        device_topics: Vec<String> = Vec::new();
    }
}

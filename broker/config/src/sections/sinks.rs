//! `[sinks]`: what the sinks of the cluster may use on this node.

use std::path::PathBuf;

use crate::load::section::section;

section! {
    /// Sinks. They are objects of the cluster: see `flotte ctl sinks`.
    "sinks" {
        /// The folder with the passwords, headers and certificates that sinks name. Every node needs the same files. An operator
        /// can send each of them to any address, so keep nothing else there.
        secrets_dir: Option<PathBuf> = None;
    }
}

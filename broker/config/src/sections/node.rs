//! `[node]`: the name, zone and data directory of this node.

use std::path::PathBuf;

use crate::load::section::section;
use crate::values::types::{NodeName, ZoneName};

section! {
    /// The name, zone and data directory of this node.
    "node" {
        /// The node's name in the cluster, in metrics and in `$SYS`. It must be unique. Unset: the host name.
        name: Option<NodeName> = None;
        /// The zone of this node: nodes that can fail together have the same zone. With three zones or more, the loss of one costs no
        /// group its majority. A restart may change it. Unset or empty: the node counts as a zone of its own.
        /// `?`: the node keeps the zone that the cluster has recorded for it.
        zone: Option<ZoneName> = None;
        /// The directory for the journal, snapshots and the node's identity. Only one node can use it at a time.
        data_dir: PathBuf = PathBuf::from("./flotte-data");
        /// Reloads users, rules, certificates and revocation lists once a changed file has been still for two seconds.
        watch_files: bool = true;
    }
}

impl Config {
    /// The zone of this node. Empty if it names none, and `None` if the zone is unknown.
    pub fn zone_name(&self) -> Option<&str> {
        let name = self.zone.as_ref().map_or("", ZoneName::as_str);
        (name != ZoneName::UNKNOWN).then_some(name)
    }

    /// The name of this node: as configured, or else the host name.
    pub fn effective_name(&self) -> NodeName {
        self.name.clone().unwrap_or_else(NodeName::of_this_host)
    }
}

//! Upgrades from earlier releases: what they stored opens without loss, and their clusters can be upgraded node by node under load.

mod from_0_1_0;
mod from_0_2_0_on;
mod spread;
mod stored;

use std::path::{Path, PathBuf};
use std::process::Command;

use flotte_tests::broker::fresh_dir;
use flotte_tests::cluster::{launches, steady};
use flotte_tests::{Broker, Cluster, Launch, admin};
use serde_json::Value;

/// The path of a file in this folder.
fn fixture(name: &str) -> PathBuf {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/upgrade");
    Path::new(folder).join(name)
}

/// Unpacks an archive into a new directory.
fn unpack(archive: &Path) -> PathBuf {
    let dir = fresh_dir("unpacked");
    let mut tar = Command::new("tar");
    let unpacked = tar.arg("-xf").arg(archive).arg("-C").arg(&dir).status();
    assert!(unpacked.is_ok_and(|status| status.success()));
    dir
}

/// Starts three nodes on the data directories n1 to n3 in `dir`.
fn start_in(dir: &Path, adjust: impl Fn(Launch) -> Launch) -> Cluster {
    let nodes = launches(3).into_iter().zip(1..).map(|(launch, number)| {
        let launch = steady(launch).data_dir(&dir.join(format!("n{number}")));
        adjust(launch.comparing()).spawn()
    });
    let nodes = nodes.collect();
    let mut cluster = Cluster { nodes };
    cluster.wait_ready();
    cluster
}

fn status(node: &Broker) -> Value {
    admin::json(node.admin(), "/api/v1/status").expect("a status")
}

fn feature_level(node: &Broker) -> u64 {
    status(node)["feature_level"].as_u64().expect("a level")
}

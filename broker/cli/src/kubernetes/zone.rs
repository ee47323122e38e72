//! Finds the zone of a pod where Kubernetes gives it no zone label. To read its machine's labels, a pod would need a right in the
//! whole cluster. But the endpoints of a Service have the same zone, and those belong to the namespace.
//!
//! A node without a zone serves as well as any other, so a failed search never stops the pod. The node then keeps its last zone.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use flotte_api::output::note;
use flotte_config::ZoneName;
use serde_json::Value;

use super::api::{ApiServer, HookError};

/// The pod becomes an endpoint only after it has got its address.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Writes the zone of `machine` to `file`, or an empty file if it has none.
pub(super) fn write(
    service: &str,
    machine: &str,
    file: &Path,
    limit: Duration,
) -> Result<(), HookError> {
    let zone = match search(service, machine, limit) {
        Ok(zone) => zone,
        Err(why) => {
            note(format_args!("the zone of {machine} was not found: {why}"));
            ZoneName::UNKNOWN.to_owned()
        }
    };
    match zone.as_str() {
        "" => note("this node starts without a zone"),
        ZoneName::UNKNOWN => note("this node keeps its last zone, if it had one"),
        zone => note(format_args!("this node starts in zone {zone}")),
    }
    store(file, &zone).map_err(|why| HookError::Failed(format!("{}: {why}", file.display())))
}

/// The file is on the node's volume, and a node can start if that is full. So the file keeps its block, and may stay empty.
fn store(path: &Path, zone: &str) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    match file.write_all(zone.as_bytes()) {
        Err(why) if why.kind() == io::ErrorKind::StorageFull => {
            note("the volume is full, so the node does not learn this");
            Ok(())
        }
        written => written.and_then(|()| file.set_len(zone.len() as u64)),
    }
}

fn search(service: &str, machine: &str, limit: Duration) -> Result<String, HookError> {
    let (api, began) = (ApiServer::of_this_pod()?, Instant::now());
    loop {
        let found = api.endpoint_slices(service).and_then(|slices| {
            let absent =
                || HookError::Failed(format!("the Service {service} has no endpoint there"));
            zone_in(&slices, machine).ok_or_else(absent)
        });
        if found.is_ok() || began.elapsed() >= limit {
            return found;
        }
        std::thread::sleep(LOOK_AGAIN);
    }
}

/// `None` if no endpoint is on this machine, and empty if the machine has no zone label.
fn zone_in(slices: &Value, machine: &str) -> Option<String> {
    let slices = slices["items"].as_array()?.iter();
    let mut endpoints = slices
        .filter_map(|slice| slice["endpoints"].as_array())
        .flatten();
    let own = endpoints.find(|endpoint| endpoint["nodeName"] == machine)?;
    Some(own["zone"].as_str().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_shorter_zone_replaces_a_longer_one_and_a_full_volume_stops_no_pod() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("zone");
        for zone in ["eu-west-1a", "b", ""] {
            store(&file, zone).unwrap();
            assert_eq!(std::fs::read_to_string(&file).unwrap(), zone);
        }
        store(Path::new("/dev/full"), "a").unwrap();
    }

    #[test]
    fn a_machine_without_a_label_differs_from_one_without_an_endpoint() {
        let slices = json!({ "items": [
            { "endpoints": null },
            { "endpoints": [{ "nodeName": "m1", "zone": "a" }, { "nodeName": "m2", "zone": "b" }, { "nodeName": "m3" }] },
        ] });
        let found = ["m2", "m3", "m4"].map(|machine| zone_in(&slices, machine));
        assert_eq!(found, [Some("b".into()), Some(String::new()), None]);
    }
}

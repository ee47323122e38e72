//! `flotte ctl join`: asks a node to join another cluster. Waits until the node has joined, or reports why it has not.

use std::time::{Duration, Instant};

use flotte_api::Exit;
use flotte_api::operations::{Join, Joining};
use flotte_api::status::Status;
use serde_json::{Value, json};

use crate::ctl::costs::{self, Consent};
use crate::ctl::http::{Api, CtlError};
use crate::ctl::{pretty, write};

/// The timeout for the node to drain, restart and receive the cluster's log.
const WAIT_MAX: Duration = Duration::from_secs(180);
/// The polling interval.
const ASK_EVERY: Duration = Duration::from_millis(250);

/// Requests the join and waits for it to finish.
pub(crate) fn join(
    api: &Api,
    json: bool,
    address: String,
    force: bool,
    consent: Consent,
) -> Result<Exit, CtlError> {
    if force {
        consent.check(costs::data::of_forced_join(api))?;
    }
    let asked = Join { address, force };
    let answer: Value = api.post("/cluster/join", &json!(asked))?;
    let joining: Joining =
        serde_json::from_value(answer.clone()).map_err(|error| api.unexpected(&error))?;
    let status = wait(api, &joining)?;
    let text = match json {
        true => pretty(&answer),
        false => format!(
            "{} is a member of cluster {}; given up: {} retained messages, {} sessions\n",
            status.node.name, joining.cluster_id, joining.retained, joining.sessions
        ),
    };
    write(&text)?;
    Ok(Exit::Done)
}

fn wait(api: &Api, joining: &Joining) -> Result<Status, CtlError> {
    let begin = Instant::now();
    let mut last = "the node has not responded since the request".to_owned();
    while begin.elapsed() < WAIT_MAX {
        // The node is unreachable while it restarts.
        match api.get::<Status>("/status", &[]) {
            Ok(status) if status.cluster_id == joining.cluster_id && status.state == "up" => {
                return Ok(status);
            }
            Ok(status) => last = status.problems.join("; "),
            Err(CtlError::Unreachable { .. }) => {}
            Err(error) => last = error.to_string(),
        }
        std::thread::sleep(ASK_EVERY);
    }
    Err(CtlError::Refused(format!(
        "not a member yet after {} s, and still trying: {last}",
        WAIT_MAX.as_secs()
    )))
}

//! `flotte ctl rebalance`: asks a node to spread clients evenly, and waits until the rebalancing ends.

use std::time::{Duration, Instant};

use flotte_api::Exit;
use flotte_api::operations::Rebalance;
use serde_json::{Value, json};

use crate::ctl::http::{Api, CtlError};
use crate::ctl::{pretty, write};

/// The timeout. It covers ten passes of the longest kind. Most take seconds.
const WAIT_MAX: Duration = Duration::from_secs(660);
/// The polling interval.
const ASK_EVERY: Duration = Duration::from_millis(250);

/// Starts the rebalancing and waits for it to end.
pub(crate) fn rebalance(api: &Api, json: bool) -> Result<Exit, CtlError> {
    let mut answer: Value = api.post("/rebalance", &json!({}))?;
    let begin = Instant::now();
    let state = loop {
        let state: Rebalance =
            serde_json::from_value(answer.clone()).map_err(|error| api.unexpected(&error))?;
        if !state.running || begin.elapsed() >= WAIT_MAX {
            break state;
        }
        std::thread::sleep(ASK_EVERY);
        answer = api.get("/rebalance", &[])?;
    };
    let text = if json { pretty(&answer) } else { shown(&state) };
    write(&text)?;
    if state.even {
        return Ok(Exit::Done);
    }
    let why = match state.running {
        true => "the node still moves clients: repeat the command to wait for it",
        false => {
            "moved clients have stayed away, or have returned to the same node, as MQTT 3.x clients may: see the log of \
             the node that was asked"
        }
    };
    Err(CtlError::Negative(format!(
        "clients are not spread evenly: {why}"
    )))
}

fn shown(state: &Rebalance) -> String {
    let line = |node: &flotte_api::operations::NodeLoad| match node.clients {
        Some(clients) => format!("{:<20} {clients} clients\n", node.name),
        None => format!("{:<20} does not answer\n", node.name),
    };
    state.nodes.iter().map(line).collect()
}

//! `flotte ctl health` and `flotte ctl ready`: checks for supervisors and scripts. They need no token.

use serde_json::json;

use super::http::{Api, CtlError, Target};
use super::{Arguments, pretty, write};
use crate::interface::Exit;

/// Exits with 0 or 1, because container engines allow no other code.
pub(super) fn check(
    target: Target,
    arguments: &Arguments,
    needs_ready: bool,
) -> Result<Exit, CtlError> {
    let target = match target {
        // Another node may be listening at the default URL.
        Target::Near(dir) => Target::DataDir(dir),
        named => named,
    };
    let checked = Api::new(&target, &arguments.credentials).and_then(|api| match needs_ready {
        true => ready(&api, arguments.json),
        false => alive(&api, arguments.json),
    });
    checked.map_err(|error| CtlError::Refused(error.to_string()))
}

fn alive(api: &Api, json: bool) -> Result<Exit, CtlError> {
    api.alive()?;
    match json {
        true => write(&pretty(&json!({ "alive": true })))?,
        false => write("alive\n")?,
    }
    Ok(Exit::Done)
}

/// Exits with 0 only if the node serves clients.
pub(super) fn ready(api: &Api, json: bool) -> Result<Exit, CtlError> {
    let answer = api.ready()?;
    if json {
        write(&pretty(&json!(answer)))?;
    }
    if !answer.ready {
        let reasons = answer.reasons.join("; ");
        return Err(CtlError::Refused(format!("not ready: {reasons}")));
    }
    if !json {
        write("ready\n")?;
    }
    Ok(Exit::Done)
}

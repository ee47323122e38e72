//! `flotte ctl status`: the cluster as one node sees it, and the moves that are running.

use serde_json::Value;

use super::reshape;
use crate::ctl::http::{Api, CtlError};
use crate::ctl::{Arguments, show};

/// Returns the text to print.
pub(crate) fn run(api: &Api, ctl: &Arguments) -> Result<String, CtlError> {
    let answer: Value = api.get("/status", &[])?;
    let has_moves = answer["moving_groups"].get(0).is_some();
    let mut text = ctl.shown(answer, show::status)?;
    // The status is worth printing even if the node has stopped meanwhile.
    if has_moves
        && !ctl.json
        && let Ok(shape) = api.get(reshape::PATH, &[])
    {
        text.push_str(&format!("\n{}", ctl.shown(shape, reshape::moves)?));
    }
    Ok(text)
}

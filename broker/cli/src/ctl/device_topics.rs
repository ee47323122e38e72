//! `flotte ctl device-topics`: lists the patterns, and adds one.

use std::time::Duration;

use clap::Subcommand;
use flotte_api::Exit;
use flotte_api::retained::DeviceTopic;
use serde_json::json;

use super::costs::{self, Consent};
use super::http::{Api, CtlError};
use super::table::Table;
use super::{list, pretty, write};

/// A new pattern passes several barriers, and each may wait until a silent node is declared down.
const ADD_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Subcommand)]
pub(super) enum DeviceTopicsCommand {
    /// List all patterns (the default).
    List,
    /// Add a pattern for good. No retained message may fit it yet.
    Add {
        /// A topic filter in which one level is `{client}`, such as `fleet/{client}/cmd/#`.
        pattern: String,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(super) fn run(
    api: &Api,
    json: bool,
    command: Option<DeviceTopicsCommand>,
) -> Result<Exit, CtlError> {
    let Some(DeviceTopicsCommand::Add { pattern, consent }) = command else {
        return list(api, json, "/device-topics", None, show);
    };
    consent.check(costs::data::of_pattern(api, &pattern))?;
    let new = json!(DeviceTopic { pattern });
    let added: DeviceTopic = api.post_within("/device-topics", &new, ADD_MAX)?;
    write(&match json {
        true => pretty(&json!(added)),
        false => show(&[added]),
    })?;
    Ok(Exit::Done)
}

fn show(all: &[DeviceTopic]) -> String {
    let mut table = Table::new(&["PATTERN"]);
    for one in all {
        table.push(vec![one.pattern.clone()]);
    }
    table.text()
}

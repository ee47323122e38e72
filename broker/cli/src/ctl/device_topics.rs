//! `flotte ctl device-topics`: lists the patterns, and adds some.

use std::time::{Duration, Instant};

use clap::{ArgGroup, Subcommand};
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_api::page::Page;
use flotte_api::retained::{DeviceTopic, NewDeviceTopic, PatternState};
use serde_json::json;

use super::costs::{self, Consent};
use super::http::{Api, CtlError};
use super::table::Table;
use super::{list, pretty, write};

/// A new pattern passes several barriers, and each may wait until a silent node is declared down.
const ADD_MAX: Duration = Duration::from_secs(120);
const POLL_EVERY: Duration = Duration::from_millis(500);
const REPORT_EVERY: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(super) enum DeviceTopicsCommand {
    /// List all patterns (the default).
    List,
    /// Add a pattern for good, and wait until its retained messages have moved to the groups of their devices.
    #[command(group = ArgGroup::new("patterns").required(true))]
    Add {
        /// A topic filter in which one level is `{client}`, such as `fleet/{client}/cmd/#`.
        #[arg(group = "patterns")]
        pattern: Option<String>,
        /// Add the patterns that many retained messages or subscriptions fit.
        #[arg(long, group = "patterns")]
        suggested: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(super) fn run(
    api: &Api,
    json: bool,
    command: Option<DeviceTopicsCommand>,
) -> Result<Exit, CtlError> {
    let Some(DeviceTopicsCommand::Add {
        pattern,
        suggested,
        consent,
    }) = command
    else {
        return list(api, json, "/device-topics", None, show);
    };
    let patterns = match pattern {
        Some(pattern) => vec![NewDeviceTopic { pattern }],
        None => suggestions(api)?,
    };
    let costs = patterns
        .iter()
        .map(|one| costs::data::of_pattern(api, &one.pattern));
    consent.check(costs.collect::<Result<Vec<_>, _>>().map(|all| all.concat()))?;
    let added: Vec<DeviceTopic> = patterns
        .iter()
        .map(|one| add(api, one))
        .collect::<Result<_, _>>()?;
    write(&match (json, suggested) {
        (true, true) => pretty(&json!(added)),
        (true, false) => pretty(&json!(added.first())),
        (false, _) => show(&added),
    })?;
    Ok(Exit::Done)
}

fn suggestions(api: &Api) -> Result<Vec<NewDeviceTopic>, CtlError> {
    let page: Page<NewDeviceTopic> = api.get("/device-topics/suggestions", &[])?;
    if page.items.is_empty() {
        note("no further pattern fits many retained messages or subscriptions");
    }
    Ok(page.items)
}

/// Returns once the pattern is active.
fn add(api: &Api, new: &NewDeviceTopic) -> Result<DeviceTopic, CtlError> {
    let mut item: DeviceTopic = api.post_within("/device-topics", &json!(new), ADD_MAX)?;
    let mut reported: Option<(Instant, u64)> = None;
    while item.state == PatternState::Adding {
        if reported.is_none_or(|(at, _)| at.elapsed() >= REPORT_EVERY) {
            let hint = match reported {
                None => "; the move goes on if you stop this command",
                Some((_, left)) if left == item.left => "; if none moves, see `flotte ctl status`",
                Some(_) => "",
            };
            note(format_args!(
                "{}: {} retained messages have yet to move{hint}",
                new.pattern, item.left
            ));
            reported = Some((Instant::now(), item.left));
        }
        std::thread::sleep(POLL_EVERY);
        let page: Page<DeviceTopic> = api.get("/device-topics", &[])?;
        let known = page
            .items
            .into_iter()
            .find(|one| one.pattern == new.pattern);
        item = known.unwrap_or(item);
    }
    Ok(item)
}

fn show(all: &[DeviceTopic]) -> String {
    let mut table = Table::new(&["PATTERN", "STATE"]);
    for one in all {
        let state = match one.state {
            PatternState::Adding => format!("adding, {} left", one.left),
            PatternState::Active => "active".into(),
        };
        table.push(vec![one.pattern.clone(), state]);
    }
    table.text()
}

//! `flotte ctl shares`: lists the shared subscriptions, and gives lanes to a queue.

use std::time::Duration;

use clap::Subcommand;
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_api::subscriptions::{NewLanes, Share};
use serde_json::json;

use super::costs::{self, Consent};
use super::http::{Api, CtlError};
use super::{list, pretty, show, write};

const ADD_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(super) enum SharesCommand {
    /// List all shared subscriptions (the default).
    List,
    /// Spread the queue of a shared subscription over all session groups, for good. Its members and publishers go on.
    Lanes {
        /// The subscription, as in '$share/NAME/FILTER'. Quote it for the shell.
        filter: String,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(super) fn run(api: &Api, json: bool, command: Option<SharesCommand>) -> Result<Exit, CtlError> {
    let Some(SharesCommand::Lanes { filter, consent }) = command else {
        return list(api, json, "/shares", None, show::shares);
    };
    consent.check(costs::data::of_lanes(api, &filter))?;
    let share: Share = api.post_within("/shares/lanes", &json!(NewLanes { filter }), ADD_MAX)?;
    if share.lanes.is_empty() {
        note("the lanes come when all session groups have a majority: see `flotte ctl status`");
    } else if share.old_jobs.is_some() {
        note("the members get the old jobs first: `flotte ctl shares` shows how many are left");
    }
    write(&match json {
        true => pretty(&json!(share)),
        false => show::shares(&[share]),
    })?;
    Ok(Exit::Done)
}

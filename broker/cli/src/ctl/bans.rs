//! `flotte ctl bans`: lists, adds and removes bans.

use std::time::Duration;

use clap::Subcommand;
use flotte_api::Exit;
use flotte_api::bans::{Ban, BanKind, NewBan};
use flotte_api::output::note;
use serde_json::json;

use super::costs::{self, Consent};
use super::http::{Api, CtlError, path_segment};
use super::show::or_dash;
use super::table::Table;
use super::{list, pretty, write};

/// A new ban waits for every node that is up, or until a silent node is declared down.
const ADD_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(super) enum BansCommand {
    /// List all bans (the default).
    List,
    /// Add or replace a ban, and disconnect the clients that it matches. Their sessions stay.
    Add {
        /// What to ban.
        kind: BanKind,
        /// A client identifier, a user name, an IP address, or a network like 10.0.0.0/8.
        value: String,
        /// A note for operators. Clients do not see it.
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        /// How long the ban lasts: seconds, or a time like 15m, 12h or 7d. Default: until it is removed.
        #[arg(long, visible_alias = "for", value_name = "TIME", value_parser = seconds)]
        duration: Option<u32>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove a ban.
    Remove {
        /// What is banned.
        kind: BanKind,
        /// The value, as the list shows it.
        value: String,
    },
}

pub(super) fn run(api: &Api, json: bool, command: Option<BansCommand>) -> Result<Exit, CtlError> {
    match command.unwrap_or(BansCommand::List) {
        BansCommand::List => return list(api, json, "/bans", None, show),
        BansCommand::Add {
            kind,
            value,
            reason,
            duration: duration_s,
            consent,
        } => {
            consent.check(costs::data::of_ban(api, kind, &value))?;
            let new = NewBan {
                kind,
                value,
                reason,
                duration_s,
            };
            let ban: Ban = api.post_within("/bans", &json!(new), ADD_MAX)?;
            write(&match json {
                true => pretty(&json!(ban)),
                false => show(&[ban]),
            })?;
        }
        BansCommand::Remove { kind, value } => {
            let kind = kind.name();
            api.delete(&format!("/bans?kind={kind}&value={}", path_segment(&value)))?;
            note(format_args!("removed the ban of {kind} {value}"));
            if json {
                write(&pretty(
                    &json!({ "kind": kind, "value": value, "removed": true }),
                ))?;
            }
        }
    }
    Ok(Exit::Done)
}

fn show(bans: &[Ban]) -> String {
    let mut table = Table::new(&["KIND", "VALUE", "SINCE", "UNTIL", "REASON"]);
    for ban in bans {
        table.push(vec![
            ban.kind.name().to_owned(),
            ban.value.clone(),
            ban.created_at.clone(),
            or_dash(ban.until.as_deref()),
            or_dash(ban.reason.as_deref()),
        ]);
    }
    table.text()
}

fn seconds(text: &str) -> Result<u32, &'static str> {
    let with_unit = || u32::try_from(humantime::parse_duration(text).ok()?.as_secs()).ok();
    let seconds = text.parse().ok().or_else(with_unit);
    let seconds = seconds.filter(|seconds| *seconds > 0);
    seconds.ok_or("expected seconds, or a time like 15m, 12h or 7d, from 1 second to 136 years")
}

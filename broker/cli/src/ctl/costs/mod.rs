//! What a command will cost: data that it deletes, a majority or a margin that it takes, or a change that cannot be undone.
//! Each cost is a sentence. They come from requests that change nothing. Older nodes answer them too, except for rights.

pub(super) mod data;
pub(super) mod nodes;

use std::io::{self, BufRead as _, IsTerminal as _};

use clap::Args;
use flotte_api::output::note;
use flotte_api::users::{AccessChange, AccessCosts};
use flotte_text::visible::Visible;
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;

use super::http::{Api, CtlError};

/// The sentences, or why they cannot be known.
pub(super) type Costs = Result<Vec<String>, CtlError>;

// The flags of a command that may have a cost. A doc comment would replace the help of that command.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Consent {
    /// Do not ask at a terminal if the command loses data, weakens the cluster or cannot be undone.
    #[arg(long, short)]
    yes: bool,
    /// Change nothing and exit with 1 if the command has such a cost.
    #[arg(long, conflicts_with = "yes")]
    if_safe: bool,
}

impl Consent {
    /// Shows the costs, and fails unless the command may go on. A script is not asked.
    pub(super) fn check(self, costs: Costs) -> Result<(), CtlError> {
        let costs = match costs {
            Ok(costs) if costs.is_empty() => return Ok(()),
            Ok(costs) => costs,
            // A node that is too slow for these requests may still take the command.
            Err(error @ CtlError::Unreachable { .. }) if self.if_safe => return Err(error),
            Err(error) => unknown(error),
        };
        if self.if_safe {
            let costs = costs.join("; ");
            return Err(CtlError::Refused(format!(
                "not safe, so nothing was changed: {costs}"
            )));
        }
        costs
            .iter()
            .for_each(|cost| note(format_args!("warning: {cost}")));
        // The kernel stops a background job that reads from its terminal.
        let is_attended = io::stderr().is_terminal()
            && tcgetpgrp(io::stdin()).map_or(io::stdin().is_terminal(), |group| group == getpgrp());
        if self.yes || !is_attended {
            return Ok(());
        }
        note("Go on? [y/N]");
        let line = io::stdin()
            .lock()
            .lines()
            .next()
            .and_then(Result::ok)
            .unwrap_or_default();
        match line.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(CtlError::Refused(
                "not confirmed, so nothing was changed".into(),
            )),
        }
    }
}

/// Only the nodes know the rights of their clients.
pub(super) fn of_access(api: &Api, change: &AccessChange) -> Costs {
    match api.post::<AccessCosts>("/access-costs", &serde_json::json!(change)) {
        Ok(answer) => Ok(Vec::from_iter(
            answer.costs.iter().map(|cost| Visible(cost).to_string()),
        )),
        // The command itself reports a bad request, or a missing right.
        Err(CtlError::Rejected(why)) if why.is_of_request() || why.is_of_login() => Ok(Vec::new()),
        Err(CtlError::Unknown(_)) => Err(CtlError::Refused(
            "the version of this node cannot tell it".into(),
        )),
        Err(error) => Err(error),
    }
}

fn unknown(error: CtlError) -> Vec<String> {
    vec![format!("the whole cost is not known: {error}")]
}

/// As in "1 message" and "2 messages".
pub(super) fn counted(count: u64, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

//! `flotte ctl apply` and `export`: keep roles, users, sinks and bans in a file.

mod costs;
mod file;
mod plan;
mod state;
mod steps;

use std::path::PathBuf;

use clap::Args;
use flotte_api::me::Me;
use flotte_api::output::note;
use flotte_api::{Exit, Failure as _};
use serde_json::json;

use super::costs::Consent;
use super::http::{Api, CtlError};
use super::objects::bad_file;
use super::{pretty, write};
use file::File;
use plan::{Mode, Plan};
use state::State;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// YAML or JSON with the sections roles, users, sinks and bans; `-` reads standard input.
    file: PathBuf,
    /// Only show what would change. Exits with 1 if there is something.
    #[arg(long)]
    diff: bool,
    /// Also remove what a section of the file lacks. A section that is missing removes nothing.
    #[arg(long)]
    prune: bool,
    /// A field that the file leaves out keeps its value, instead of getting its default.
    #[arg(long)]
    merge: bool,
    #[command(flatten)]
    consent: Consent,
}

impl Arguments {
    pub(super) fn run(self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        self.apply(api, json).map_err(|error| match error.exit() {
            // That code means "differs" here.
            Exit::Refused if self.diff => bad_file(&self.file, error),
            _ => error,
        })
    }

    fn apply(&self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        let refused = |why: String| bad_file(&self.file, why + "; nothing was changed");
        let file = File::read(&self.file).map_err(refused)?;
        let mode = Mode {
            prunes: self.prune,
            merges: self.merge,
        };
        let mut plan = Plan::new(&file, &State::for_file(api, &file)?, mode).map_err(refused)?;
        if self.diff && api.get::<Me>("/me", &[])?.role == "viewer" {
            note(
                "warning: with a viewer's token, the node neither checks sinks nor tells what new rights cost",
            );
        } else {
            plan.check_sinks(api)?.map_err(refused)?;
        }
        if !json {
            write(&String::from_iter(
                plan.changes.iter().map(ToString::to_string),
            ))?;
        }
        steps::check(api, &plan)?;
        let costs = costs::of(api, &plan);
        if self.diff {
            costs?
                .iter()
                .for_each(|cost| note(format_args!("warning: {cost}")));
        } else {
            self.consent.check(costs)?;
            steps::take(api, &plan, self.consent)
                .inspect_err(|_| note("some changes may be stored: run the command again"))?;
        }
        if json {
            write(&pretty(
                &json!({ "changes": plan.changes, "applied": !self.diff }),
            ))?;
        }
        note(plan.summary(self.diff));
        Ok(if self.diff && !plan.changes.is_empty() {
            Exit::Refused
        } else {
            Exit::Done
        })
    }
}

pub(super) fn export(api: &Api, json: bool) -> Result<Exit, CtlError> {
    let all = State::whole(api)?.into_file();
    write(&if json {
        pretty(&all)
    } else {
        file::yaml(&all).map_err(|why| api.unexpected(&why))?
    })?;
    Ok(Exit::Done)
}

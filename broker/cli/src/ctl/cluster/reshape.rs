//! `flotte ctl reshape`: changes the number of voters or replicas, and reports progress until the replicas have moved.

use std::time::Duration;

use clap::Args;
use flotte_api::Exit;
use flotte_api::operations::{PlacedGroup, Reshape, Shape};
use flotte_api::output::note;
use flotte_api::status::Status;
use serde_json::{Value, json};

use super::leave::removal_max;
use crate::ctl::backup::transfer::size;
use crate::ctl::costs::{self, Consent};
use crate::ctl::http::{Api, CtlError};
use crate::ctl::{pretty, write};

pub(super) const PATH: &str = "/cluster/shape";
/// The polling interval.
const ASK_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The number of voters in the meta group: 3 or 5.
    #[arg(long, value_name = "N")]
    voters: Option<u32>,
    /// The number of replicas of each session group: 1 to 7.
    #[arg(long, value_name = "N")]
    replication_factor: Option<u32>,
    /// Show the state at once. The replicas move whether or not the command waits.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    consent: Consent,
}

impl Arguments {
    pub(crate) fn run(&self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        let mut answer: Value = if self.voters.or(self.replication_factor).is_some() {
            let asked = Reshape {
                voters: self.voters,
                replication_factor: self.replication_factor,
            };
            self.consent.check(
                api.get(PATH, &[])
                    .map(|now| costs::nodes::of_reshape(&now, &asked)),
            )?;
            let status: Status = api.get("/status", &[])?;
            api.post_within(PATH, &json!(asked), removal_max(&status))?
        } else {
            api.get(PATH, &[])?
        };
        let mut reported = String::new();
        let shape = loop {
            let shape: Shape =
                serde_json::from_value(answer.clone()).map_err(|error| api.unexpected(&error))?;
            if shape.done || self.no_wait {
                break shape;
            }
            let progress = progress(&shape);
            if progress != reported {
                note(&progress);
                reported = progress;
            }
            std::thread::sleep(ASK_EVERY);
            answer = api.get(PATH, &[])?;
        };
        let text = if json { pretty(&answer) } else { shown(&shape) };
        write(&text)?;
        Ok(Exit::Done)
    }
}

fn progress(shape: &Shape) -> String {
    let (done, all) = (shape.groups_done, shape.groups.len());
    let moving = shape.groups.iter().filter(|one| one.moves_from.is_some());
    let state = shape.waits.clone();
    let state = state.unwrap_or_else(|| format!("{} are moving", moving.count()));
    let voters = shape.meta_voters.len();
    format!(
        "the meta group has {voters} voters; {done} of {all} session groups are in place; {state}"
    )
}

fn shown(shape: &Shape) -> String {
    let line = |one: &PlacedGroup| format!("{:<5} {}\n", one.group, placed(one));
    let groups: String = shape.groups.iter().map(line).collect();
    let state = if shape.done {
        "done".into()
    } else {
        progress(shape)
    };
    format!(
        "voters {}, replication factor {}: {state}\nmeta  {}\n{groups}",
        shape.voters,
        shape.replication_factor,
        shape.meta_voters.join(", ")
    )
}

/// One line for each group that is moving.
pub(super) fn moves(shape: &Shape) -> String {
    let moving = shape.groups.iter().filter(|one| one.moves_from.is_some());
    let line = |one: &PlacedGroup| format!("group {}: {}\n", one.group, placed(one));
    moving.map(line).collect()
}

/// The nodes of a group, and how far its move has come.
fn placed(group: &PlacedGroup) -> String {
    let nodes = group.nodes.join(", ");
    let copied = group.copying.map_or_else(String::new, |copying| {
        let (bytes, left) = (copying.bytes, copying.left_bytes);
        let percent = bytes.saturating_sub(left) * 100 / bytes.max(1);
        let (bytes, left) = (size(bytes), size(left));
        format!("; {percent} % of {bytes} copied, {left} left")
    });
    match group.moves_from.as_deref() {
        None => nodes,
        Some([]) => format!("{nodes} (moving)"),
        Some(from) => format!("{nodes} (moving from {}{copied})", from.join(", ")),
    }
}

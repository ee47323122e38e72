//! `flotte ctl recover`: shows what a recovery keeps and loses, asks for confirmation, and waits until the node serves again.

use std::io::BufRead as _;
use std::time::{Duration, Instant};

use clap::Args;
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_api::recovery::{Group, Plan, Recover};
use flotte_api::status::Status;
use flotte_cluster_types::problem::Kind;
use serde_json::{Value, json};

use crate::ctl::http::{Api, CtlError};
use crate::ctl::table::Table;
use crate::ctl::{pretty, readable, write};

/// The timeout for each of plan, order and restart. Each of them may read all data of the node.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The polling interval.
const ASK_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub struct Arguments {
    /// Only show what would be kept and lost. Exits with 1 if the recovery would be refused.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Recover even if other members still answer. A cluster in which every group has a majority is never recovered.
    #[arg(long)]
    force: bool,
}

impl Arguments {
    pub(crate) fn run(&self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        let (answer, plan) = self.ask(api, None)?;
        if !json {
            write(&show(&plan))?;
        } else if self.dry_run || plan.refused.is_some() {
            write(&pretty(&answer))?;
        } else {
            show(&plan).lines().for_each(note);
        }
        if let Some(why) = plan.refused {
            return Err(CtlError::Negative(format!("Refused: {why}")));
        }
        if self.dry_run {
            return Ok(Exit::Done);
        }
        if !self.yes {
            confirm(&plan.node)?;
        }
        let (mut answer, plan) = self.ask(api, Some(&plan))?;
        let cluster_id = wait(api, &plan)?;
        answer["new_cluster_id"] = json!(cluster_id);
        write(&match json {
            true => pretty(&answer),
            false => show_result(&plan, &cluster_id),
        })?;
        Ok(Exit::Done)
    }

    fn ask(&self, api: &Api, confirmed: Option<&Plan>) -> Result<(Value, Plan), CtlError> {
        let asked = json!(Recover {
            confirm: confirmed.map(|plan| plan.node_id.clone()),
            force: self.force,
            keeps_old_data: confirmed.map(|plan| plan.keeps_old_data),
        });
        let answer = api.post_within::<Value>("/recover", &asked, WAIT_MAX);
        let answer = answer.map_err(|error| match error {
            CtlError::Unknown(why) => CtlError::Refused(format!(
                "{why}: if the node has an older version, start this version on its data first"
            )),
            other => other,
        })?;
        let plan = serde_json::from_value(readable(answer.clone()));
        Ok((answer, plan.map_err(|error| api.unexpected(&error))?))
    }
}

fn confirm(node: &str) -> Result<(), CtlError> {
    note(format_args!("Recover {node}? Type `yes` to go on:"));
    let line = std::io::stdin().lock().lines().next();
    match line.and_then(Result::ok) {
        Some(line) if line.trim().eq_ignore_ascii_case("yes") => Ok(()),
        _ => Err(CtlError::Refused(
            "not confirmed, and nothing was changed: type `yes`, or use --yes where there is no terminal".into(),
        )),
    }
}

/// Returns the id of the new cluster once the node is ready.
fn wait(api: &Api, plan: &Plan) -> Result<String, CtlError> {
    let begin = Instant::now();
    let mut last = "the node has not responded since the request".to_owned();
    while begin.elapsed() < WAIT_MAX {
        // The node is unreachable while it restarts.
        if let Ok(status) = api.get::<Status>("/status", &[]) {
            if status.cluster_id != plan.cluster_id && api.ready().is_ok_and(|node| node.ready) {
                return Ok(status.cluster_id);
            }
            let mut problems = status.all_problems().into_iter();
            let failure = problems.find(|problem| problem.is(Kind::RecoveryFailed));
            // The process that took the order may still report an earlier failure.
            if let Some(why) = failure.filter(|_| status.node.incarnation > plan.incarnation) {
                return Err(CtlError::Refused(why.text));
            }
            last = status.problems.join("; ");
        }
        std::thread::sleep(ASK_EVERY);
    }
    Err(CtlError::Refused(format!(
        "not ready after {} s; the order stays in force, so see the log of the node: {last}",
        WAIT_MAX.as_secs()
    )))
}

fn show(plan: &Plan) -> String {
    let node = &plan.node;
    let mut text = format!("Recovery of {node} from cluster {}\n\n", plan.cluster_id);
    text += &show_groups(plan);
    if plan.survivors.len() > 1 {
        let mut table = Table::new(&["SURVIVOR (BEST FIRST)", "GROUPS", "ENTRIES BEHIND"]);
        for one in &plan.survivors {
            let groups = numbers(one.groups.iter().copied());
            table.push(vec![one.name.clone(), groups, one.behind.to_string()]);
        }
        text += &format!("\n{}", table.text());
    }
    let sum = |count: fn(&Group) -> u64| plan.groups.iter().map(count).sum::<u64>();
    text += &format!(
        "\nKept: {} retained messages, {} durable sessions, {} queued messages.\n",
        plan.retained,
        sum(|group| group.sessions),
        sum(|group| group.messages)
    );
    let missing = plan.groups.iter().filter(|group| !group.replica);
    let missing = numbers(missing.map(|group| group.id));
    if !missing.is_empty() {
        text += &format!(
            "Lost: all sessions, queued messages and wills of groups {missing}, which have no replica on {node}. So are the retained \
             messages on their device topics.\n"
        );
    }
    text += "May be lost: all that the cluster acknowledged after the last entry of a group. Delivered messages may come again.\n";
    if plan.unfinished_restore {
        text += "A restore is unfinished. The recovery ends it, and may keep only a part of its backup. To get all of it, restore \
                 the backup into a new cluster instead.\n";
    }
    if !plan.given_up.is_empty() {
        text += &format!(
            "Given up for ever: the data of {}. If they are only cut off from {node}, there will be two clusters.\n",
            plan.given_up.join(", ")
        );
    }
    text + match plan.keeps_old_data {
        true => "The old data of this node stays in its data directory.\n",
        false => {
            "The old data of this node is deleted, because the disk is short of space: this cannot be undone.\n"
        }
    }
}

fn show_groups(plan: &Plan) -> String {
    let mut table = Table::new(&["GROUP", "LAST INDEX", "LAST ENTRY", "KEPT"]);
    for group in &plan.groups {
        let kept = match (group.id, group.replica) {
            (0, _) => format!("{} retained messages", plan.retained),
            (_, true) => format!("{} sessions, {} messages", group.sessions, group.messages),
            (_, false) => "nothing: no replica here".to_owned(),
        };
        let index = group.last_index.map(|index| index.to_string());
        let [index, time] =
            [index, group.last_entry.clone()].map(|cell| cell.unwrap_or("-".into()));
        table.push(vec![group.id.to_string(), index, time, kept]);
    }
    table.text()
}

fn show_result(plan: &Plan, cluster_id: &str) -> String {
    let mut text = format!(
        "\n{} serves clients as the only member of cluster {cluster_id}. Start the other nodes with empty data directories.\n",
        plan.node
    );
    if let Some(aside) = &plan.old_data {
        text += &format!("Delete `{aside}` in the data directory when you no longer need it.\n");
    }
    text
}

fn numbers(all: impl Iterator<Item = u32>) -> String {
    let all: Vec<String> = all.map(|number| number.to_string()).collect();
    all.join(", ")
}

//! The orders that a user types while a cluster with zones runs: `kill` and `start`, each for a zone or a node.

use std::io::{self, BufRead as _};

use flotte_api::output::note;
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;
use tokio::sync::mpsc;

use super::nodes::Nodes;
use super::plan::{NodePlan, Plan};

/// Suggests a zone or a node other than that of the first node, which serves the web page and `ctl`.
pub fn usage(plan: &Plan) -> String {
    let zones = plan.nodes.iter().filter_map(|node| node.zone.as_deref());
    let name = match (zones.max(), plan.nodes.last()) {
        (Some("a"), Some(last)) => &last.name,
        (zone, _) => zone.unwrap_or_default(),
    };
    format!(
        "Type `kill {name}`, and `start {name}` to bring it back. Both take the name of a zone or a node."
    )
}

/// The lines of stdin, if the plan has zones. Otherwise stdin is left alone: it may be the script that has started `dev`.
pub fn lines(plan: &Plan) -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    // The kernel stops a background job that reads from its terminal.
    let is_in_background = tcgetpgrp(io::stdin()).is_ok_and(|group| group != getpgrp());
    if plan.has_zones() && !is_in_background {
        // A blocking task of the runtime would delay the exit until the next line.
        std::thread::spawn(move || {
            let mut lines = io::stdin().lock().lines().map_while(Result::ok);
            let _ = lines.try_for_each(|line| sender.blocking_send(line));
        });
    }
    receiver
}

/// Carries out one line, or says why not.
pub fn obey(line: &str, plan: &Plan, nodes: &mut Nodes) {
    let (verb, name) = match line.split_whitespace().collect::<Vec<_>>()[..] {
        [] => return,
        [verb @ ("kill" | "start"), name] => (verb, name),
        _ => return note(format_args!("flotte dev: {}", usage(plan))),
    };
    let is_meant = |node: &&NodePlan| node.name == name || node.zone.as_deref() == Some(name);
    let meant: Vec<&NodePlan> = plan.nodes.iter().filter(is_meant).collect();
    if meant.is_empty() {
        note(format_args!(
            "flotte dev: there is no zone or node {name:?}"
        ));
    }
    let is_left = |node: &&NodePlan| {
        node.zone.is_some() && !is_meant(node) && nodes.pid_of(&node.name).is_some()
    };
    if verb == "kill"
        && plan.nodes.first().is_some_and(|first| is_meant(&first))
        && let Some(NodePlan { admin, .. }) = plan.nodes.iter().find(is_left)
    {
        note(format_args!(
            "flotte dev: the web page is now at http://{admin}/, and `ctl` needs --url http://{admin}"
        ));
    }
    for node in meant {
        match (verb, nodes.pid_of(&node.name)) {
            ("kill", Some(_)) => nodes.kill_one(&node.name),
            ("kill", None) => note(format_args!("flotte dev: {} does not run", node.name)),
            (_, Some(_)) => note(format_args!("flotte dev: {} still runs", node.name)),
            (_, None) => match nodes.start_one(plan, node) {
                Ok(()) => note(format_args!("flotte dev: {} starts", node.name)),
                Err(error) => note(format_args!("flotte dev: {error}")),
            },
        }
    }
}

//! `flotte ctl leave`: asks a member to leave and reports progress until it has left. `--stay` cancels the request.

use std::time::{Duration, Instant};

use flotte_api::Exit;
use flotte_api::operations::Leave;
use flotte_api::output::note;
use flotte_api::status::{Node, Status};
use flotte_cluster_types::problem::Kind;
use serde_json::{Value, json};

use crate::ctl::costs::{self, Consent};
use crate::ctl::http::{ANSWER_TIMEOUT, Api, CtlError};
use crate::ctl::{pretty, write};

/// The polling interval. A node keeps answering for one second after it has left.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// How long the polled node may be unreachable.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// The minimum time to wait for a leaving member that is down.
const DOWN_MIN: Duration = Duration::from_secs(60);
/// The exit code after Ctrl-C.
const INTERRUPTED: i32 = 130;

/// Sends the request and waits for the result.
pub(crate) fn leave(
    api: &Api,
    json: bool,
    node: Option<String>,
    force: Option<String>,
    stay: bool,
    consent: Consent,
) -> Result<Exit, CtlError> {
    let status: Status = api.get("/status", &[])?;
    let name = force.clone().or(node.clone());
    let name = name.unwrap_or_else(|| status.node.name.clone());
    let is_forced = force.is_some();
    if is_forced {
        consent.check(Ok(costs::nodes::of_removal(&status, &name)))?;
    } else if !stay {
        consent.check(Ok(costs::nodes::of_leave(&status, &name)))?;
    }
    let asked = Leave {
        node: force.or(node),
        force: is_forced,
        stay,
    };
    let limit = match is_forced {
        true => removal_max(&status),
        false => ANSWER_TIMEOUT,
    };
    let answer: Value = api.post_within("/cluster/leave", &json!(asked), limit)?;
    if !is_forced && !stay {
        note_if_interrupted(name.clone());
        wait(api, &name, down_max(&status))?;
    }
    let text = match (json, is_forced, stay) {
        (true, ..) => pretty(&answer),
        (_, true, _) => format!("{name} was removed\n"),
        (.., true) => format!("{name} stays\n"),
        _ => format!("{name} has left the cluster\n"),
    };
    write(&text)?;
    Ok(Exit::Done)
}

/// The timeout of a forced removal: two barriers (each 2 T plus an election), and T for the node's lease to expire.
pub(crate) fn removal_max(status: &Status) -> Duration {
    ANSWER_TIMEOUT + longest_t(status) * 5
}

/// How long to wait for a leaving member that is down. A member without replicas is forgotten after 5 T.
fn down_max(status: &Status) -> Duration {
    DOWN_MIN.max(longest_t(status) * 6)
}

/// The longest `cluster.node_down_after_ms` of all members.
fn longest_t(status: &Status) -> Duration {
    let longest = status.nodes.iter().map(|node| node.down_after_ms).max();
    Duration::from_millis(longest.unwrap_or(0).into())
}

/// The state of a member that was asked to leave, according to one status response.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    /// The node is no longer a member.
    Left,
    /// The node is a member and is not marked as leaving.
    Stays,
    /// The node is leaving. Holds a progress message.
    Leaves(String),
    Down,
    /// The polled node is unreachable or knows no members at the moment.
    Nothing,
}

fn leave_state(status: &Status, name: &str) -> Seen {
    if status.state == "left" && status.node.name == name {
        return Seen::Left;
    }
    let Some(Node { state, leaving, .. }) = status.nodes.iter().find(|node| node.name == name)
    else {
        return match status.nodes.is_empty() {
            true => Seen::Nothing,
            false => Seen::Left,
        };
    };
    if !leaving {
        return Seen::Stays;
    }
    if state == "down" {
        return Seen::Down;
    }
    let mut problems = status.all_problems().into_iter();
    let reported =
        problems.find(|one| one.is(Kind::NodeLeaving) && one.about.as_deref() == Some(name));
    Seen::Leaves(reported.map_or_else(
        || format!("node {name} is leaving the cluster"),
        |one| one.text,
    ))
}

/// Returns when the member has left.
fn wait(api: &Api, name: &str, down_max: Duration) -> Result<(), CtlError> {
    let mut reported = String::new();
    let mut answered = Instant::now();
    let mut down_since = None;
    // Right after the request, the polled node's replica may not show the member as leaving yet.
    let mut was_leaving = false;
    loop {
        let seen = match api.get::<Status>("/status", &[]) {
            Ok(status) => {
                answered = Instant::now();
                leave_state(&status, name)
            }
            Err(CtlError::Unreachable { .. }) if answered.elapsed() < SILENT_MAX => Seen::Nothing,
            Err(CtlError::Unreachable { url, .. }) => {
                let reason = format!(
                    "the node stopped responding; run `flotte ctl nodes` on another node to see whether {name} has left"
                );
                return Err(CtlError::Unreachable { url, reason });
            }
            Err(error) => return Err(error),
        };
        if seen != Seen::Down {
            down_since = None;
        }
        match seen {
            Seen::Left => return Ok(()),
            Seen::Stays if was_leaving => {
                return Err(CtlError::Refused(format!("{name} was asked to stay")));
            }
            Seen::Stays | Seen::Nothing => {}
            Seen::Leaves(progress) => {
                was_leaving = true;
                if reported != progress {
                    note(&progress);
                    reported = progress;
                }
            }
            Seen::Down => {
                was_leaving = true;
                if down_since.get_or_insert_with(Instant::now).elapsed() >= down_max {
                    return Err(CtlError::Refused(format!(
                        "{name} is down and has not handed over its replicas: it continues to leave when it restarts; \
                         `flotte ctl leave --force {name}` removes it without a handover"
                    )));
                }
            }
        }
        std::thread::sleep(ASK_EVERY);
    }
}

/// On Ctrl-C, tells the user that only the wait has stopped and that the node is still leaving.
fn note_if_interrupted(name: String) {
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        // Without a runtime, Ctrl-C still ends the process, but without the message.
        let Ok(runtime) = runtime else { return };
        if runtime.block_on(tokio::signal::ctrl_c()).is_ok() {
            note(format_args!(
                "{name} is still leaving: check with `flotte ctl nodes`, or cancel with `flotte ctl leave --stay {name}`"
            ));
            std::process::exit(INTERRUPTED);
        }
    });
}

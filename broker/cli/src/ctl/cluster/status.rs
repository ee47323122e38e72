//! `flotte ctl status`: the cluster as one node sees it, and the moves that are running.

use std::time::SystemTime;

use flotte_api::status::{Group, Node, Status, Zone};
use flotte_api::troubles::sentences;
use serde_json::Value;

use super::reshape;
use crate::ctl::http::{Api, CtlError};
use crate::ctl::show::{duration, or_dash};
use crate::ctl::table::Table;
use crate::ctl::{Arguments, backlogs};

/// Returns the text to print.
pub(crate) fn run(api: &Api, ctl: &Arguments) -> Result<String, CtlError> {
    let answer: Value = api.get("/status", &[])?;
    let has_moves = answer["moving_groups"].get(0).is_some();
    let mut text = ctl.shown(answer, text)?;
    // The status is worth printing even if the node has stopped meanwhile.
    if has_moves
        && !ctl.json
        && let Ok(shape) = api.get(reshape::PATH, &[])
    {
        text.push_str(&format!("\n{}", ctl.shown(shape, reshape::moves)?));
    }
    Ok(text)
}

/// An overview of the cluster.
pub(crate) fn text(status: &Status) -> String {
    let node = &status.node;
    let lease = status
        .lease_ms_left
        .map_or_else(|| "none".to_owned(), |left| format!("{left} ms left"));
    let mut facts = Table::new(&["cluster", &status.cluster_id]);
    let mut fact = |name: &str, value: String| facts.push(vec![name.to_owned(), value]);
    fact(
        "node",
        format!(
            "{} (id {}, incarnation {})",
            node.name, node.id, node.incarnation
        ),
    );
    fact("version", node.version.clone());
    fact("uptime", duration(node.uptime_s));
    fact("state", status.state.clone());
    fact("lease", lease);
    fact("clients", status.clients.to_string());
    if let Some(memory) = &node.memory {
        fact("memory", memory_text(memory));
    }
    if let Some(budget) = &node.backlog_room {
        fact(
            "backlogs",
            backlogs::budget(budget, status.first_limit.as_ref()),
        );
    }
    if status.feature_level > 0 {
        fact("feature level", feature_level(status));
    }
    if let Some(survival) = &status.survives {
        fact("survives", survival.summary.clone());
        if !survival.zones.is_empty() {
            fact("zones", zones(&survival.zones));
        }
        for warning in &survival.warnings {
            fact("warning", warning.clone());
        }
    }
    for one in &status.unspread {
        fact("not spread", format!("{}. Run: {}", one.what, one.command));
    }
    let mut text = problems(&status.problems, &sentences(&status.recent_problems));
    text.push_str(&facts.text());
    if status.may_be_old {
        text.push_str("\nlast known state; the cluster may have continued without this node:");
    }
    text.push_str(&format!("\n{}", nodes(&status.nodes)));
    text.push('\n');
    text.push_str(&replicas(status));
    text
}

fn memory_text(memory: &flotte_api::status::Memory) -> String {
    let mib = |bytes: Option<u64>| bytes.map_or("none".to_owned(), |b| format!("{} MiB", b >> 20));
    let (mark, limit) = (mib(memory.high_water_bytes), mib(memory.limit_bytes));
    format!(
        "{} MiB (high water {mark}, limit {limit})",
        memory.used_bytes >> 20
    )
}

/// The consensus groups of which the node has a replica.
fn replicas(status: &Status) -> String {
    let mut groups = Table::new(&[
        "GROUP",
        "ROLE",
        "TERM",
        "LEADER",
        "APPLIED",
        "COMMITTED",
        "VOTERS",
        "NOT REACHED",
    ]);
    for group in &status.groups {
        groups.push(vec![
            if group.id == 0 {
                "meta".to_owned()
            } else {
                group.id.to_string()
            },
            group.role.clone(),
            group.term.to_string(),
            or_dash(group.leader.as_deref()),
            group.applied.to_string(),
            group.committed.to_string(),
            voters(group),
            or_dash(list(&group.missing).as_deref()),
        ]);
    }
    groups.text()
}

fn zones(zones: &[Zone]) -> String {
    let zone = |zone: &Zone| format!("{} ({} of {} up)", zone.name, zone.up, zone.nodes);
    zones.iter().map(zone).collect::<Vec<_>>().join(", ")
}

/// The cluster's feature level, and the nodes that prevent a higher level.
fn feature_level(status: &Status) -> String {
    let level = status.feature_level;
    let knows_more = |node: &&Node| node.feature_level > level;
    if !status.nodes.iter().any(|node| knows_more(&node)) {
        return level.to_string();
    }
    let others = status.nodes.iter().filter(|node| !knows_more(node));
    let names: Vec<String> = others.map(|node| node.name.clone()).collect();
    let names = or_dash(list(&names).as_deref());
    format!("{level} (some nodes support a higher level; waiting for: {names})")
}

/// The voters of a group. Shows the old and the new set during a change.
fn voters(group: &Group) -> String {
    let named = |names: &[String]| or_dash(list(names).as_deref());
    match &group.change {
        None => named(&group.voters),
        Some(change) => format!("{} -> {}", named(&change.from), named(&change.to)),
    }
}

/// The problem lines. They are printed first, so an operator does not miss them.
pub(super) fn problems(problems: &[String], recent: &[String]) -> String {
    let lines = problems
        .iter()
        .map(|problem| format!("problem: {problem}\n"));
    let recent = recent
        .iter()
        .map(|problem| format!("recent problem: {problem}\n"));
    let mut text: String = lines.chain(recent).collect();
    if !text.is_empty() {
        text.push('\n');
    }
    text
}

fn list(names: &[String]) -> Option<String> {
    (!names.is_empty()).then(|| names.join(", "))
}

/// The columns of [`node_cells`].
pub(super) const NODE_COLUMNS: [&str; 9] = [
    "NODE",
    "STATE",
    "META",
    "ADDRESS",
    "INCARNATION",
    "SINCE",
    "LEVEL",
    "ID",
    "ZONE",
];

/// The members of the cluster.
fn nodes(nodes: &[Node]) -> String {
    let mut table = Table::new(&NODE_COLUMNS);
    nodes.iter().for_each(|node| table.push(node_cells(node)));
    table.text()
}

pub(super) fn node_cells(node: &Node) -> Vec<String> {
    let role = match (node.leader, node.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    };
    let level = (node.feature_level > 0).then(|| node.feature_level.to_string());
    vec![
        node.name.clone(),
        node_state(node),
        role.to_owned(),
        node.address.clone(),
        node.incarnation.to_string(),
        or_dash(since(node.since.as_deref(), SystemTime::now()).as_deref()),
        or_dash(level.as_deref()),
        node.id.clone(),
        or_dash(node.zone.as_deref()),
    ]
}

/// A timestamp with its age.
fn since(moment: Option<&str>, now: SystemTime) -> Option<String> {
    let moment = moment?;
    let ago = humantime::parse_rfc3339(moment).ok();
    let ago = ago.and_then(|moment| now.duration_since(moment).ok());
    Some(match ago {
        Some(ago) => format!("{moment} ({} ago)", duration(ago.as_secs())),
        None => moment.to_owned(),
    })
}

fn node_state(node: &Node) -> String {
    let mut words = vec![node.state.as_str()];
    words.extend(node.leaving.then_some("leaving"));
    words.extend(node.draining.then_some("draining"));
    words.extend((node.state == "up" && !node.reached).then_some("not reached"));
    words.join(", ")
}

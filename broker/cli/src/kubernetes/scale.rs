//! Makes the members of the cluster match the next size of their StatefulSet, by running `flotte ctl` in the pods that stay.
//! It keeps no state. So the same size finishes an interrupted run, and the former size undoes it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotte_api::output::note;
use flotte_api::status::{Node, Status};

use super::api::{ANSWER_TIMEOUT, ApiServer, HookError};
use super::rollout;

const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The chart gives this annotation to a set that has an autoscaler.
const AUTOSCALED: &str = "flotte/autoscaled";

const AFTER_ROLLBACK: &str = "If this was a rollback, Helm now waits for it: first delete the Secret of this release that has the \
                              label status=pending-rollback";
/// How long the pods of a deleted set may take to answer, or to end.
const ORPHANS_MAX: Duration = Duration::from_secs(30);

/// Who decides the size of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sizing {
    Manual,
    /// The set may be larger than the values say. So a smaller size is outdated, and no wish to remove nodes.
    Autoscaled,
}

/// Returns when no pod above `replicas` is a member. It fails only if the set shrinks: any other upgrade may be the one that
/// repairs a broken cluster. `sizing` is that of the next revision. No node leaves if either revision has an autoscaler.
pub(super) fn prepare(
    api: &ApiServer,
    name: &str,
    replicas: u16,
    sizing: Sizing,
    limit: Duration,
) -> Result<(), HookError> {
    let deadline = Instant::now() + limit;
    rollout::wait(api, name, Instant::now() + limit / 2);
    // An autoscaler may have added a pod during the wait.
    let Some(current) = api.replicas(name)? else {
        note(format_args!("there is no StatefulSet {name} yet"));
        let set = Set {
            name,
            current: replicas.into(),
            replicas: replicas.into(),
            sizing,
        };
        // Its pods may run all the same: to grow the volumes, one deletes only the set.
        return set.check_covers(&set.members_without_set(api, deadline)?);
    };
    // The hook of an older chart may not read the set.
    let live = api.stateful_set(name).unwrap_or_default();
    let was_autoscaled = live["metadata"]["annotations"][AUTOSCALED] == "true";
    let set = Set {
        name,
        current,
        replicas: replicas.into(),
        sizing: if was_autoscaled {
            Sizing::Autoscaled
        } else {
            sizing
        },
    };
    if set.sizing == Sizing::Autoscaled && current > set.replicas {
        return Err(HookError::Refused(format!(
            "{name} has {current} pods, and does not shrink to {replicas} while it has or gets an autoscaler. Upgrade with the \
             values that you want and with replicas={current}. {AFTER_ROLLBACK}"
        )));
    }
    loop {
        match set.advance(api, deadline) {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) if current <= set.replicas => {
                note(format_args!(
                    "{error}; no pod is removed, so this is no obstacle"
                ));
                return Ok(());
            }
            Err(error @ HookError::Refused(_)) => return Err(error),
            Err(error) if Instant::now() + RETRY_AFTER >= deadline => {
                return Err(HookError::Failed(format!(
                    "{name} cannot shrink to {replicas}: {error}. It still has {current} pods. Repeat the upgrade to go on, or \
                     upgrade with {current} replicas to undo it"
                )));
            }
            Err(error) => {
                note(format_args!("{error}; trying again"));
                std::thread::sleep(RETRY_AFTER);
            }
        }
    }
}

fn status_of(api: &ApiServer, pod: &str) -> Result<Status, HookError> {
    let text = api.ctl(pod, &["--json", "status"], ANSWER_TIMEOUT)?;
    serde_json::from_slice(&text)
        .map_err(|why| HookError::Failed(format!("the status of {pod}: {why}")))
}

/// A StatefulSet with its next size.
struct Set<'a> {
    name: &'a str,
    /// The number of pods that it has now.
    current: u64,
    replicas: u64,
    sizing: Sizing,
}

impl Set<'_> {
    /// Takes one step. Returns true if none was left.
    fn advance(&self, api: &ApiServer, deadline: Instant) -> Result<bool, HookError> {
        let status = self.survey(api)?;
        let Some(words) = self.next(&status.nodes)? else {
            note(format_args!("no node of {} has to leave", self.name));
            return Ok(true);
        };
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(HookError::Failed("the time is over".into()));
        }
        note(format_args!("flotte ctl {}", words.join(" ")));
        api.ctl(&status.node.name, &words, left)?;
        Ok(false)
    }

    /// Returns the status of a node that stays and has a quorum. Restarts nodes that stay but have left, so that they join again.
    fn survey(&self, api: &ApiServer) -> Result<Status, HookError> {
        let mut found = Err(HookError::Failed(format!("{} has no pod", self.name)));
        for ordinal in (0..self.replicas.min(self.current)).rev() {
            let pod = format!("{}-{ordinal}", self.name);
            let status = status_of(api, &pod).and_then(|status| {
                if status.state == "left" {
                    note(format_args!("restarting {pod}, which has left but stays"));
                    api.ctl(&pod, &["drain", "--stop"], ANSWER_TIMEOUT)?;
                }
                match status.state == "up" && !status.may_be_old {
                    true => Ok(status),
                    false => Err(HookError::Failed(format!(
                        "{pod} is not ready: {}",
                        status.state
                    ))),
                }
            });
            found = status.or_else(|error| found.or(Err(error)));
        }
        found
    }

    /// The members that the pods of a deleted set know, also without a quorum. Only pods that do not exist mean that there are none.
    fn members_without_set(
        &self,
        api: &ApiServer,
        deadline: Instant,
    ) -> Result<Vec<Node>, HookError> {
        let deadline = deadline.min(Instant::now() + ORPHANS_MAX);
        loop {
            let (mut members, mut failure) = (Vec::new(), None);
            for ordinal in 0..self.replicas {
                match status_of(api, &format!("{}-{ordinal}", self.name)) {
                    Ok(status) => members.extend(status.nodes),
                    Err(HookError::UnknownPod(_)) => {}
                    Err(error) => failure = Some(error),
                }
            }
            match failure.filter(|_| members.is_empty()) {
                None => return Ok(members),
                Some(error) if Instant::now() + RETRY_AFTER >= deadline => {
                    return Err(HookError::Failed(format!(
                        "{} may have more than {} members, and its pods do not say: {error}. If you are sure of that size, repeat \
                         this with --no-hooks. {AFTER_ROLLBACK}",
                        self.name, self.replicas
                    )));
                }
                Some(_) => std::thread::sleep(RETRY_AFTER),
            }
        }
    }

    /// Members that are no pods of the set have no ordinal.
    fn ordinal(&self, member: &Node) -> Option<u64> {
        let rest = member.name.strip_prefix(self.name)?;
        rest.strip_prefix('-')?.parse().ok()
    }

    /// Refuses a new set that would delete the pod of a member.
    fn check_covers(&self, members: &[Node]) -> Result<(), HookError> {
        let last = members.iter().filter_map(|one| self.ordinal(one)).max();
        match last.filter(|last| *last >= self.replicas) {
            None => Ok(()),
            Some(last) => Err(HookError::Refused(format!(
                "{}-{last} is a member of the cluster, so create the StatefulSet with replicas={}. You can shrink it afterwards. {AFTER_ROLLBACK}",
                self.name,
                last + 1
            ))),
        }
    }

    /// The next command for `flotte ctl`, or the reason to wait. Members that are no pods of the set are left alone.
    fn next<'n>(&self, members: &'n [Node]) -> Result<Option<Vec<&'n str>>, HookError> {
        let pods = (members.iter()).filter_map(|node| Some((self.ordinal(node)?, node)));
        let (stay, go): (Vec<_>, Vec<_>) = pods.partition(|(ordinal, _)| *ordinal < self.replicas);
        if let Some((_, node)) = stay.iter().find(|(_, node)| node.leaving) {
            return Ok(Some(vec!["leave", "--stay", &node.name]));
        }
        if self.sizing == Sizing::Autoscaled {
            return Ok(None);
        }
        // Members that are down go first, while the others still form a majority. The last node of a zone goes last.
        let is_down = |node: &Node| node.state != "up";
        let has_mate = |node: &Node| {
            let mates = members.iter().filter(|one| one.zone == node.zone);
            node.zone.is_some() && mates.count() > 1
        };
        let rank = |(at, node): &&(u64, &Node)| (is_down(node), node.leaving, has_mate(node), *at);
        let Some((_, node)) = go.iter().max_by_key(rank) else {
            return Ok(None);
        };
        let goes = |node: &&Node| go.iter().any(|(_, one)| one.name == node.name);
        let rest: Vec<&Node> = members.iter().filter(|node| !goes(node)).collect();
        let costs_a_zone =
            count_zones(members) >= 3 && count_zones(rest.iter().copied()) < rest.len().min(3);
        // A member whose pod is gone already protects nothing.
        if costs_a_zone && self.current > self.replicas {
            return Err(HookError::Refused(format!(
                "{} cannot shrink to {}: the nodes that stay are in too few zones, so the loss of one could stop the cluster. Keep \
                 more nodes. To do without zones, first upgrade with zones.source=none and the present size",
                self.name, self.replicas
            )));
        }
        if let Some((_, down)) = stay.iter().find(|(_, node)| is_down(node)) {
            let why = format!("{} is down and cannot take over replicas", down.name);
            return Err(HookError::Failed(why));
        }
        Ok(Some(match is_down(node) {
            true => vec!["leave", "--force", &node.name],
            false => vec!["leave", &node.name],
        }))
    }
}

/// A node that names no zone is a zone of its own.
fn count_zones<'n>(nodes: impl IntoIterator<Item = &'n Node>) -> usize {
    let zone = |node: &'n Node| node.zone.as_deref().ok_or(&node.name);
    BTreeSet::from_iter(nodes.into_iter().map(zone)).len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(replicas: u64, members: &str) -> String {
        next_with(Sizing::Manual, replicas, members)
    }

    /// `members` are names, each optionally with `@zone`, and then with `:down` or `:leaving`.
    fn nodes(members: &str) -> Vec<Node> {
        let member = |word: &str| {
            let (name, fate) = word.split_once(':').unwrap_or((word, ""));
            let (name, zone) = (name.split('@').next(), name.split('@').nth(1));
            serde_json::from_value(serde_json::json!({
                "name": name, "zone": zone, "id": "1", "incarnation": 1, "address": "", "leader": false, "voter": true,
                "state": if fate == "down" { "down" } else { "up" }, "leaving": fate == "leaving",
            }))
        };
        Vec::from_iter(members.split(' ').map(|word| member(word).unwrap()))
    }

    fn next_with(sizing: Sizing, replicas: u64, members: &str) -> String {
        let members = nodes(members);
        let next = Set {
            name: "f",
            current: members.len() as u64,
            replicas,
            sizing,
        }
        .next(&members);
        next.map_or_else(
            |why| why.to_string(),
            |words| words.unwrap_or_default().join(" "),
        )
    }

    #[test]
    fn only_pods_above_the_new_size_leave_and_only_while_the_others_are_up() {
        for (replicas, members, expected) in [
            (3, "f-0 f-1 f-2", ""),
            (3, "f-0 f-1:down f-2", ""),
            (1, "f-0 f-b-7 f7 other-7", ""),
            (3, "f-0 f-10 f-9", "leave f-10"),
            (1, "f-0 f-1 f-2:leaving", "leave f-2"),
            (1, "f-0 f-1:down f-2", "leave --force f-1"),
            (3, "f-0 f-1 f-2:leaving f-3", "leave --stay f-2"),
            (
                2,
                "f-0 f-1:down f-2",
                "f-1 is down and cannot take over replicas",
            ),
        ] {
            assert_eq!(next(replicas, members), expected, "{members}");
        }
    }

    #[test]
    fn with_an_autoscaler_no_member_leaves_even_if_its_pod_is_gone() {
        let next = |members| next_with(Sizing::Autoscaled, 3, members);
        assert_eq!(next("f-0 f-1 f-2 f-3:down"), "");
        assert_eq!(next("f-0 f-1 f-2:leaving"), "leave --stay f-2");
    }

    #[test]
    fn a_new_set_must_have_a_pod_for_each_member() {
        let set = Set {
            name: "f",
            current: 3,
            replicas: 3,
            sizing: Sizing::Autoscaled,
        };
        assert!(set.check_covers(&nodes("f-0 f-1 f-2 other-7")).is_ok());
        let refusal = set.check_covers(&nodes("f-0 f-1 f-2 f-3 f-4:down"));
        assert!(refusal.unwrap_err().to_string().contains("replicas=5"));
    }

    #[test]
    fn no_node_leaves_if_the_new_size_would_cost_a_zone() {
        for (replicas, members, expected) in [
            (3, "f-0@a f-1@b f-2@c f-3@a", "leave f-3"),
            (3, "f-0@a f-1@a f-2@b f-3@b", "leave f-3"),
            (1, "f-0@a f-1@a f-2@b f-3@c", "leave f-1"),
            (2, "f-0@a f-1@b f-2@c", "leave f-2"),
            (3, "f-0@a f-1@a f-2@b f-3@c f-4@b", "too few zones"),
            (3, "f-0@a f-1@a f-2@b f-3@c:down", "too few zones"),
            (2, "f-0@a f-1@a f-2@b f-3@c", "too few zones"),
        ] {
            let next = next(replicas, members);
            assert!(next.contains(expected), "{members}: {next}");
        }
    }
}

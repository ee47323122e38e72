//! Judges names, ports and listeners as one node sees them. Pure: the caller measures.

use flotte_cluster::handle::NodeStatus;
use flotte_config::Address;

use super::judgement::Judgement;

/// Why a node needs a name.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NameUse {
    Advertised,
    Join,
    Discovery,
}

/// The result of resolving a name.
#[derive(Debug)]
pub(crate) struct Lookup {
    used: NameUse,
    name: String,
    result: Result<(), String>,
}

impl Lookup {
    /// `result` is `None` after a timeout.
    pub fn new(used: NameUse, name: &str, result: Option<Result<(), String>>) -> Self {
        Self {
            used,
            name: name.into(),
            result: result.unwrap_or_else(|| Err("no answer from DNS".into())),
        }
    }
}

/// A name for finding the cluster is needed only at a start, so its failure is a warning.
pub(crate) fn dns(lookups: &[Lookup]) -> Vec<Judgement> {
    let failed = lookups.iter().filter_map(|Lookup { used, name, result }| {
        let why = result.as_ref().err()?;
        let (key, judge): (_, fn(&str, String, String) -> Judgement) = match used {
            NameUse::Advertised => ("a member's `cluster.advertise`", Judgement::fail),
            NameUse::Join => ("`cluster.join`", Judgement::warn),
            NameUse::Discovery => ("`cluster.discover_dns`", Judgement::warn),
        };
        let finding = format!("the name {name} in {key} does not resolve: {why}");
        let advice =
            format!("check the name's records and the resolver of this machine, or correct {key}");
        Some(judge("dns", finding, advice))
    });
    let names: Vec<&str> = lookups.iter().map(|lookup| &*lookup.name).collect();
    or_else(
        failed.collect(),
        match names.is_empty() {
            true => Judgement::ok("dns", "no names are in use, only IP addresses"),
            false => Judgement::ok("dns", format!("all names resolve: {}", names.join(", "))),
        },
    )
}

/// `probes` has the result of a new connection to each other member.
pub(crate) fn ports(probes: &[(&NodeStatus, Result<(), String>)]) -> Vec<Judgement> {
    let failed = probes.iter().filter_map(|(node, result)| {
        let (name, address, why) = (&node.name, &node.address, result.as_ref().err()?);
        let finding = format!("a new connection to node {name} at {address} fails: {why}");
        let advice = format!(
            "check that {name} runs, that its `cluster.advertise` leads to its `cluster.bind`, and that no firewall blocks the port"
        );
        Some(match node.up && node.connected {
            true => Judgement::warn("ports", finding + "; an older connection is still open", advice),
            false => Judgement::fail("ports", finding, advice).about(name),
        })
    });
    let names: Vec<&str> = probes.iter().map(|(node, _)| &*node.name).collect();
    or_else(
        failed.collect(),
        match names.is_empty() {
            true => Judgement::ok("ports", "there is no other member to connect to"),
            false => Judgement::ok(
                "ports",
                format!("the cluster ports of {} answer", names.join(", ")),
            ),
        },
    )
}

/// `None` unless this node advertises a loopback address beside a member that may be on another machine.
pub(crate) fn loopback(advertised: &str, members: &[NodeStatus]) -> Option<Judgement> {
    let is_loopback = |address: &str| address.parse().is_ok_and(|it: Address| it.is_loopback());
    let distant = members.iter().find(|node| !is_loopback(&node.address))?;
    is_loopback(advertised).then(|| {
        let finding = format!(
            "this node advertises {advertised}, which other machines cannot reach, but node {} is at {}",
            distant.name, distant.address
        );
        let advice = "set `cluster.bind` and `cluster.advertise` to an address that all nodes reach, and restart the node";
        Judgement::warn("ports", finding, advice)
    })
}

pub(crate) struct Listener {
    /// The name and the address.
    pub name: String,
    /// It has reached its `max_connections`.
    pub is_full: bool,
}

pub(crate) fn listeners(are_open: bool, all: &[Listener]) -> Judgement {
    let names = |meant: fn(&&Listener) -> bool| {
        let names: Vec<&str> = all.iter().filter(meant).map(|one| &*one.name).collect();
        names.join(", ")
    };
    let (all, full) = (names(|_| true), names(|one| one.is_full));
    if !are_open {
        let advice = "they open when the node is up: `flotte ctl status` says what it waits for";
        Judgement::fail(
            "ports",
            format!("the listeners are not open: {all}"),
            advice,
        )
    } else if !full.is_empty() {
        let advice = "raise `max_connections` of the listener, or add a node";
        Judgement::warn(
            "ports",
            format!("these listeners are full, and refuse new clients: {full}"),
            advice,
        )
    } else {
        Judgement::ok("ports", format!("the listeners are open: {all}"))
    }
}

fn or_else(failed: Vec<Judgement>, ok: Judgement) -> Vec<Judgement> {
    if failed.is_empty() { vec![ok] } else { failed }
}

#[cfg(test)]
mod tests {
    use flotte_api::nodes::Verdict::{self, Fail, Warn};

    use super::super::members::tests::member;
    use super::*;

    fn verdicts(all: &[Judgement]) -> Vec<Verdict> {
        all.iter().map(|one| one.verdict).collect()
    }

    #[test]
    fn only_an_advertised_name_is_needed_while_the_node_runs() {
        let found = dns(&[
            Lookup::new(NameUse::Advertised, "a", Some(Ok(()))),
            Lookup::new(NameUse::Advertised, "b", None),
            Lookup::new(NameUse::Join, "c", Some(Err("no such name".into()))),
        ]);
        assert_eq!(verdicts(&found), [Fail, Warn]);
        assert!(
            found[1]
                .finding
                .ends_with("c in `cluster.join` does not resolve: no such name")
        );
    }

    #[test]
    fn a_blocked_port_is_a_warning_while_an_older_connection_lasts() {
        let (open, mut lost) = (member("n2"), member("n3"));
        lost.connected = false;
        let blocked = || Err("no answer".to_owned());
        let found = ports(&[(&open, blocked()), (&lost, blocked()), (&open, Ok(()))]);
        assert_eq!(verdicts(&found), [Warn, Fail]);
    }

    #[test]
    fn loopback_is_wrong_only_beside_other_addresses() {
        let at = |address: &str| NodeStatus {
            address: address.into(),
            ..member("n2")
        };
        let (near, far) = ([at("localhost:1"), at("[::1]:2")], [at("192.0.2.1:7883")]);
        assert!(loopback("127.0.0.1:7883", &near).is_none());
        assert!(loopback("192.0.2.2:7883", &far).is_none());
        assert_eq!(loopback("127.0.0.1:7883", &far).unwrap().verdict, Warn);
    }

    #[test]
    fn closed_and_full_listeners_are_reported() {
        let one = |is_full| {
            let name = "mqtt".into();
            [Listener { name, is_full }]
        };
        assert_eq!(listeners(true, &one(false)).verdict, Verdict::Ok);
        assert_eq!(listeners(true, &one(true)).verdict, Warn);
        assert_eq!(listeners(false, &one(false)).verdict, Fail);
    }
}

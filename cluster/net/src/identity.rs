//! The identity of a node (id, cluster and incarnation) and the handshake checks. This module opens no connections.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::Hello;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Version of the protocol between nodes. A peer with a different version is rejected.
pub const PROTOCOL: u32 = 4;

/// Ends the refusal of a call from this very process, which has the address of a former member.
pub(super) const CALLED_ITSELF: &str = "has called itself";

/// Part of the refusal of a call that is meant for another node.
pub(super) const ANSWERS_WHERE: &str = "answers where";

/// The identity that this node sends in handshakes. The cluster id and the incarnation may change at run time. Each change causes
/// a new handshake with all peers.
#[derive(Debug)]
pub struct Identity {
    node_id: NodeId,
    name: String,
    /// `host:port` of the cluster port, as others reach it.
    advertise: String,
    /// Empty if the node names no zone.
    zone: String,
    /// The address of the cluster port, unless it is bound to all addresses.
    ip: Option<IpAddr>,
    claims: watch::Sender<Claims>,
    /// The highest feature level that this node supports.
    known: FeatureLevel,
    /// A random number that identifies this process.
    process: u64,
    /// The cluster's feature level, or 0 if unknown. A change needs no new handshake, because all current members support it.
    cluster_level: AtomicU32,
    /// The last durable record of the journal.
    pub(super) synced: Arc<AtomicU64>,
    /// `None` if peers need not check the age of this node's disk.
    synced_at_start: Mutex<Option<u64>>,
}

/// The part of an identity that changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claims {
    /// 0 until the node belongs to a cluster.
    pub cluster_id: u64,
    /// The incarnation of the node. It increases at every start.
    pub incarnation: u64,
}

impl Identity {
    /// Creates an identity. Its name and address never change.
    pub fn new(node_id: NodeId, name: &str, advertise: &str, claims: Claims) -> Self {
        Self {
            node_id,
            name: name.to_owned(),
            advertise: advertise.to_owned(),
            zone: String::new(),
            ip: None,
            claims: watch::Sender::new(claims),
            known: FeatureLevel::KNOWN,
            process: 0,
            cluster_level: AtomicU32::new(0),
            synced: Arc::default(),
            synced_at_start: Mutex::default(),
        }
    }

    /// Sets the highest feature level that this node supports.
    pub fn knowing(self, known: FeatureLevel) -> Self {
        Self { known, ..self }
    }

    /// Sets the zone of this node.
    pub fn in_zone(self, zone: String) -> Self {
        Self { zone, ..self }
    }

    /// Sets the address to which the cluster port is bound.
    pub fn bound_to(self, ip: IpAddr) -> Self {
        let ip = Some(ip).filter(|ip| !ip.is_unspecified());
        Self { ip, ..self }
    }

    /// Sets the random number that identifies this process.
    pub fn of_process(self, process: u64) -> Self {
        Self { process, ..self }
    }

    /// Makes this node report how far its journal is synced.
    pub fn with_journal(self, synced: Arc<AtomicU64>) -> Self {
        let synced_at_start = Mutex::new(Some(synced.load(Ordering::Acquire)));
        Self {
            synced,
            synced_at_start,
            ..self
        }
    }

    /// Makes peers accept this process even if its journal began below what they have seen.
    pub fn trust_disk(&self) {
        self.synced_at_start.lock().take();
    }

    /// The random number that identifies this process.
    pub fn process(&self) -> u64 {
        self.process
    }

    /// Stores the cluster's feature level for future handshakes.
    pub fn set_cluster_level(&self, level: FeatureLevel) {
        self.cluster_level.store(level.number(), Ordering::Relaxed);
    }

    pub fn node_id(&self) -> NodeId {
        self.node_id
    }

    /// The cluster this node belongs to; 0 for none.
    pub fn cluster_id(&self) -> u64 {
        self.claims.borrow().cluster_id
    }

    /// The current incarnation of this node.
    pub fn incarnation(&self) -> u64 {
        self.claims.borrow().incarnation
    }

    /// Makes this node a member of a cluster.
    pub fn set_cluster_id(&self, cluster_id: u64) {
        self.change(|claims| claims.cluster_id = cluster_id);
    }

    pub fn set_incarnation(&self, incarnation: u64) {
        self.change(|claims| claims.incarnation = incarnation);
    }

    fn change(&self, edit: impl FnOnce(&mut Claims)) {
        self.claims.send_if_modified(|claims| {
            let before = *claims;
            edit(claims);
            *claims != before
        });
    }

    /// Subscribes to changes of the claims. The current value counts as seen.
    pub fn watch(&self) -> watch::Receiver<Claims> {
        self.claims.subscribe()
    }

    /// The current handshake of this node.
    pub fn hello(&self) -> Hello {
        let claims = *self.claims.borrow();
        Hello {
            cluster_id: claims.cluster_id,
            node_id: self.node_id.0,
            incarnation: claims.incarnation,
            name: self.name.clone(),
            advertise: self.advertise.clone(),
            protocol: PROTOCOL,
            feature_level: self.known.number(),
            cluster_level: self.cluster_level.load(Ordering::Relaxed),
            meant_for: 0,
            synced_at_start: *self.synced_at_start.lock(),
            paces: true,
            process: self.process,
            zone: self.zone.clone(),
            ip: self.ip.map(|ip| ip.to_string()).unwrap_or_default(),
        }
    }

    /// A handshake addressed to `callee`. Any other node that has taken over the address rejects it.
    pub fn hello_to(&self, callee: NodeId) -> Hello {
        Hello {
            meant_for: callee.0,
            ..self.hello()
        }
    }
}

/// The identity that a peer sent in the handshake of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    pub node_id: NodeId,
    /// 0 while the peer belongs to no cluster.
    pub cluster_id: u64,
    pub incarnation: u64,
    pub process: u64,
    pub name: String,
    pub advertise: String,
}

impl From<Hello> for PeerIdentity {
    fn from(hello: Hello) -> Self {
        Self {
            node_id: NodeId(hello.node_id),
            cluster_id: hello.cluster_id,
            incarnation: hello.incarnation,
            process: hello.process,
            name: hello.name,
            advertise: hello.advertise,
        }
    }
}

/// Checks that two nodes may communicate. They need the same protocol and different ids, and must not belong to different
/// clusters. Each must support the feature level of the other's cluster. The error names both nodes and can be sent to the peer.
pub fn check(ours: &Hello, theirs: &Hello) -> Result<(), String> {
    let (us, them) = (Named(ours), Named(theirs));
    if theirs.protocol != ours.protocol {
        return Err(format!(
            "{them} speaks version {} of the protocol between nodes, {us} version {}",
            theirs.protocol, ours.protocol
        ));
    }
    if theirs.node_id == 0 {
        return Err(format!("{them} sent no node id to {us}"));
    }
    if theirs.node_id == ours.node_id {
        return Err(format!("{them} has the same node id as {us}"));
    }
    if theirs.cluster_id != ours.cluster_id && theirs.cluster_id != 0 && ours.cluster_id != 0 {
        return Err(format!(
            "{them} belongs to another cluster ({:016x}) than {us} ({:016x})",
            theirs.cluster_id, ours.cluster_id
        ));
    }
    check_level(&them, theirs, &us, ours)?;
    check_level(&us, ours, &them, theirs)
}

/// Checks that the first node supports the feature level of the second node's cluster.
fn check_level(
    one: &Named<'_>,
    hello: &Hello,
    other: &Named<'_>,
    others: &Hello,
) -> Result<(), String> {
    let known = FeatureLevel::from_wire(hello.feature_level);
    let used = FeatureLevel::from_wire(others.cluster_level);
    if known < used {
        return Err(format!(
            "{one} knows feature level {known}, and the cluster of {other} uses level {used}: {one} needs a newer version"
        ));
    }
    Ok(())
}

/// Checks an inbound handshake: the caller must belong to a cluster and must address this node. Otherwise a stream meant for a
/// previous node at this address would replace the caller's valid stream to this node.
pub fn check_caller(ours: &Hello, theirs: &Hello) -> Result<(), String> {
    if theirs.node_id == ours.node_id && theirs.process == ours.process {
        let (us, former) = (Named(ours), NodeId(theirs.meant_for));
        return Err(format!(
            "{us} has the address of node {former}, and {CALLED_ITSELF}"
        ));
    }
    check(ours, theirs)?;
    if theirs.cluster_id == 0 {
        return Err(format!(
            "{} belongs to no cluster: it may only probe {}",
            Named(theirs),
            Named(ours)
        ));
    }
    match theirs.meant_for {
        0 => Ok(()),
        meant => check_node_id(theirs, ours, NodeId(meant)),
    }
}

/// Checks the reply to an outbound handshake. It must come from the `expected` node.
pub fn check_callee(ours: &Hello, theirs: &Hello, expected: NodeId) -> Result<(), String> {
    check(ours, theirs)?;
    check_node_id(ours, theirs, expected)
}

fn check_node_id(caller: &Hello, callee: &Hello, expected: NodeId) -> Result<(), String> {
    if callee.node_id != expected.0 {
        return Err(format!(
            "{} {ANSWERS_WHERE} {} expects node {expected}",
            Named(callee),
            Named(caller)
        ));
    }
    Ok(())
}

/// Formats a node for error messages.
pub(super) struct Named<'a>(pub &'a Hello);

impl fmt::Display for Named<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The name comes from the network and ends up in logs, so escape and truncate it.
        let name: String = self.0.name.chars().take(64).collect();
        write!(f, "node {} ({name:?})", NodeId(self.0.node_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(node_id: u64, cluster_id: u64) -> Hello {
        let claims = Claims {
            cluster_id,
            incarnation: 1,
        };
        Identity::new(NodeId(node_id), "n", "h:1", claims).hello()
    }

    #[test]
    fn unknown_cluster_is_accepted_on_either_side() {
        assert_eq!(check(&hello(1, 0), &hello(2, 7)), Ok(()));
        assert_eq!(check(&hello(1, 7), &hello(2, 0)), Ok(()));
        assert_eq!(check(&hello(1, 7), &hello(2, 7)), Ok(()));
    }

    #[test]
    fn a_node_without_a_cluster_may_probe_but_not_open_a_stream() {
        let why = check_caller(&hello(1, 7), &hello(2, 0)).expect_err("a stream");
        assert!(why.contains("belongs to no cluster"), "{why}");
        assert_eq!(check_caller(&hello(1, 0), &hello(2, 7)), Ok(()));
    }

    #[test]
    fn wrong_cluster_names_both_sides() {
        let text = check(&hello(1, 0xa), &hello(2, 0xb)).expect_err("another cluster");
        assert!(
            text.contains("node 0000000000000002") && text.contains("000000000000000b"),
            "{text}"
        );
        assert!(
            text.contains("node 0000000000000001") && text.contains("000000000000000a"),
            "{text}"
        );
    }

    #[test]
    fn wrong_node_protocol_or_own_id_is_refused() {
        assert!(check_callee(&hello(1, 7), &hello(3, 7), NodeId(2)).is_err());
        assert!(check(&hello(1, 7), &hello(1, 7)).is_err());
        assert!(check(&hello(1, 7), &hello(0, 7)).is_err());
        let newer = Hello {
            protocol: PROTOCOL + 1,
            ..hello(2, 7)
        };
        assert!(check(&hello(1, 7), &newer).is_err());
    }

    #[test]
    fn a_node_below_the_cluster_level_is_refused_by_both_sides() {
        let claims = Claims {
            cluster_id: 7,
            incarnation: 1,
        };
        let of = |id: u64, known: u32, used: u32| {
            let identity = Identity::new(NodeId(id), "n", "h:1", claims);
            let identity = identity.knowing(FeatureLevel::from_wire(known));
            if used > 0 {
                identity.set_cluster_level(FeatureLevel::from_wire(used));
            }
            identity.hello()
        };
        let (old, new) = (of(1, 1, 0), of(2, 3, 2));
        for refused in [check(&old, &new), check(&new, &old)] {
            let text = refused.expect_err("level 2 is used");
            let what = "node 0000000000000001 (\"n\") knows feature level 1, and the cluster of node 0000000000000002";
            assert!(text.starts_with(what), "{text}");
            assert!(text.contains("uses level 2"), "{text}");
        }
        assert_eq!(check(&of(1, 2, 0), &new), Ok(()));
        assert_eq!(check(&of(1, 1, 1), &of(2, 3, 1)), Ok(()), "a mixed cluster");
        let silent = Hello {
            feature_level: 0,
            ..hello(1, 7)
        };
        assert_eq!(
            check(&silent, &of(2, 3, 1)),
            Ok(()),
            "a version without feature levels"
        );
    }

    #[test]
    fn only_a_real_change_is_announced() {
        let claims = Claims {
            cluster_id: 0,
            incarnation: 1,
        };
        let identity = Identity::new(NodeId(1), "a", "h:1", claims);
        let watch = identity.watch();
        identity.set_cluster_id(0);
        assert!(!watch.has_changed().expect("alive"));
        identity.set_cluster_id(9);
        assert!(watch.has_changed().expect("alive"));
        assert_eq!(identity.hello().cluster_id, 9);
    }
}

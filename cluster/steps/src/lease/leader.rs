//! The steps of the meta leader for leases, without IO. They feed the [`LeaseTable`] and the [`Relay`] from requests and from the
//! meta state, and turn their decisions into responses and Down commands.

use std::collections::BTreeSet;
use std::time::Duration;

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_proto::renew_response::Result as Response;
use flotte_proto::{Down, LaggingReplica, Lease, RenewRequest, RenewResponse};

use super::relay::Relay;
use super::table::{Answer, LeaseTable, Renewal, Timing, UpNode};

/// Runs on every node, but grants leases only on the meta leader. `T` identifies a caller. Poll after every `handle_*`.
pub struct LeaseLeader<T> {
    me: NodeId,
    table: LeaseTable<(NodeId, T)>,
    relay: Relay,
    leader: Option<NodeId>,
    term_led: Option<u64>,
    /// The Downs of this term: the proposing incarnation and the target. A proposal is lost when the term or the incarnation ends.
    declared: BTreeSet<(NodeRef, NodeRef)>,
    /// The members whose disk was full at their last renewal. A node that is Down stays here: a full disk may be the cause.
    full: BTreeSet<NodeId>,
    /// The replicas that each node reported as behind or stalled in its last renewal.
    behind: Vec<(NodeId, LaggingReplica)>,
    /// This node had an Up incarnation at the last tick.
    is_up: bool,
    /// How often to call [`Self::handle_tick`].
    pub tick: Duration,
    /// The same while this node watches no other: it does not lead, or is alone. Renewals have this period, too.
    pub slow_tick: Duration,
}

impl<T> LeaseLeader<T> {
    pub fn new(me: NodeId, down_after: Duration) -> Self {
        let down_after_ns = u64::try_from(down_after.as_nanos()).unwrap_or(u64::MAX);
        let timing = Timing {
            down_after_ns,
            stall_ns: down_after_ns / 4,
        };
        LeaseLeader {
            me,
            table: LeaseTable::new(me, timing),
            relay: Relay::default(),
            leader: None,
            term_led: None,
            declared: BTreeSet::new(),
            full: BTreeSet::new(),
            behind: Vec::new(),
            is_up: false,
            tick: down_after / 20,
            slow_tick: down_after / 8,
        }
    }

    /// Records the meta leader and the term, as the local replica sees them.
    pub fn handle_leader(&mut self, leader: Option<NodeId>, term: u64, now_ns: u64) {
        self.leader = leader.filter(|leader| *leader != self.me);
        let term_led = (leader == Some(self.me)).then_some(term);
        // Reset on each new term: another node may have led and granted leases in between.
        if std::mem::replace(&mut self.term_led, term_led) != term_led {
            (self.relay, self.declared, self.full, self.behind) = Default::default();
            self.table.handle_leadership(false, now_ns);
            self.table.handle_leadership(term_led.is_some(), now_ns);
        }
    }

    /// Reads the members from the local replica.
    pub fn handle_meta(&mut self, meta: &MetaState, now_ns: u64) {
        let up = meta.up_members().map(|(node, member)| UpNode {
            node,
            down_after_ns: u64::from(member.down_after_ms) * 1_000_000,
        });
        let up: Vec<UpNode> = up.collect();
        let expelled = meta.members().iter().filter(|(_, member)| member.expelled);
        let expelled: Vec<NodeId> = expelled.map(|(id, _)| *id).collect();
        self.relay.keep(|id| up.iter().any(|up| up.node.node == id));
        self.declared.retain(|(_, target)| meta.is_up(*target));
        self.full.retain(|id| meta.members().contains_key(id));
        self.behind
            .retain(|(reporter, _)| up.iter().any(|up| up.node.node == *reporter));
        self.table.handle_members(&up, meta.index(), now_ns);
        self.table.handle_expelled(&expelled);
    }

    pub fn handle_request(&mut self, mut request: RenewRequest, caller: T) {
        self.relay.take(&mut request);
        let node = NodeRef::new(request.node_id, request.incarnation);
        let node_id = request.node_id;
        self.behind.retain(|(reporter, _)| *reporter != node.node);
        let own = request
            .behind
            .iter()
            .map(|&group| LaggingReplica { node_id, group });
        let reported = own.chain(request.stalled.drain(..));
        self.behind.extend(reported.map(|one| (node.node, one)));
        if request.full {
            self.full.insert(node.node);
        } else {
            self.full.remove(&node.node);
        }
        self.table.handle_renewal(Renewal {
            node,
            applied: request.applied,
            unreachable: request.unreachable.into_iter().map(NodeId).collect(),
            ticket: (node.node, caller),
        });
    }

    /// Tells whether to start a ReadIndex. It replaces the ReadIndex in flight, whose result must not be reported.
    pub fn poll_read(&mut self, now_ns: u64) -> bool {
        self.table.poll_read(now_ns)
    }

    /// Handles the result of the ReadIndex. `index` is `None` if this node no longer leads.
    pub fn handle_read(&mut self, index: Option<u64>, meta: &MetaState, now_ns: u64) {
        self.handle_meta(meta, now_ns);
        self.table.handle_read(index, now_ns);
    }

    /// Tells whether to hand over the meta group, because the others cannot call this node. `answers` tells whether this node
    /// can call a peer. The other `voters` must be able to elect a leader without this node. Call it before each tick.
    pub fn poll_resign(
        &mut self,
        voters: &[NodeId],
        answers: impl Fn(NodeId) -> bool,
        now_ns: u64,
    ) -> bool {
        let others = voters.iter().filter(|id| **id != self.me && answers(**id));
        // After a restart of all nodes, nobody renews until the leader has its state time. That takes T if a node stays away,
        // and each new leader would begin to wait again.
        self.is_up
            && self.term_led.is_some()
            && others.count() * 2 > voters.len()
            && self.table.poll_resign(answers, now_ns)
    }

    /// Returns the commands that `proposer`, this node's Up incarnation, must propose. They are valid only in this term, because
    /// a later leader may renew the lease.
    pub fn handle_tick(&mut self, proposer: Option<NodeRef>, now_ns: u64) -> Vec<Down> {
        self.is_up = proposer.is_some();
        let condemned = self.table.handle_tick(now_ns).into_iter();
        let downs = condemned.filter_map(|node| {
            self.declared.insert((proposer?, node)).then_some(Down {
                node_id: node.node.0,
                incarnation: node.incarnation,
                term: self.term_led?,
                cut: self.table.is_cut(node.node),
                seen_index: 0,
            })
        });
        downs.collect()
    }

    /// The nodes whose lease may still run. Empty unless this node leads.
    pub fn leased(&self, now_ns: u64) -> impl Iterator<Item = NodeId> {
        self.table.leased(now_ns)
    }

    pub fn poll_responses(&mut self) -> Vec<(T, RenewResponse)> {
        let answers = self.table.poll_answers().into_iter();
        let responses = answers.map(|((node, caller), answer)| {
            let result = Some(match answer {
                Answer::Lease {
                    read_index,
                    lowest_applied,
                } => Response::Lease(Lease {
                    read_index,
                    lowest_applied,
                    kicks: self.relay.for_node(node),
                    kicked: self.relay.kicked(),
                    behind: self.behind.iter().map(|(_, one)| *one).collect(),
                    full: self.full.iter().map(|id| id.0).collect(),
                    sightings: Vec::new(),
                }),
                Answer::Down => Response::Down(true),
                Answer::NotLeader => Response::NotLeader(self.leader.map_or(0, |id| id.0)),
            });
            (caller, RenewResponse { result })
        });
        responses.collect()
    }
}

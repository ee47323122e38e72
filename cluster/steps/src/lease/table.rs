//! The meta leader's side of all leases. It answers a renewal after a ReadIndex that began after the renewal arrived, and it
//! decides which nodes are Down. One state machine does both, so a condemned node gets no lease, not even from a ReadIndex in
//! flight. Pure: times are arguments, `handle_*` are inputs, and `poll_*` are outputs.
//!
//! ```text
//!            renewal answered (deadline moves)
//!               +----+
//!               v    |   T without an answer              Down applied
//!   Up ------> watched ---------------------> condemned ---------------> (gone)
//!               |  the node gets no more leases if it has not applied an index received T ago, is expelled,
//!               |  or is chosen to go Down because a link has been cut for T
//!               +-----------> shunned ------ T later --^
//! ```

use std::collections::BTreeMap;

use flotte_cluster_types::id::{NodeId, NodeRef};

use super::cuts::Cuts;

/// How often in one term the leader tries to resign before it declares the silent nodes Down.
const RESIGNATIONS_MAX: u32 = 3;
/// From this many Up nodes on, renewals wait for the next tick and share its round. Otherwise each would start its own.
const PACED_FROM: usize = 5;

/// Lease timing, in ns.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// This node's T. A node is Down this long after its last sign of life, or after its own T if that is longer.
    pub down_after_ns: u64,
    /// A longer gap between ticks means that our timer stalled. A longer ReadIndex means that the quorum stalled.
    pub stall_ns: u64,
}

/// A node that is Up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UpNode {
    pub node: NodeRef,
    /// The node's own T, which sets the length of its leases, or 0 if unknown.
    pub down_after_ns: u64,
}

/// A renewal that waits for its answer.
#[derive(Debug)]
pub struct Renewal<T> {
    /// The renewing node.
    pub node: NodeRef,
    /// The meta index that the node has applied.
    pub applied: u64,
    /// The peers that the node cannot reach.
    pub unreachable: Vec<NodeId>,
    /// The handle for sending the answer.
    pub ticket: T,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Answer {
    /// Grants the lease, valid once `read_index` is applied. Every Up node has applied at least `lowest_applied`.
    Lease {
        /// The result of a ReadIndex that began after the renewal arrived.
        read_index: u64,
        /// The lowest applied index of all Up nodes, or 0 until all of them have reported.
        lowest_applied: u64,
    },
    /// This incarnation is not Up.
    Down,
    /// This node is not the meta leader, could not confirm its leadership, or withholds the lease.
    NotLeader,
}

/// Leases of all nodes, at the meta leader.
#[derive(Debug)]
pub struct LeaseTable<T> {
    timing: Timing,
    me: NodeId,
    leading: bool,
    watched: BTreeMap<NodeId, Watch>,
    /// Meta index up to which `watched` holds every node that is Up.
    members_index: u64,
    /// Renewals that wait for the next ReadIndex.
    arrived: Vec<Renewal<T>>,
    /// The start time of the ReadIndex in flight, and the renewals that it will answer.
    reading: Option<(u64, Vec<Renewal<T>>)>,
    answers: Vec<(T, Answer)>,
    last_tick_ns: u64,
    /// A renewal in `arrived` must not wait for the next tick.
    is_due: bool,
    cuts: Cuts,
    resignations: u32,
}

#[derive(Debug)]
struct Watch {
    incarnation: u64,
    /// The longer of our T and the node's own T. They can differ, because T is changed one node at a time.
    down_after_ns: u64,
    /// The latest of: the last granted renewal, the node's Up, our election, and a stall of our timer or of the quorum.
    sign_ns: u64,
    /// The time of the last lease in this term.
    granted_ns: Option<u64>,
    applied: u64,
    /// An index from a lease answer that the node has not applied yet, and the time of that answer.
    owes: Option<(u64, u64)>,
    condemned: bool,
    /// The node must go Down even if it keeps renewing.
    expelled: bool,
    /// The node must go Down because its link to another node is cut.
    cut: bool,
}

impl<T> LeaseTable<T> {
    /// A table that does not lead yet.
    pub fn new(me: NodeId, timing: Timing) -> Self {
        LeaseTable {
            timing,
            me,
            leading: false,
            watched: BTreeMap::new(),
            members_index: 0,
            arrived: Vec::new(),
            reading: None,
            answers: Vec::new(),
            last_tick_ns: 0,
            is_due: false,
            cuts: Cuts::default(),
            resignations: 0,
        }
    }

    /// Records that this node gained or lost the meta leadership.
    pub fn handle_leadership(&mut self, leading: bool, now_ns: u64) {
        self.leading = leading;
        self.resignations = 0;
        self.last_tick_ns = now_ns;
        self.cuts.clear();
        for watch in self.watched.values_mut() {
            *watch = Watch {
                expelled: watch.expelled,
                ..Watch::new(watch.incarnation, watch.down_after_ns, now_ns)
            };
        }
        if !leading {
            let waiting = self
                .arrived
                .drain(..)
                .chain(self.reading.take().into_iter().flat_map(|(_, read)| read));
            self.answers
                .extend(waiting.map(|renewal| (renewal.ticket, Answer::NotLeader)));
        }
    }

    /// Sets the members that must go Down even if they keep renewing. They get no more leases.
    pub fn handle_expelled(&mut self, expelled: &[NodeId]) {
        for (node, watch) in &mut self.watched {
            watch.expelled = expelled.contains(node);
        }
    }

    /// Sets the nodes that are Up according to this node's replica, which has applied `index`.
    pub fn handle_members(&mut self, up: &[UpNode], index: u64, now_ns: u64) {
        self.members_index = index;
        self.watched.retain(|node, watch| {
            let incarnation = watch.incarnation;
            let node = NodeRef {
                node: *node,
                incarnation,
            };
            up.iter().any(|up| up.node == node)
        });
        // A report about an earlier incarnation says nothing about the new one.
        self.cuts.retain(|node| self.watched.contains_key(&node));
        for up in up {
            let t_ns = up.down_after_ns.max(self.timing.down_after_ns);
            self.watched
                .entry(up.node.node)
                .or_insert_with(|| Watch::new(up.node.incarnation, t_ns, now_ns));
        }
    }

    /// Handles a node's request to renew its lease.
    pub fn handle_renewal(&mut self, renewal: Renewal<T>) {
        if !self.leading {
            self.answers.push((renewal.ticket, Answer::NotLeader));
        } else if self.known(renewal.node).is_none() {
            self.answers.push((renewal.ticket, Answer::Down));
        } else {
            self.arrived.push(renewal);
        }
    }

    /// Returns `true` if the caller must start a ReadIndex for the waiting renewals. Only one is in flight at a time.
    pub fn poll_read(&mut self, now_ns: u64) -> bool {
        if self.reading.is_some() || self.arrived.is_empty() {
            return false;
        }
        let can_wait = |renewal: &Renewal<T>| {
            let watch = self.watched.get(&renewal.node.node);
            watch.is_some_and(|watch| watch.can_wait(self.timing, now_ns))
        };
        if !self.is_due && self.watched.len() >= PACED_FROM && self.arrived.iter().all(can_wait) {
            return false;
        }
        self.is_due = false;
        self.reading = Some((now_ns, std::mem::take(&mut self.arrived)));
        true
    }

    /// Handles the result of the ReadIndex. `index` is `None` if leadership could not be confirmed.
    pub fn handle_read(&mut self, index: Option<u64>, now_ns: u64) {
        let Some((_, renewals)) = self.reading.take() else {
            return;
        };
        for renewal in &renewals {
            let node = renewal.node.node;
            self.cuts.handle_report(node, &renewal.unreachable, now_ns);
            if let Some(watch) = self.watched.get_mut(&node) {
                watch.applied = watch.applied.max(renewal.applied);
                watch.settle();
            }
        }
        let lowest_applied = self
            .watched
            .values()
            .map(|watch| watch.applied)
            .min()
            .unwrap_or(0)
            // A node may serve under a lease from the previous leader before its Up is applied here. So beyond the index applied
            // here, the set of Up nodes is unknown.
            .min(self.members_index);
        for renewal in renewals {
            let answer = match (index, self.known(renewal.node)) {
                (_, None) => Answer::Down,
                (None, _) => Answer::NotLeader,
                // Withhold the lease, so that it expires before the node is declared Down.
                (Some(_), Some(watch))
                    if watch.condemned || watch.expelled || watch.cut || watch.shunned(now_ns) =>
                {
                    Answer::NotLeader
                }
                (Some(read_index), Some(watch)) => {
                    watch.answered(read_index, now_ns);
                    Answer::Lease {
                        read_index,
                        lowest_applied,
                    }
                }
            };
            self.answers.push((renewal.ticket, answer));
        }
    }

    /// Advances time. Returns the nodes to declare Down, and repeats them on each tick until they are Down.
    pub fn handle_tick(&mut self, now_ns: u64) -> Vec<NodeRef> {
        let is_late = |since_ns| now_ns.saturating_sub(since_ns) > self.timing.stall_ns;
        // Without a quorum no renewal can be granted, so that time must not count as silence of a node.
        let stalled = is_late(self.last_tick_ns)
            || self
                .reading
                .as_ref()
                .is_some_and(|(since, _)| is_late(*since));
        self.last_tick_ns = now_ns;
        self.is_due = !self.arrived.is_empty();
        if !self.leading {
            return Vec::new();
        }
        if stalled {
            self.cuts.clear();
        }
        self.cut_off(now_ns);
        let mut down = Vec::new();
        for (node, watch) in &mut self.watched {
            if stalled {
                watch.stalled(now_ns);
            }
            // The leader never declares itself Down: it would have to hand over leadership first.
            if *node != self.me && now_ns.saturating_sub(watch.sign_ns) >= watch.down_after_ns {
                watch.condemned = true;
                down.push(NodeRef {
                    node: *node,
                    incarnation: watch.incarnation,
                });
            }
        }
        down
    }

    /// Tells whether this leader should hand over the meta group, because the others cannot call it: most of them answer its
    /// calls, but their leases have run out. They then get another T to renew. Call it before each tick.
    pub fn poll_resign(&mut self, answers: impl Fn(NodeId) -> bool, now_ns: u64) -> bool {
        let me = self.me;
        let is_unheard = |node: &NodeId, watch: &Watch| {
            let is_silent = now_ns.saturating_sub(watch.sign_ns) >= watch.down_after_ns / 4 * 3;
            let is_refused = watch.condemned || watch.expelled || watch.cut;
            *node != me && is_silent && !is_refused && answers(*node)
        };
        let unheard = self.watched.iter().filter(|(id, one)| is_unheard(id, one));
        let others = self.watched.len().saturating_sub(1);
        let is_due = unheard.count() > (others / 2).max(1);
        if !self.leading || !is_due || self.resignations >= RESIGNATIONS_MAX {
            return false;
        }
        self.resignations += 1;
        for watch in self.watched.values_mut() {
            watch.stalled(now_ns);
        }
        true
    }

    /// Answers to be sent.
    pub fn poll_answers(&mut self) -> Vec<(T, Answer)> {
        std::mem::take(&mut self.answers)
    }

    /// Chooses the nodes to take Down for cut links. The links of a node that is already chosen no longer count.
    fn cut_off(&mut self, now_ns: u64) {
        // Cut links are reported with lease renewals, so the wait uses the longest T of all nodes.
        let longest = self.watched.values().map(|watch| watch.down_after_ns);
        let t_ns = longest.max().unwrap_or(self.timing.down_after_ns);
        // A healthy node renews several times within T/2.
        let is_fresh = |watch: &Watch| {
            !watch.cut && now_ns.saturating_sub(watch.sign_ns) < watch.down_after_ns / 2
        };
        let heard = |node| self.watched.get(&node).is_some_and(is_fresh);
        for victim in self.cuts.victims(self.me, t_ns, heard) {
            let watch = self.watched.entry(victim);
            watch.and_modify(|watch| watch.cut = true);
        }
    }

    /// The nodes whose lease may still run. Empty unless this node leads.
    pub fn leased(&self, now_ns: u64) -> impl Iterator<Item = NodeId> {
        let runs =
            move |watch: &Watch| now_ns.saturating_sub(watch.sign_ns) < watch.down_after_ns / 4 * 3;
        let leased = self
            .watched
            .iter()
            .filter(move |(_, watch)| self.leading && runs(watch));
        leased.map(|(node, _)| *node)
    }

    /// Tells whether a node was chosen to go Down because of a cut link.
    pub fn is_cut(&self, node: NodeId) -> bool {
        self.watched.get(&node).is_some_and(|watch| watch.cut)
    }

    fn known(&mut self, node: NodeRef) -> Option<&mut Watch> {
        self.watched
            .get_mut(&node.node)
            .filter(|watch| watch.incarnation == node.incarnation)
    }
}

impl Watch {
    fn new(incarnation: u64, down_after_ns: u64, now_ns: u64) -> Self {
        Watch {
            incarnation,
            down_after_ns,
            sign_ns: now_ns,
            granted_ns: None,
            applied: 0,
            owes: None,
            condemned: false,
            expelled: false,
            cut: false,
        }
    }

    fn answered(&mut self, read_index: u64, now_ns: u64) {
        (self.sign_ns, self.granted_ns) = (now_ns, Some(now_ns));
        if self.owes.is_none() && read_index > self.applied {
            self.owes = Some((read_index, now_ns));
        }
    }

    /// Tells whether the node got a lease so lately that its renewal can wait for a tick.
    fn can_wait(&self, timing: Timing, now_ns: u64) -> bool {
        let is_recent = |at_ns| now_ns.saturating_sub(at_ns) < timing.down_after_ns / 4;
        self.granted_ns.is_some_and(is_recent)
    }

    fn stalled(&mut self, now_ns: u64) {
        if !self.condemned {
            self.sign_ns = now_ns;
            self.owes = self.owes.map(|(index, _)| (index, now_ns));
        }
    }

    fn settle(&mut self) {
        if self.owes.is_some_and(|(index, _)| index <= self.applied) {
            self.owes = None;
        }
    }

    /// Tells whether the node has still not applied an index that it received T ago. It gets no more leases and is Down T later.
    fn shunned(&self, now_ns: u64) -> bool {
        self.owes
            .is_some_and(|(_, since_ns)| now_ns.saturating_sub(since_ns) >= self.down_after_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: u64 = 1_000;
    const ME: NodeRef = NodeRef {
        node: NodeId(1),
        incarnation: 1,
    };
    const OTHER: NodeRef = NodeRef {
        node: NodeId(2),
        incarnation: 3,
    };

    /// Gives all nodes the table's T.
    fn served(up: &[NodeRef]) -> Vec<UpNode> {
        let served = |node: &NodeRef| UpNode {
            node: *node,
            down_after_ns: T,
        };
        up.iter().map(served).collect()
    }

    /// A table for which OTHER has its own T.
    fn table_of(down_after_ns: u64) -> LeaseTable<&'static str> {
        let mut table = table();
        table.handle_members(&served(&[ME]), u64::MAX, 0);
        let up = [ME, OTHER].map(|node| UpNode {
            node,
            down_after_ns: if node == OTHER { down_after_ns } else { T },
        });
        table.handle_members(&up, u64::MAX, 0);
        table
    }

    /// The first tick at which a node is declared Down.
    fn down_at(table: &mut LeaseTable<&'static str>, from: u64) -> Option<u64> {
        let mut ticks = (from..from + 20 * T).step_by(50);
        ticks.find(|now| !table.handle_tick(*now).is_empty())
    }

    fn table() -> LeaseTable<&'static str> {
        let mut table = LeaseTable::new(
            ME.node,
            Timing {
                down_after_ns: T,
                stall_ns: T / 4,
            },
        );
        table.handle_leadership(true, 0);
        table.handle_members(&served(&[ME, OTHER]), u64::MAX, 0);
        table
    }

    fn renew(
        table: &mut LeaseTable<&'static str>,
        node: NodeRef,
        applied: u64,
        ticket: &'static str,
    ) {
        table.handle_renewal(Renewal {
            node,
            applied,
            unreachable: Vec::new(),
            ticket,
        });
    }

    #[test]
    fn a_leader_that_nobody_can_call_tries_to_resign_before_it_declares_them_down() {
        let first_down_and_resignations = |answering: &[u64]| {
            let mut table = table();
            let up = served(&[ME, OTHER, NodeRef::new(3, 1)]);
            table.handle_members(&up, u64::MAX, 0);
            let mut resignations = 0;
            let down_at = (0..20 * T).step_by(50).find(|now| {
                let answers = |node: NodeId| answering.contains(&node.0);
                resignations += u32::from(table.poll_resign(answers, *now));
                !table.handle_tick(*now).is_empty()
            });
            (down_at, resignations)
        };
        assert_eq!(first_down_and_resignations(&[2, 3]), (Some(3_250), 3));
        assert_eq!(first_down_and_resignations(&[2]), (Some(T), 0));
    }

    fn tick_to(table: &mut LeaseTable<&'static str>, from: u64, to: u64) -> Vec<NodeRef> {
        (from..=to)
            .step_by(50)
            .flat_map(|now| table.handle_tick(now))
            .collect()
    }

    #[test]
    fn a_renewal_is_answered_by_a_read_begun_after_it_arrived() {
        let mut table = table();
        renew(&mut table, OTHER, 5, "first");
        assert!(table.poll_read(0));
        renew(&mut table, OTHER, 5, "second");
        assert!(!table.poll_read(0), "one at a time");
        table.handle_read(Some(7), 10);
        let lease = |read_index| Answer::Lease {
            read_index,
            lowest_applied: 0,
        };
        assert_eq!(table.poll_answers(), [("first", lease(7))]);
        assert!(table.poll_read(0));
        renew(&mut table, ME, 6, "mine");
        table.handle_read(Some(8), 20);
        assert_eq!(table.poll_answers(), [("second", lease(8))]);
        assert!(table.poll_read(0));
        table.handle_read(Some(8), 30);
        assert_eq!(
            table.poll_answers(),
            [(
                "mine",
                Answer::Lease {
                    read_index: 8,
                    lowest_applied: 5
                }
            )]
        );
    }

    #[test]
    fn a_silent_node_is_down_after_t_and_not_before() {
        let mut table = table();
        assert!(tick_to(&mut table, 50, 950).is_empty());
        assert_eq!(table.handle_tick(1_000), [OTHER], "never itself");
    }

    #[test]
    fn a_condemned_node_gets_no_lease_from_a_read_in_flight() {
        let mut table = table();
        tick_to(&mut table, 50, 950);
        renew(&mut table, OTHER, 5, "late");
        assert!(table.poll_read(950));
        assert_eq!(table.handle_tick(1_000), [OTHER]);
        table.handle_read(Some(9), 1_001);
        assert_eq!(table.poll_answers(), [("late", Answer::NotLeader)]);
        assert_eq!(table.handle_tick(1_050), [OTHER], "until it is applied");
        table.handle_members(&served(&[ME]), u64::MAX, 1_060);
        assert!(table.handle_tick(1_100).is_empty());
        renew(&mut table, OTHER, 5, "down");
        assert_eq!(table.poll_answers(), [("down", Answer::Down)]);
    }

    /// A node's lease lasts 0.75 of its own T. Here T was raised on that node first.
    #[test]
    fn a_node_whose_own_t_is_longer_is_waited_for_as_long() {
        assert_eq!(
            down_at(&mut table_of(3 * T), 50),
            Some(3 * T),
            "since its Up"
        );
        assert_eq!(
            down_at(&mut table_of(T / 2), 50),
            Some(T),
            "never shorter than ours"
        );
        assert_eq!(down_at(&mut table_of(0), 50), Some(T), "it did not say");

        let mut elected = table_of(3 * T);
        tick_to(&mut elected, 50, 500);
        elected.handle_leadership(false, 500);
        elected.handle_leadership(true, 600);
        assert_eq!(
            down_at(&mut elected, 650),
            Some(600 + 3 * T),
            "since an election"
        );

        let mut stalled = table_of(3 * T);
        assert!(stalled.handle_tick(5 * T).is_empty());
        assert_eq!(
            down_at(&mut stalled, 5 * T + 50),
            Some(8 * T),
            "since a stall"
        );

        let mut answered = table_of(3 * T);
        tick_to(&mut answered, 50, 500);
        renew(&mut answered, OTHER, 5, "x");
        answered.poll_read(500);
        answered.handle_read(Some(9), 500);
        assert_eq!(
            down_at(&mut answered, 550),
            Some(500 + 3 * T),
            "since an answer"
        );

        let mut expelled = table_of(3 * T);
        expelled.handle_expelled(&[OTHER.node]);
        assert_eq!(
            down_at(&mut expelled, 50),
            Some(3 * T),
            "it serves on till then"
        );
    }

    #[test]
    fn a_stall_of_our_own_timer_counts_as_a_sign_of_all() {
        let mut table = table();
        assert!(table.handle_tick(5_000).is_empty());
        assert!(tick_to(&mut table, 5_050, 5_950).is_empty());
        assert_eq!(table.handle_tick(6_000), [OTHER]);
    }

    #[test]
    fn time_without_a_quorum_does_not_count_as_silence() {
        let mut table = table();
        tick_to(&mut table, 50, 500);
        table.handle_renewal(Renewal {
            node: ME,
            applied: 5,
            unreachable: vec![OTHER.node],
            ticket: "me",
        });
        assert!(table.poll_read(500));
        assert!(tick_to(&mut table, 550, 5_000).is_empty());
        table.handle_read(Some(9), 5_000);
        assert!(tick_to(&mut table, 5_050, 5_950).is_empty());
        assert!(!table.is_cut(OTHER.node));
        assert_eq!(table.handle_tick(6_000), [OTHER], "it is silent since");
    }

    #[test]
    fn a_node_stays_condemned_while_there_is_no_quorum() {
        let mut table = table();
        assert_eq!(tick_to(&mut table, 50, 1_000), [OTHER]);
        renew(&mut table, ME, 5, "me");
        assert!(table.poll_read(1_000));
        let notified = tick_to(&mut table, 1_050, 1_500);
        assert!(notified.len() == 10 && notified.iter().all(|node| *node == OTHER));
    }

    #[test]
    fn an_election_restarts_the_timers() {
        let mut table = table();
        tick_to(&mut table, 50, 900);
        table.handle_leadership(false, 900);
        renew(&mut table, OTHER, 5, "x");
        assert_eq!(table.poll_answers(), [("x", Answer::NotLeader)]);
        table.handle_leadership(true, 950);
        assert!(tick_to(&mut table, 1_000, 1_900).is_empty());
        assert_eq!(table.handle_tick(1_950), [OTHER]);
    }

    #[test]
    fn losing_leadership_answers_all_that_wait() {
        let mut table = table();
        renew(&mut table, OTHER, 5, "reading");
        table.poll_read(0);
        renew(&mut table, OTHER, 5, "arrived");
        table.handle_leadership(false, 10);
        let answers = table.poll_answers();
        assert_eq!(answers.len(), 2);
        assert!(
            answers
                .iter()
                .all(|(_, answer)| *answer == Answer::NotLeader)
        );
        table.handle_read(Some(9), 11);
        assert!(
            table.poll_answers().is_empty(),
            "the read of a former leader answers nobody"
        );
    }

    #[test]
    fn a_node_that_renews_but_does_not_apply_is_taken_down() {
        let mut table = table();
        let mut down = Vec::new();
        for now in (50..=3_000).step_by(50) {
            renew(&mut table, OTHER, 5, "slow");
            renew(&mut table, ME, 100, "me");
            table.poll_read(now);
            table.handle_read(Some(100), now);
            let leased = table
                .poll_answers()
                .iter()
                .any(|(t, a)| *t == "slow" && matches!(a, Answer::Lease { .. }));
            assert_eq!(leased, now < 50 + T, "at {now}");
            down.extend(table.handle_tick(now).into_iter().map(|node| (now, node)));
        }
        assert_eq!(
            down.first(),
            Some(&(2_000, OTHER)),
            "T after its last answer"
        );
    }

    #[test]
    fn a_cut_link_takes_one_node_down_unless_a_node_is_silent() {
        const THIRD: NodeRef = NodeRef {
            node: NodeId(3),
            incarnation: 1,
        };
        for is_silent in [false, true] {
            let mut table = table();
            table.handle_members(&served(&[ME, OTHER, THIRD]), u64::MAX, 0);
            let mut down = Vec::new();
            for now in (50..=3_000).step_by(50) {
                renew(&mut table, ME, 9, "me");
                if !is_silent {
                    renew(&mut table, OTHER, 9, "other");
                }
                table.handle_renewal(Renewal {
                    node: THIRD,
                    applied: 9,
                    unreachable: vec![OTHER.node],
                    ticket: "third",
                });
                table.poll_read(now);
                table.handle_read(Some(9), now);
                down.extend(table.handle_tick(now));
            }
            down.dedup();
            assert_eq!(down, [OTHER], "silent: {is_silent}");
            assert_eq!(table.is_cut(OTHER.node), !is_silent);
            assert!(!table.is_cut(THIRD.node));
        }
    }

    #[test]
    fn a_cut_counts_only_up_to_its_latest_report() {
        let third = NodeRef::new(3, 1);
        let mut table = table();
        table.handle_members(&served(&[ME, OTHER, third]), u64::MAX, 0);
        for now in (50..=T + 100).step_by(50) {
            if now <= T * 3 / 4 {
                renew(&mut table, OTHER, 9, "other");
                table.handle_renewal(Renewal {
                    node: third,
                    applied: 9,
                    unreachable: vec![OTHER.node],
                    ticket: "third",
                });
            }
            renew(&mut table, ME, 9, "me");
            table.poll_read(now);
            table.handle_read(Some(9), now);
            assert_eq!(table.handle_tick(now), []);
        }
        assert!(!table.is_cut(OTHER.node) && !table.is_cut(third.node));
    }

    /// The leader cannot call OTHER until `reached_at`. OTHER is silent, and comes Up again at `up_at`.
    fn is_cut_after_a_restart(up_at: u64, reached_at: u64) -> bool {
        let (mut table, newer) = (table(), NodeRef::new(2, 4));
        for now in (50..=3 * T).step_by(50) {
            if now == up_at {
                table.handle_members(&served(&[ME, newer]), u64::MAX, now);
            }
            table.handle_tick(now);
            if now >= up_at {
                renew(&mut table, newer, 9, "other");
            }
            table.handle_renewal(Renewal {
                node: ME,
                applied: 9,
                unreachable: Vec::from_iter((now < reached_at).then_some(OTHER.node)),
                ticket: "me",
            });
            table.poll_read(now);
            table.handle_read(Some(9), now);
        }
        table.is_cut(OTHER.node)
    }

    #[test]
    fn the_time_in_which_a_node_was_away_is_no_cut() {
        assert!(!is_cut_after_a_restart(T + 200, T + 200));
        assert!(!is_cut_after_a_restart(T / 4, T + 200));
        assert!(is_cut_after_a_restart(T / 4, 2 * T), "a cut of its own");
    }

    #[test]
    fn a_newer_incarnation_is_watched_in_place_of_the_older() {
        let mut table = table();
        let newer = NodeRef {
            incarnation: 4,
            ..OTHER
        };
        tick_to(&mut table, 50, 500);
        table.handle_members(&served(&[ME, newer]), u64::MAX, 500);
        renew(&mut table, OTHER, 5, "old");
        assert_eq!(table.poll_answers(), [("old", Answer::Down)]);
        assert!(tick_to(&mut table, 550, 1_450).is_empty());
        assert_eq!(table.handle_tick(1_500), [newer]);
    }

    #[test]
    fn a_node_whose_up_is_not_applied_here_counts_too() {
        let mut table = table();
        table.handle_members(&served(&[ME]), 5, 0);
        renew(&mut table, ME, 9, "me");
        table.poll_read(0);
        table.handle_read(Some(9), 10);
        let lease = Answer::Lease {
            read_index: 9,
            lowest_applied: 5,
        };
        assert_eq!(
            table.poll_answers(),
            [("me", lease)],
            "another node may have come Up with index 6"
        );
    }

    #[test]
    fn renewals_of_a_large_cluster_share_the_round_of_a_tick_unless_a_lease_is_old() {
        let mut table = table();
        let up: Vec<NodeRef> = (3..6)
            .map(|id| NodeRef::new(id, 1))
            .chain([ME, OTHER])
            .collect();
        table.handle_members(&served(&up), u64::MAX, 0);
        renew(&mut table, OTHER, 0, "the first of the term");
        assert!(table.poll_read(0));
        table.handle_read(Some(0), 0);
        renew(&mut table, OTHER, 0, "in time");
        assert!(!table.poll_read(T / 8));
        table.handle_tick(T / 6);
        assert!(table.poll_read(T / 6));
        table.handle_read(Some(0), T / 6);
        renew(&mut table, OTHER, 0, "late");
        assert!(table.poll_read(T / 2));
    }

    #[test]
    fn the_rounds_of_an_idle_cluster_do_not_grow_with_its_nodes() {
        const TICK: u64 = T / 20;
        const EVERY: u64 = T / 8;
        for count in [6, 24, 96] {
            let mut table = table();
            let up = Vec::from_iter((1..=count).map(|id| NodeRef::new(id, 1)));
            table.handle_members(&served(&up), u64::MAX, 0);
            let (mut rounds, mut leases) = (0, 0);
            for now in 0..11 * T {
                // No two nodes renew at the same time.
                for node in up.iter().filter(|one| one.node.0 == now % EVERY) {
                    renew(&mut table, *node, 0, "idle");
                }
                if now % TICK == 0 {
                    assert_eq!(table.handle_tick(now), []);
                }
                if table.poll_read(now) {
                    table.handle_read(Some(0), now);
                    rounds += u64::from(now >= T);
                }
                leases += table.poll_answers().len() as u64;
            }
            assert!(rounds <= 10 * T / TICK, "{count} nodes: {rounds} rounds");
            assert!(
                leases >= count * 10 * T / EVERY,
                "{count} nodes: {leases} leases"
            );
        }
    }
}

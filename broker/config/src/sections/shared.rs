//! `[shared]`: which member of a shared subscription receives a message.

use crate::load::section::section;
use crate::values::value::choice;

choice! {
    /// How the receiving member is chosen.
    Strategy {
        /// Each member in turn, across all nodes.
        RoundRobin = "round-robin",
        /// A random member.
        Random = "random",
        /// The member with the fewest messages in flight.
        LeastInflight = "least-inflight",
        /// A member on this node, if there is one.
        LocalFirst = "local-first",
        /// By the publisher's client id.
        HashClient = "hash-client",
        /// By the topic.
        HashTopic = "hash-topic",
        /// The same member until it leaves.
        Sticky = "sticky",
    }
}

section! {
    /// Which member of a shared subscription receives a message. The publisher's node chooses a node, weighted by the number of
    /// connected members. That node chooses one of its members. A member that has a full queue or does not read is skipped if
    /// another member can take the message. Use the same value on all nodes.
    /// If any member has a durable session, QoS 1 and 2 messages wait in one cluster-wide queue until a member has room. Members
    /// then take turns, with these exceptions: "least-inflight" chooses the member with the fewest messages in flight,
    /// "hash-client" chooses by publisher, "hash-topic" by topic, and "sticky" the member that has been connected longest.
    /// A topic waits for its member, and other topics pass.
    /// Under every strategy, a member loses its place if it acknowledges nothing for ten seconds while messages wait for it. With
    /// a cluster-wide queue, a member with a full window also loses it when that queue is half full and another member is idle.
    /// With lanes, a silent member may first be sent further messages, and then keeps its place for about 25 seconds.
    "shared" {
        /// "round-robin": each member in turn, across the cluster. "random": a random member.
        /// "least-inflight": the member with the fewest unacknowledged messages. The node is chosen by the unacknowledged QoS 1
        /// messages that this node has sent to each node (otherwise in turn).
        /// "local-first": the members on the publisher's node in turn; like "round-robin" if that node has none.
        /// "hash-client", "hash-topic": all messages of one publisher, or of one topic, go to the same member from every node.
        /// Few assignments change when members join or leave.
        /// "sticky": each node sends its clients' messages to one member until that member leaves. Nodes may share a member.
        strategy: Strategy = Strategy::RoundRobin;
        /// The shared subscriptions whose queue gets a lane in each session group, so that all nodes share its load. Each entry is
        /// the NAME in `$share/NAME/FILTER`, and may have the wildcards `*` and `?`. Other queues get lanes if the cluster has more
        /// nodes than `cluster.replication_factor`, and their first durable member takes at least 16 messages at a time.
        /// Lanes keep the order of each publisher, but not the order between publishers. The limits of the queue apply to each
        /// lane. With "sticky", no queue has lanes.
        lanes: Vec<String> = Vec::new();
        /// A queue without lanes gets them when the cluster has had more nodes than `cluster.replication_factor` for this long, if
        /// each of its durable members would have begun a queue with lanes. A queue from a backup, or from before 0.6.0, waits for
        /// `flotte ctl shares lanes`. 0: all queues wait for that. Use the same value on all nodes.
        lanes_after_s: u64 = 600, in 0..=315_360_000;
        /// The shared subscriptions whose queue never gets lanes, in the same form. It overrules `lanes`.
        no_lanes: Vec<String> = Vec::new();
    }
}

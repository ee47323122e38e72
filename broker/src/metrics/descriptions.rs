//! What each metric means, as the help text of `/metrics`.

use metrics::{describe_counter, describe_gauge, describe_histogram};

/// Describes all metrics to the recorder that is installed.
pub(super) fn describe() {
    super::process::describe();
    describe_clients();
    describe_messages();
    describe_cluster();
}

fn describe_clients() {
    describe_gauge!("flotte_connections", "Connections, by listener");
    describe_counter!("flotte_connects_total", "CONNECTs, by result");
    describe_counter!("flotte_disconnects_total", "Ended connections, by reason");
    describe_gauge!(
        "flotte_sessions",
        "Sessions held by this node, by kind and state"
    );
    describe_gauge!("flotte_kept_sessions", "Sessions kept by the replicas here");
    describe_gauge!(
        "flotte_kept_wills_bytes",
        "Wills and identifiers kept there"
    );
    describe_gauge!(
        "flotte_subscriptions",
        "Subscriptions of the sessions of this node"
    );
    describe_counter!(
        "flotte_subscriptions_refused_total",
        "Subscriptions refused for a limit, by reason"
    );
    describe_counter!(
        "flotte_auth_total",
        "Decisions about clients, by method and result"
    );
    describe_counter!(
        "flotte_acl_denied_total",
        "What clients were not allowed to do, by action"
    );
    describe_counter!(
        "flotte_tls_handshakes_failed_total",
        "Connections that ended before their TLS session stood, with an error"
    );
    describe_counter!(
        "flotte_packets_too_large_total",
        "Packets above mqtt.max_packet_size, for which their clients were closed"
    );
    describe_gauge!(
        "flotte_auth_waiting",
        "Clients that wait for the verification of their password"
    );
    describe_histogram!(
        "flotte_auth_wait_seconds",
        "How long clients waited for the verification of their password"
    );
}

fn describe_messages() {
    describe_counter!(
        "flotte_publishes_abandoned_total",
        "Publishes behind a retained one that were dropped after their client had left"
    );
    describe_counter!(
        "flotte_packets_total",
        "Packets from and to clients, by direction and type"
    );
    describe_counter!(
        "flotte_publishes_held_total",
        "Publishes after which nothing more was read from their client for a while, by reason"
    );
    describe_counter!(
        "flotte_retained_refused_total",
        "Messages that were not retained, by reason"
    );
    describe_histogram!(
        "flotte_publish_ack_seconds",
        "From the arrival of a publish to its PUBACK or PUBREC, by QoS; one publish in 64"
    );
    describe_histogram!(
        "flotte_publish_deliver_seconds",
        "From the arrival of a publish until it was written to its subscribers on the same node, by QoS; one publish in 64"
    );
    describe_gauge!("flotte_routes", "Routes in the cluster, by kind");
    describe_gauge!(
        "flotte_shared_queued",
        "Messages of shared subscriptions that the groups led by this node keep until a member has them"
    );
    describe_gauge!(
        "flotte_shared_oldest_seconds",
        "How long the oldest of these has waited"
    );
    describe_gauge!(
        "flotte_retained_messages",
        "Retained messages in the cluster"
    );
    describe_gauge!(
        "flotte_retained_bytes",
        "Their topics, properties and payloads in bytes"
    );
    describe_gauge!(
        "flotte_retained_coming_messages",
        "Large retained messages of which parts have come"
    );
    describe_gauge!(
        "flotte_retained_coming_bytes",
        "What they will add to the bytes of retained messages"
    );
    describe_counter!(
        "flotte_messages_received_total",
        "PUBLISHes from clients, by QoS"
    );
    describe_counter!(
        "flotte_messages_sent_total",
        "PUBLISHes to clients, repetitions included, by QoS"
    );
    describe_counter!("flotte_bytes_total", "Bytes from and to clients");
    describe_counter!(
        "flotte_copies_accepted_total",
        "Copies (message, matched session) taken in"
    );
    describe_counter!("flotte_copies_delivered_total", "Copies delivered");
    describe_counter!(
        "flotte_copies_expired_total",
        "Copies that expired before they were sent"
    );
    describe_counter!("flotte_copies_dropped_total", "Copies dropped, by reason");
    describe_gauge!("flotte_copies_queued", "Copies held, in flight included");
    describe_gauge!(
        "flotte_queues_nearly_full",
        "Queues with more than 80 % of the messages or bytes that they may hold"
    );
    describe_gauge!(
        "flotte_kept_coming_messages",
        "Messages of which parts have come into the session groups that this node leads"
    );
    describe_gauge!("flotte_kept_coming_bytes", "Their bytes");
    describe_counter!(
        "flotte_messages_unmatched_total",
        "Messages that matched nobody"
    );
    describe_counter!(
        "flotte_link_dropped_total",
        "QoS 0 messages that a full link dropped"
    );
    describe_counter!(
        "flotte_publishes_acked_early_total",
        "Publishes that were acknowledged before a majority of the replicas had them, as durability.ack says"
    );
}

fn describe_cluster() {
    describe_counter!(
        "flotte_control_frames_sent_total",
        "Frames to and answers for other nodes, of all groups together"
    );
    describe_counter!(
        "flotte_control_messages_sent_total",
        "Requests and answers in those frames"
    );
    describe_histogram!(
        "flotte_fsync_seconds",
        "Time of an fdatasync of the journal"
    );
    describe_gauge!(
        "flotte_disk_free_bytes",
        "What may still be written to the volume of the data directory"
    );
    describe_gauge!(
        "flotte_disk_full",
        "1 = there is too little room: retained messages and new clients are refused"
    );
    describe_gauge!("flotte_journal_bytes", "Size of the journal");
    describe_gauge!(
        "flotte_snapshots_bytes",
        "Size of the newest snapshots of all groups together"
    );
    describe_histogram!(
        "flotte_commit_seconds",
        "From an entry's hand-over to the log of its group until its leader has applied it"
    );
    describe_counter!(
        "flotte_raft_proposals_total",
        "Batches of commands handed to the leader here, by group and result"
    );
    describe_counter!(
        "flotte_void_batches_total",
        "Batches in the log that no version can apply, by group"
    );
    describe_counter!(
        "flotte_cluster_port_refused_total",
        "What the cluster port turned away, by reason"
    );
    describe_histogram!(
        "flotte_raft_batch_commands",
        "Commands in one entry of a log"
    );
    describe_gauge!(
        "flotte_raft_snapshot_bytes",
        "Size of the newest snapshot, by group"
    );
    describe_histogram!(
        "flotte_link_rtt_seconds",
        "From a frame of publishes to the acknowledgement of its last, by peer"
    );
    describe_counter!(
        "flotte_link_bytes_total",
        "Bytes of publishes to and from other nodes, by peer and direction"
    );
    describe_histogram!(
        "flotte_barrier_seconds",
        "Time until all nodes had applied a route"
    );
    describe_gauge!(
        "flotte_lease_seconds_left",
        "How long this node may still serve"
    );
    describe_counter!(
        "flotte_leases_lost_total",
        "How often this node lost its lease to serve"
    );
    describe_counter!(
        "flotte_quorums_lost_total",
        "How often this node did not reach a quorum of a group for a second, by group"
    );
    describe_gauge!("flotte_nodes", "Members, by state");
    describe_gauge!(
        "flotte_raft_role",
        "0 learner, 1 follower, 2 candidate, 3 leader, by group"
    );
    describe_gauge!(
        "flotte_feature_level",
        "What all members understand: the lowest feature level among them"
    );
    describe_gauge!("flotte_raft_term", "Term, by group");
    describe_gauge!("flotte_raft_commit_index", "Last committed index, by group");
    describe_gauge!("flotte_raft_applied_index", "Last applied index, by group");
    describe_waiting();
}

/// Describes the metrics of link queues and pending proposals.
fn describe_waiting() {
    describe_gauge!(
        "flotte_link_queue_messages",
        "Messages that wait for a node"
    );
    describe_gauge!("flotte_link_queue_bytes", "What they hold, by peer");
    describe_gauge!(
        "flotte_link_kept_messages",
        "Shared messages kept until their members at a node have done them, by peer"
    );
    describe_gauge!("flotte_link_kept_bytes", "What they hold, by peer");
    describe_gauge!(
        "flotte_link_parts_bytes",
        "Held of large messages that another node has begun to send, by peer"
    );
    describe_gauge!(
        "flotte_proposer_commands",
        "Commands proposed here and not answered, by group"
    );
    describe_gauge!("flotte_proposer_bytes", "What they hold, by group");
    describe_counter!(
        "flotte_proposals_refused_total",
        "Commands refused, as too many wait for the leader of a group"
    );
}

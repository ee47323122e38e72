//! An old disk has forgotten its votes, so both sides of a fork can use the same term.

use std::sync::Arc;

use flotte_cluster_types::id::NodeId;
use flotte_proto as proto;
use flotte_proto::raft_request::Request;
use flotte_proto::raft_response::Response;

use super::nodes::{Cluster, GROUP, LIMIT, Node, quick, steady};
use crate::codec;
use crate::log::LogStore;
use crate::types::Vote;

/// Node 1 gives `ours` to node 2, and loses its disk. It commits `theirs` in the same term, and then meets node 2 again.
async fn twice_in_one_term(ours: &[&str], theirs: &[&str], restarts: bool) -> Cluster {
    let mut cluster = Cluster::start(2, quick()).await;
    lead(&cluster, ours).await;
    cluster.agree(ours.len()).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    std::fs::remove_dir_all(cluster.dir(1).join("journal")).unwrap();
    cluster.run(1).await;
    lead(&cluster, theirs).await;
    if restarts {
        // The first request of the next term has only its own entries.
        cluster.kill(1).await;
        cluster.run(1).await;
    }
    cluster.run(2).await;
    cluster
}

async fn lead(cluster: &Cluster, entries: &[&str]) {
    cluster.found(&[1]).await;
    let (node, index) = cluster.read().await;
    let leader = &node.group;
    leader.wait_applied(index).await.unwrap();
    leader
        .add_learner(NodeId(2), cluster.info(2))
        .await
        .unwrap();
    for entry in entries {
        cluster.propose(entry).await;
    }
}

async fn is_refused(node: &Node, request: Request) -> bool {
    let request = proto::RaftRequest {
        group: GROUP.0,
        request: Some(request),
    };
    let answer = node.group.handle(NodeId(9), request).await.response;
    matches!(answer, Some(Response::Failed(_)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_entry_with_the_same_id_is_a_fork() {
    for (theirs, restarts) in [(&["a", "x"][..], false), (&["a", "x", "y"], true)] {
        let cluster = twice_in_one_term(&["a", "b", "c"], theirs, restarts).await;
        let isolated = tokio::time::timeout(LIMIT, cluster.nodes[&2].network.isolated()).await;
        assert!(matches!(isolated, Ok(Some(_))), "{theirs:?}");
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_entries_are_no_fork() {
    for restarts in [false, true] {
        let cluster = twice_in_one_term(&["a", "b"], &["a", "b"], restarts).await;
        cluster.propose("c").await;
        cluster.agree(3).await;
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_leader_of_one_term_is_a_fork() {
    let mut cluster = Cluster::led(steady()).await;
    cluster.propose("a").await;
    let node = cluster.leader().await;
    let (leader, (_, term)) = (node.id.0, node.journal.last(GROUP).unwrap());
    cluster.kill(leader).await;
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.kill(id).await;
    }

    let vote = Some(codec::vote_out(&Vote::new_committed(term, NodeId(9))));
    let append = Request::Append(proto::AppendRequest {
        vote,
        ..Default::default()
    });
    let chunk = Request::Snapshot(proto::SnapshotChunk {
        vote,
        size: 2,
        data: "x".into(),
        ..Default::default()
    });
    for request in [append, chunk] {
        cluster.run(leader).await;
        let node = &cluster.nodes[&leader];
        assert!(is_refused(node, request).await);
        assert!(node.network.isolation().is_some());
        cluster.kill(leader).await;
    }
}

/// An answer with the higher vote would depose the leader of the side that serves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_heartbeat_of_an_older_term_reveals_another_commit() {
    let mut cluster = Cluster::start(1, quick()).await;
    cluster.found(&[1]).await;
    cluster.propose("a").await;
    let (index, term) = cluster.nodes[&1].journal.last(GROUP).unwrap();
    cluster.kill(1).await;
    cluster.run(1).await;
    let node = cluster.leader().await;
    for (command, is_fork) in [(b"a", false), (b"x", true)] {
        let heartbeat = Request::Append(proto::AppendRequest {
            vote: Some(codec::vote_out(&Vote::new_committed(term, NodeId(9)))),
            commit: Some(proto::LogId { term, index }),
            entry_crc: Some(crc32fast::hash(command)),
            ..Default::default()
        });
        assert_eq!(is_refused(node, heartbeat).await, is_fork);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_names_all_commits_but_the_last_and_an_observation_adds_that() {
    let cluster = Cluster::start(1, quick()).await;
    cluster.found(&[1]).await;
    cluster.propose("a").await;
    cluster.propose("b").await;
    let node = cluster.leader().await;
    let last = node.group.last_commit().unwrap();
    for (observed, known) in [(None, last.index - 1), (Some(last), last.index)] {
        let history = Arc::default();
        LogStore::new(GROUP, node.journal.clone()).with_history(Arc::clone(&history), observed);
        assert_eq!(history.lock().last().unwrap().index, known);
    }
    cluster.stop().await;
}

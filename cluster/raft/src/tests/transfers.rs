//! Each byte of a snapshot travels once.

use std::sync::atomic::Ordering;

use flotte_cluster_types::id::NodeId;
use flotte_proto as proto;
use flotte_proto::raft_request::Request;
use flotte_proto::raft_response::Response;

use super::nodes::{Cluster, GROUP, LIMIT, quick, until};
use crate::codec;

/// Node 1 has a snapshot of several chunks, and no log. Node 2 is empty.
async fn one_with_a_snapshot() -> Cluster {
    let cluster = Cluster::start(2, quick()).await;
    cluster.found(&[1]).await;
    for _ in 0..5 {
        cluster.propose(&"x".repeat(200_000)).await;
    }
    cluster.nodes[&1].group.compact().await.unwrap();
    let purged = async {
        while cluster.nodes[&1].journal.first_index(GROUP).is_some() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LIMIT, purged).await.unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_keeps_the_entries_after_the_snapshot_that_it_sends() {
    let cluster = one_with_a_snapshot().await;
    let (leader, chunks) = (&cluster.nodes[&1].group, cluster.nodes[&2].chunks());
    let size = leader.snapshot_bytes();
    let paused = chunks.gate.write().await;
    leader
        .add_learner(NodeId(2), cluster.info(2))
        .await
        .unwrap();
    tokio::time::timeout(LIMIT, chunks.arrived.notified())
        .await
        .unwrap();

    for _ in 0..10 {
        cluster.propose("during").await;
    }
    let newer = leader.applied();
    leader.snapshot().await.unwrap();
    until(&cluster.nodes[&1], "a newer snapshot", |s| {
        s.snapshot >= newer
    })
    .await;
    leader.release(newer).await.unwrap();
    // The library handles its requests in order, so a purge would be done before this entry.
    cluster.propose("after").await;
    drop(paused);

    cluster.agree(16).await;
    assert_eq!(chunks.bytes.load(Ordering::Relaxed), size);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_knows_how_many_bytes_a_learner_lacks() {
    let cluster = one_with_a_snapshot().await;
    let (leader, chunks) = (&cluster.nodes[&1].group, cluster.nodes[&2].chunks());
    let lacks = |range: std::ops::Range<u64>| {
        tokio::time::timeout(LIMIT, async move {
            while !range.contains(&leader.bytes_lacking(NodeId(2))) {
                tokio::task::yield_now().await;
            }
        })
    };
    let (sent, paused) = (512 << 10, chunks.gate.write().await);
    chunks.gated_from.store(sent, Ordering::Relaxed);
    let rest = leader.snapshot_bytes() - sent;
    leader
        .add_learner(NodeId(2), cluster.info(2))
        .await
        .unwrap();
    lacks(rest..rest + 1_000).await.unwrap();
    cluster.propose(&"x".repeat(200_000)).await;
    lacks(rest + 200_000..rest + 201_000).await.unwrap();
    drop(paused);
    lacks(0..1).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_continues_when_every_first_answer_is_lost() {
    let cluster = one_with_a_snapshot().await;
    let (leader, receiver) = (&cluster.nodes[&1], &cluster.nodes[&2].group);
    let stored = leader
        .host
        .snapshots
        .group(GROUP)
        .unwrap()
        .current()
        .unwrap();
    let vote = proto::RaftVote {
        term: leader.group.status().term,
        node_id: 1,
        committed: true,
    };
    let mut offset = 0;
    while offset < stored.file.size {
        let data = stored.file.piece(offset, 300_000).unwrap();
        let after = offset + data.len() as u64;
        let chunk = proto::SnapshotChunk {
            vote: Some(vote),
            last: stored.meta.last_log_id.as_ref().map(codec::log_id_out),
            size: stored.file.size,
            offset,
            data,
        };
        let request = proto::RaftRequest {
            group: GROUP.0,
            request: Some(Request::Snapshot(chunk)),
        };
        // A broken connection drops the future of the answer.
        let mut lost = receiver.handle(NodeId(1), request.clone());
        let _ = futures::poll!(&mut lost);
        drop(lost);
        let answer = receiver.handle(NodeId(1), request).await.response;
        let Some(Response::Snapshot(received)) = answer else {
            panic!("{answer:?}");
        };
        assert_eq!(received.offset, after);
        offset = after;
    }
    cluster.agree(5).await;
    cluster.stop().await;
}
